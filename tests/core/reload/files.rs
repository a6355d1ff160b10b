//! Logs, pid file and ports file.

use std::fs;
use std::path::Path;
use support::{Server, wait_until};

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

fn wait_for(path: &Path, text: &str) -> String {
    wait_until(text, || Some(read(path)).filter(|all| all.contains(text)))
}

#[test]
fn a_reload_changes_the_log_file_and_the_log_levels() {
    let server = Server::start("");
    let (one, two) = (server.path("one.log"), server.path("two.log"));
    server.rewrite_config("log_file: \"one.log\"");
    server.signal("HUP");
    server.wait_for_log("Reloaded: log_file = one.log");
    wait_for(&one, "Reloaded server configuration");
    server.client("").expect_nothing();
    server.rewrite_config("log_file: \"two.log\", debug: true, trace: true, logtime: false");
    server.signal("HUP");
    wait_for(&two, "Reloaded server configuration");
    let told = read(&one);
    for line in ["debug = true", "trace = true", "logtime = false", "log_file = two.log"] {
        assert!(told.contains(&format!("[INF] Reloaded: {line}")), "{told}");
    }
    assert!(!told.contains("[TRC]") && !told.contains("[DBG]"));
    server.client("").send("PUB foo 2\r\nhi\r\n");
    let all = wait_for(&two, "MSG_PAYLOAD");
    assert!(all.contains("[DBG]") && all.contains("[TRC]"));
    let line = all.lines().next().unwrap();
    assert!(line.starts_with(&format!("[{}] [", server.pid())), "no time: {line}");
    // The server no longer uses the old file.
    fs::rename(&one, server.path("old.log")).unwrap();
    server.rewrite_config("log_file: \"three.log\"");
    server.signal("HUP");
    let three = server.path("three.log");
    wait_for(&three, "Reloaded server configuration");
    server.client("").send("PUB foo 2\r\nhi\r\n");
    server.client("").expect_nothing();
    assert!(!read(&three).contains("[TRC]"));
}

#[test]
fn the_internal_system_client_is_traced_only_with_trace_verbose() {
    let accounts = "system_account: sys
        accounts {
            sys { users: [{user: sys, password: x}] }
            A { users: [{user: bar, password: pwd}] }
        }";
    let server = Server::start(accounts);
    let reload = |more: &str, log: &str| {
        server.rewrite_config(&format!("{accounts}\n{more}\nlog_file: \"{log}\""));
        server.signal("HUP");
        wait_for(&server.path(log), "Reloaded server configuration");
    };
    let traffic = || {
        let mut client = server.client(r#""user":"bar","pass":"pwd""#);
        client.send("SUB foo 1\r\nPUB foo 3\r\nbar\r\n");
        assert_eq!(client.message().1, b"bar");
        client.expect_nothing();
    };
    let traces =
        ["[TRC]", "[DBG]", "SYSTEM - <<- [PUB ", "MSG_PAYLOAD", "$SYS.SERVER.ACCOUNT.A.CONNS"];
    for (more, log) in [
        ("", "before.log"),
        ("debug: true, trace_verbose: true", "on.log"),
        ("debug: true, trace: true", "plain.log"),
        ("debug: false, trace_verbose: false", "after.log"),
    ] {
        reload(more, log);
        traffic();
        let path = server.path(log);
        match log {
            "on.log" => {
                traces.iter().for_each(|text| {
                    wait_for(&path, text);
                });
            }
            "plain.log" => {
                let all = wait_for(&path, "MSG_PAYLOAD");
                assert!(!all.contains("SYSTEM") && !all.contains("$SYS"), "{all}");
            }
            _ => {
                let all = read(&path);
                assert!(!traces.iter().any(|text| all.contains(text)), "{all}");
            }
        }
        let told = read(&path).matches("[INF] Reloaded server configuration").count();
        assert_eq!(told, 1, "{log}");
    }
}

#[test]
fn tracing_can_be_switched_on_and_off_for_connected_clients() {
    let server = Server::start("");
    let mut client = server.client("");
    assert_eq!(server.reload("trace: true"), Ok(()));
    client.send("PUB foo 5\r\nshown\r\n");
    server.wait_for_log("MSG_PAYLOAD: [\"shown\"]");
    assert_eq!(server.reload("trace: true, max_traced_msg_len: 2"), Ok(()));
    client.send("PUB foo 5\r\nother\r\n");
    server.wait_for_log("MSG_PAYLOAD: [\"ot...\"]");
    assert_eq!(server.reload("trace: true, trace_headers: true"), Ok(()));
    client.send("PUB foo 5\r\nthird\r\n");
    client.sync();
    assert_eq!(server.reload(""), Ok(()));
    client.send("PUB foo 5\r\nhides\r\n");
    client.expect_nothing();
    let lines = server.log_lines().join("\n");
    assert!(!lines.contains("third") && !lines.contains("hides"));
}

#[test]
fn changing_pid_file_writes_the_new_file_and_keeps_the_old_one() {
    let server = Server::start("pid_file: \"a.pid\"");
    assert_eq!(server.reload("pid_file: \"b.pid\""), Ok(()));
    server.wait_for_log("Reloaded: pid_file = b.pid");
    let pid = server.pid().to_string();
    assert_eq!(read(&server.path("a.pid")), pid);
    assert_eq!(read(&server.path("b.pid")), pid);
    assert_eq!(server.reload("pid_file: \"/nonexistent/c.pid\""), Ok(()));
    server.wait_for_log("Failed to write pidfile: open /nonexistent/c.pid: no such file");
    assert_eq!(server.reload(""), Ok(()));
    assert!(!server.log_lines().iter().any(|l| l.ends_with("pid_file = ")));
}

#[test]
fn changing_ports_file_dir_moves_the_ports_file() {
    let server = Server::start("ports_file_dir: \".\"");
    fs::create_dir(server.path("other")).unwrap();
    let ports = |dir: &str| -> Vec<String> {
        let files = fs::read_dir(server.path(dir)).unwrap();
        let names = files.map(|f| f.unwrap().file_name().into_string().unwrap());
        names.filter(|n| n.ends_with(".ports")).collect()
    };
    let before = wait_until("a ports file", || Some(ports(".")).filter(|f| f.len() == 1));
    assert_eq!(server.reload("ports_file_dir: \"other\""), Ok(()));
    assert_eq!((ports("."), ports("other")), (vec![], before));
    server.wait_for_log("Reloaded: ports_file_dir = other");
    let text = read(&server.path("other").join(&ports("other")[0]));
    assert!(text.contains(&server.port().to_string()), "{text}");
}
