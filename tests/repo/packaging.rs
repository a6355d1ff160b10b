//! What operators install: the entry point of the image, its configuration, the systemd unit, and
//! the commands of the README.

use crate::read;
use nats_base::info::{OWN_VERSION, VERSION};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

const SERVER: &str = env!("CARGO_BIN_EXE_nats-server");

/// What the entry point of the image runs with these arguments.
fn entered(arguments: &[&str]) -> String {
    let dir = tempfile::tempdir().expect("a directory");
    let server = dir.path().join("nats-server");
    fs::write(&server, "#!/bin/sh\necho \"server $*\"\n").expect("written");
    fs::set_permissions(&server, fs::Permissions::from_mode(0o755)).expect("executable");
    let path = format!("{}:{}", dir.path().display(), std::env::var("PATH").unwrap_or_default());
    let entry = Path::new(env!("CARGO_MANIFEST_DIR")).join("packaging/docker/docker-entrypoint.sh");
    let output = Command::new("sh").arg(entry).args(arguments).env("PATH", path).output();
    let output = output.expect("a shell");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("text").trim_end().to_owned()
}

#[test]
fn the_docker_entrypoint_accepts_flags_a_command_or_no_arguments() {
    assert_eq!(entered(&[]), "server");
    assert_eq!(entered(&["-js", "-m", "8222"]), "server -js -m 8222");
    assert_eq!(entered(&["nats-server", "--config", "/x"]), "server --config /x");
    assert_eq!(entered(&["echo", "another command"]), "another command");
}

#[test]
fn the_docker_image_stops_on_sigterm_and_has_a_valid_configuration() {
    let image = read("packaging/docker/Dockerfile");
    // The image must not make lame duck mode its stop signal, because `docker stop` waits only ten
    // seconds, which is too short for that mode.
    assert!(!image.contains("STOPSIGNAL"), "SIGTERM ends the server at once");
    for line in
        ["ENTRYPOINT [\"docker-entrypoint.sh\"]", "/etc/nats/nats-server.conf /nats-server.conf"]
    {
        assert!(image.contains(line), "{line}");
    }
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("packaging/docker/nats-server.conf");
    let checked = Command::new(SERVER).arg("-t").arg("-c").arg(file).output().expect("it runs");
    assert!(checked.status.success(), "{checked:?}");
}

#[test]
fn the_images_have_pinned_bases_and_the_user_that_the_helm_values_expect() {
    let image = read("packaging/docker/Dockerfile");
    for base in image.lines().filter(|line| line.starts_with("FROM ")) {
        let argument = base.split([' ', '$']).nth(2).expect("an argument");
        let default = image.lines().find(|line| line.starts_with(&format!("ARG {argument}=")));
        assert!(default.is_some_and(|line| line.contains("@sha256:")), "{base}");
    }

    let user = image.lines().find_map(|line| line.strip_prefix("USER ")?.split_once(':'));
    let (user, group) = user.expect("a user and a group");
    assert_ne!(user.parse::<u32>().expect("a number"), 0);
    assert!(read("packaging/build").contains(&format!(" user={user} ")));
    assert!(read("packaging/helm/values.yaml").contains(&format!("fsGroup: {group}\n")));
}

#[test]
fn packages_and_images_have_the_console() {
    for file in ["packaging/build", "packaging/docker/Dockerfile"] {
        let command = "cargo build --locked --profile dist --features console";
        assert!(read(file).contains(command), "{file}");
    }
    assert!(read(".dockerignore").lines().any(|line| line == "!console"));
}

#[test]
fn the_systemd_unit_has_the_required_directories_signals_and_access() {
    let unit = read("packaging/systemd/nats-server.service");
    // These lines provide readiness notification, the directories for streams, `log_file` and
    // `pid_file`, and a stop in lame duck mode. The stop timeout must cover lame duck mode, which
    // takes two minutes by default.
    for line in [
        "Type=notify",
        "StateDirectory=nats",
        "LogsDirectory=nats",
        "RuntimeDirectory=nats",
        "KillSignal=SIGUSR2",
        "TimeoutStopSec=150",
    ] {
        assert!(unit.lines().any(|own| own == line), "{line}");
    }

    assert!(unit.contains(" AF_NETLINK"), "a cluster advertises the addresses of its interfaces");

    // The server reads /proc/sys, /proc/locks and /sys.
    for hiding in ["ProcSubset=", "InaccessiblePaths=", "TemporaryFileSystem="] {
        assert!(!unit.lines().any(|own| own.starts_with(hiding)), "{hiding}");
    }
}

#[test]
fn the_systemd_unit_is_no_more_restrictive_than_the_debian_unit_of_the_go_server() {
    let unit = read("packaging/systemd/nats-server.service");
    for restriction in [
        "ProtectSystem=",
        "ProtectHome=",
        "RemoveIPC=",
        "UMask=",
        "PrivateUsers=",
        "CapabilityBoundingSet=",
    ] {
        assert!(!unit.lines().any(|own| own.starts_with(restriction)), "{restriction}");
    }
}

#[test]
fn flags_and_paths_in_the_readme_and_install_guide_exist() {
    let help = Command::new(SERVER).arg("--help").output().expect("it runs");
    let help = [help.stdout, help.stderr].concat();
    let help = String::from_utf8(help).expect("text");
    let readme = read("README.md") + &read("docs/install.md");
    let mut flags = 0;
    for line in readme.lines() {
        // The words after the name of the image or program are the server's flags.
        let Some((_, arguments)) = line.rsplit_once("nats-server -") else { continue };
        let arguments = format!("-{}", arguments.split(['`', '#']).next().unwrap_or_default());
        for flag in arguments.split_whitespace().filter(|word| word.starts_with('-')) {
            assert!(
                help.contains(&format!("{flag},")) || help.contains(&format!("{flag} ")),
                "{flag}"
            );
            flags += 1;
        }
    }
    assert!(flags > 3, "{flags} flags");
    for word in readme.split(|c: char| c.is_whitespace() || "()`,".contains(c)) {
        if word.starts_with("packaging/") || word.starts_with("tests/") {
            let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(word.trim_end_matches('.'));
            assert!(path.exists(), "{word}");
        }
    }
    for said in ["nats pub", "docker build", "systemctl"] {
        assert!(readme.contains(said), "{said}");
    }
}

#[test]
fn the_configurations_of_the_package_and_of_the_compose_file_are_valid() {
    let store = tempfile::tempdir().expect("a directory");
    for file in ["packaging/debian/nats-server.conf", "packaging/compose/cluster.conf"] {
        // Remove `store_dir`, because only root could create that directory.
        let text = read(file).replace("store_dir: \"/var/lib/nats\"", "");
        let file = store.path().join("server.conf");
        fs::write(&file, text).expect("written");
        let mut check = Command::new(SERVER);
        check.env("SERVER_NAME", "n1").env("ADMIN_PASSWORD", "secret");
        check.arg("-t").arg("-c").arg(file).arg("-sd").arg(store.path());
        let checked = check.output().expect("it runs");
        assert!(checked.status.success(), "{checked:?}");
    }
}

#[test]
fn release_notes_are_produced_only_for_the_tag_of_the_current_version() {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("packaging/release-notes");
    let notes = |tag: &str| Command::new(&script).arg(tag).output().expect("it runs");
    let own = notes(&format!("v{OWN_VERSION}"));
    assert!(own.status.success(), "{own:?}");
    assert!(String::from_utf8_lossy(&own.stdout).contains(&format!("NATS {VERSION}")), "{own:?}");
    assert!(!notes(&format!("v{VERSION}")).status.success());
}
