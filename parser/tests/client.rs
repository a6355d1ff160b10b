//! Tests the client parser, command by command, with the input split in every possible way.
//!
//! Every case runs whole, split in two at every position, and byte by byte. All runs must yield the
//! same commands, and the same error at the same byte.

use parser::client::{Limits, Op, ParseError, Parser, UNLIMITED_PAYLOAD};

const LIMITS: Limits = Limits {
    max_control_line: 4096,
    max_payload: 1024 * 1024,
    headers: true,
    auth_pending: false,
    announce: false,
};

/// The length of the longest verb with its trailing blank. This much may be carried over in
/// addition to arguments and payloads.
const MAX_VERB_LEN: usize = 8;

/// The result of parsing one input.
#[derive(Debug, PartialEq, Eq)]
struct Run {
    /// The commands, as text.
    ops: Vec<String>,
    error: Option<Failure>,
}

/// An error, without the details that depend on where reads were split.
#[derive(Debug, PartialEq, Eq)]
struct Failure {
    /// The log line. For an unexpected byte, the index and the snippet are omitted.
    log: String,
    wire: Option<&'static str>,
}

fn lossy(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string()
}

fn describe(op: &Op<'_>) -> String {
    match op {
        Op::Pub(publication) => {
            assert_eq!(publication.payload_crlf.strip_suffix(b"\r\n"), Some(publication.payload));
            let verb = if publication.is_hpub { "HPUB" } else { "PUB" };
            let mut text = format!("{verb} {}", lossy(publication.subject));
            if !publication.reply.is_empty() {
                text += &format!(" reply={}", lossy(publication.reply));
            }
            if publication.is_hpub {
                text +=
                    &format!(" hdr={}/{}", publication.header_len, lossy(publication.hdr_digits));
            }
            text + &format!(
                " size={} [{}]",
                lossy(publication.size_digits),
                lossy(publication.payload)
            )
        }
        Op::Sub { subject, queue, sid, .. } => match queue {
            None => format!("SUB {} sid={}", lossy(subject), lossy(sid)),
            Some(queue) => {
                format!("SUB {} queue={} sid={}", lossy(subject), lossy(queue), lossy(sid))
            }
        },
        Op::Unsub { sid, max, .. } => format!("UNSUB {} max={max:?}", lossy(sid)),
        Op::Ping => "PING".to_owned(),
        Op::Pong => "PONG".to_owned(),
        Op::Ok => "+OK".to_owned(),
        Op::Err(text) => format!("-ERR [{}]", lossy(text)),
        Op::Connect(json) => format!("CONNECT [{}]", lossy(json)),
        Op::Info(json) => format!("INFO [{}]", lossy(json)),
        Op::EmptyHmsg => "HMSG".to_owned(),
        Op::PubLine(line) => format!("line of PUB {}", lossy(line.subject)),
    }
}

fn failure(error: &ParseError) -> Failure {
    let log = match error {
        ParseError::UnexpectedByte { state, .. } => format!("unexpected in {}", state.number()),
        _ => error.to_string(),
    };
    Failure { log, wire: error.wire_error() }
}

/// Feeds a parser as a connection does, and checks the parser's guarantees. Returns the run, and
/// the input offset at which an error occurred.
fn feed<'a>(pieces: impl IntoIterator<Item = &'a [u8]>, limits: &Limits) -> (Run, Option<usize>) {
    let mut parser = Parser::new();
    let mut carry: Vec<u8> = Vec::new();
    let mut run = Run { ops: Vec::new(), error: None };
    let mut fed = 0;
    for piece in pieces {
        let read_start = fed;
        fed += piece.len();
        carry.extend_from_slice(piece);
        let worth_it = carry.len() >= parser.wanted();
        let mut pos = 0;
        loop {
            let before = pos;
            match parser.next(&carry, &mut pos, limits) {
                Ok(Some(op)) => {
                    assert!(worth_it, "nothing is missed by waiting for what is wanted");
                    assert!(pos > before || matches!(op, Op::PubLine(_)), "commands have length");
                    run.ops.push(describe(&op));
                }
                Ok(None) => break,
                Err(error) => {
                    assert!(worth_it, "no error is missed by waiting for what is wanted");
                    let at = match &error {
                        ParseError::UnexpectedByte { index, .. } => read_start + index,
                        _ => fed,
                    };
                    run.error = Some(failure(&error));
                    return (run, Some(at));
                }
            }
        }
        carry.drain(..pos);
        assert!(parser.wanted() > carry.len(), "more is wanted than there is");
    }
    (run, None)
}

fn run_with(input: &[u8], limits: &Limits) -> Run {
    let (whole, whole_at) = feed([input], limits);
    for cut in 0..=input.len() {
        let (head, tail) = input.split_at(cut);
        let (run, at) = feed([head, tail], limits);
        assert_eq!(run, whole, "{} cut at {cut}", lossy(input));
        if whole.error.as_ref().is_some_and(|error| error.log.starts_with("unexpected")) {
            assert_eq!(at, whole_at, "{} cut at {cut}", lossy(input));
        }
    }
    let (run, at) = feed(input.chunks(1), limits);
    assert_eq!(run, whole, "{} byte by byte", lossy(input));
    // When fed byte by byte, an error must occur at the earliest possible byte: the input without
    // that byte is valid.
    if let Some(at) = at {
        let enough = if whole_at.is_some_and(|whole_at| whole_at < input.len()) {
            input.get(..at)
        } else {
            input.get(..at.saturating_sub(1))
        };
        let (shorter, _) = feed([enough.expect("part of the input")], limits);
        assert_eq!(shorter.error, None, "{} without its last byte", lossy(input));
    }
    whole
}

fn ops(input: &[u8]) -> Vec<String> {
    let run = run_with(input, &LIMITS);
    assert_eq!(run.error, None, "{}", lossy(input));
    run.ops
}

fn error_with(input: &[u8], limits: &Limits) -> (String, Option<&'static str>) {
    let run = run_with(input, limits);
    let error = run.error.unwrap_or_else(|| panic!("{} was accepted", lossy(input)));
    (error.log, error.wire)
}

fn error_log(input: &[u8]) -> String {
    let (log, wire) = error_with(input, &LIMITS);
    assert_eq!(wire, None, "closed without -ERR: {}", lossy(input));
    log
}

#[track_caller]
fn assert_unexpected(input: &[u8], state: u8, at: usize) {
    let (log, wire) = error_with(input, &LIMITS);
    assert_eq!(log, format!("unexpected in {state}"), "{}", lossy(input));
    assert_eq!(wire, Some("Unknown Protocol Operation"));
    let (_, found) = feed([input], &LIMITS);
    assert_eq!(found, Some(at), "{}", lossy(input));
}

#[test]
fn commands_are_recognised_in_every_notation() {
    for (input, expected) in [
        ("PING\r\n", "PING"),
        ("PING\n", "PING"),
        ("pInG\r\n", "PING"),
        ("PING\t\r \n", "PING"),
        ("PINGxyz\n", "PING"),
        ("PONG\r\n", "PONG"),
        ("pong \r\t\n", "PONG"),
        ("+OK\r\n", "+OK"),
        ("+ok whatever\n", "+OK"),
        ("-ERR Out of Tea\r\n", "-ERR [Out of Tea]"),
        ("-err\t x \n", "-ERR [x ]"),
        ("CONNECT {\"verbose\":false}\r\n", "CONNECT [{\\\"verbose\\\":false}]"),
        ("CONNECT{}\n", "CONNECT [{}]"),
        ("connect \t {} \r\n", "CONNECT [{} ]"),
        ("INFO {\"a\":1} \r\n", "INFO [{\\\"a\\\":1} ]"),
        ("info{}\r\n", "INFO [{}]"),
        ("SUB job 1\r\n", "SUB job sid=1"),
        ("sub\tjob\t\tcrew \t 1 \n", "SUB job queue=crew sid=1"),
        ("SUB a.*.> q.* x-1\r\n", "SUB a.*.> queue=q.* sid=x-1"),
        ("UNSUB 1\r\n", "UNSUB 1 max=None"),
        ("unsub abc 5\n", "UNSUB abc max=Some(5)"),
        ("UNSUB 1 0\r\n", "UNSUB 1 max=Some(0)"),
        ("UNSUB 1 five\r\n", "UNSUB 1 max=Some(-1)"),
        ("UNSUB 1 1234567890\r\n", "UNSUB 1 max=Some(-1)"),
        ("PUB job 5\r\npaint\r\n", "PUB job size=5 [paint]"),
        ("PUB job 5\npaint\r\n", "PUB job size=5 [paint]"),
        ("pUb\tjob\t5\r\npaint\r\n", "PUB job size=5 [paint]"),
        ("PUB job 0\r\n\r\n", "PUB job size=0 []"),
        ("PUB job 005\r\npaint\r\n", "PUB job size=005 [paint]"),
        ("PUB job crew 2\r\nok\r\n", "PUB job reply=crew size=2 [ok]"),
        ("PUB job 4\r\n\r\n\r\n\r\n", "PUB job size=4 [\\r\\n\\r\\n]"),
        (
            "PUB job.new done.417 11\r\npaint a bus\r\n",
            "PUB job.new reply=done.417 size=11 [paint a bus]",
        ),
        (
            "HPUB job 12 17\r\nunit:litre\r\n12.75\r\n",
            "HPUB job hdr=12/12 size=17 [unit:litre\\r\\n12.75]",
        ),
        ("HPUB job done.417 0 5\r\n12.75\r\n", "HPUB job reply=done.417 hdr=0/0 size=5 [12.75]"),
        ("hpub  job  r  03  0005 \nabcde\r\n", "HPUB job reply=r hdr=3/03 size=0005 [abcde]"),
        ("HPUB job 5 5\r\nabcde\r\n", "HPUB job hdr=5/5 size=5 [abcde]"),
        ("HMSG whatever\r\n\r\n", "HMSG"),
        ("hmsg\tjob 1 10 8\n\r\n", "HMSG"),
    ] {
        assert_eq!(ops(input.as_bytes()), [expected], "{input:?}");
    }
}

#[test]
fn consecutive_commands_are_parsed_in_order() {
    let input = b"CONNECT {}\r\nPING\r\nSUB foo 1\r\nPUB foo 2\r\nok\r\nHPUB foo 1 2\r\nok\r\n\
        UNSUB 1\r\nPONG\r\n+OK\r\nHMSG x\r\n\r\nPUB x 0\r\n\r\n";
    let expected = [
        "CONNECT [{}]",
        "PING",
        "SUB foo sid=1",
        "PUB foo size=2 [ok]",
        "HPUB foo hdr=1/1 size=2 [ok]",
        "UNSUB 1 max=None",
        "PONG",
        "+OK",
        "HMSG",
        "PUB x size=0 []",
    ];
    assert_eq!(ops(input), expected);
}

#[test]
fn pub_arguments_are_split_on_any_run_of_blanks() {
    let mut cases = Vec::new();
    for gap in [" ", "\t", "    ", " \t\t "] {
        for (before, after) in [("", ""), (gap, ""), ("", gap), (gap, gap)] {
            for (subject, reply, digits) in
                [("q", "", "7"), ("job.new", "", "1500"), ("job", "r", "64")]
            {
                let fields: Vec<_> =
                    [subject, reply, digits].into_iter().filter(|it| !it.is_empty()).collect();
                cases.push((
                    format!("{before}{}{after}", fields.join(gap)),
                    subject,
                    reply,
                    digits,
                ));
            }
        }
    }

    for (arg, subject, reply, digits) in cases {
        let payload = "x".repeat(digits.parse().expect("a size"));
        let reply = if reply.is_empty() { String::new() } else { format!(" reply={reply}") };
        let input = format!("PUB {arg}\r\n{payload}\r\n");
        let (run, _) = feed([input.as_bytes()], &LIMITS);
        assert_eq!(run.ops, [format!("PUB {subject}{reply} size={digits} [{payload}]")], "{arg:?}");
        // The same cases for HPUB, which has a header size before the total size.
        let split = arg.rfind(digits).expect("ends with its size");
        let (head, tail) = arg.split_at(split);
        let input = format!("HPUB {head}1\t {tail}\r\n{payload}\r\n");
        let (run, _) = feed([input.as_bytes()], &LIMITS);
        let expected = format!("HPUB {subject}{reply} hdr=1/1 size={digits} [{payload}]");
        assert_eq!(run.ops, [expected], "{arg:?}");
    }
}

#[test]
fn an_unexpected_byte_fails_immediately_and_reports_the_parser_state() {
    for (input, state, at) in [
        ("???", 0, 0),
        ("\tSUB", 0, 0),
        ("\r\n", 0, 0),
        ("\n", 0, 0),
        ("GET / HTTP/1.1", 0, 0),
        ("M", 0, 0),
        ("MSG job 1 2\r\n", 0, 0),
        ("RMSG", 0, 0),
        ("LS+ job", 0, 0),
        ("A+ job", 0, 0),
        ("PING\r\n\r\n", 0, 6),
        ("PUB job 2\r\nok\r\n\r\n", 0, 15),
        ("+1", 1, 1),
        ("+ON", 2, 2),
        ("--", 4, 1),
        ("-EOF", 5, 2),
        ("-ERA", 6, 3),
        ("-ERROR", 7, 4),
        ("-ERR\r\n", 7, 4),
        ("CLOSE", 10, 1),
        ("COPY", 11, 2),
        ("CONFIG", 12, 3),
        ("CONNZ", 13, 4),
        ("CONNEXION", 14, 5),
        ("CONNEC{}", 15, 6),
        ("HEAD", 18, 1),
        ("HPING", 19, 2),
        ("HPUT", 20, 3),
        ("HPUBLISH", 21, 4),
        ("HPUB\r\n", 21, 4),
        ("HMGET", 24, 2),
        ("HMSET", 25, 3),
        ("HMSGS", 26, 4),
        ("PATCH", 29, 1),
        ("PUT", 30, 2),
        ("PUBLISH", 31, 3),
        ("pub\r\n", 31, 3),
        ("PUBS job 2", 31, 3),
        ("PICK", 34, 2),
        ("PINK", 35, 3),
        ("POST", 37, 2),
        ("POND", 38, 3),
        ("SSH-2.0", 43, 1),
        ("SUM", 44, 2),
        ("SUBSCRIBE", 45, 3),
        ("sub\r\n", 45, 3),
        ("USER", 59, 1),
        ("UNLINK", 60, 2),
        ("UNSET", 61, 3),
        ("UNSURE", 62, 4),
        ("UNSUBSCRIBE 7\r\n", 63, 5),
        ("UNSUB7\r\n", 63, 5),
        ("UNSUB: 7\r\n", 63, 5),
        ("UNSUB\r\n", 63, 5),
        ("IDLE", 71, 1),
        ("INCR", 72, 2),
        ("INFER", 73, 3),
        ("PUB job 2\r\nok \r\n", 41, 13),
        ("PUB job 2\r\nokX", 41, 13),
        ("PUB job 2\r\nok\n", 41, 13),
        ("PUB job 2\r\nok\r \n", 42, 14),
        ("PUB job 0\r\nx", 41, 11),
        ("PUB job.new 11\r\npaint a bus and a van\r", 41, 27),
        ("HPUB job 1 2\r\nokX", 41, 16),
        ("HMSG job 10 8\r\nunwanted\r", 41, 15),
    ] {
        assert_unexpected(input.as_bytes(), state, at);
    }
    // Bytes that differ from a letter only in the bit that selects its case.
    for input in [&b"\x10UB job 1\r\nx\r\n"[..], b"PUB\x00foo 1\r\nx\r\n", b"\x0bOK\r\n"] {
        let (_, wire) = error_with(input, &LIMITS);
        assert_eq!(wire, Some("Unknown Protocol Operation"), "{}", lossy(input));
    }
}

#[test]
fn malformed_arguments_give_the_go_log_text_and_no_err_line_for_the_client() {
    for (input, log) in [
        ("PUB job\r\n", r#"processPub Parse Error: "job""#),
        ("PUB a b c 1\r\n", r#"processPub Parse Error: "a b c 1""#),
        ("PUB a b c d e 1\r\n", r#"processPub Parse Error: "a b c d e 1""#),
        ("PUB \t\r\n", r#"processPub Parse Error: "\r""#),
        ("PUB job done  \r\n", r#"processPub Bad or Missing Size: "job done  ""#),
        (
            "PUB job 90000000000000001\r\n",
            r#"processPub Bad or Missing Size: "job 90000000000000001""#,
        ),
        ("PUB job 1234567890\r\n", r#"processPub Bad or Missing Size: "job 1234567890""#),
        ("PUB job -1\r\n", r#"processPub Bad or Missing Size: "job -1""#),
        ("PUB job 1x\r\n", r#"processPub Bad or Missing Size: "job 1x""#),
        ("PUB job \x01\r\n", r#"processPub Bad or Missing Size: "job \x01""#),
        ("HPUB job 1\r\n", r#"processHeaderPub Parse Error: "job 1""#),
        ("HPUB a b 1 2 3\r\n", r#"processHeaderPub Parse Error: "a b 1 2 3""#),
        ("HPUB job x 5\r\n", r#"processHeaderPub Bad or Missing Header Size: "job x 5""#),
        ("HPUB job 5 x\r\n", r#"processHeaderPub Bad or Missing Total Size: "job 5 x""#),
        ("HPUB job 5 4\r\n", r#"processHeaderPub Header Size larger then TotalSize: "job 5 4""#),
        ("SUB job\r\n", r#"processSub Parse Error: "job""#),
        ("SUB \t\r\n", r#"processSub Parse Error: "\r""#),
        ("SUB job day crew 7\r\n", r#"processSub Parse Error: "job day crew 7""#),
        ("UNSUB \r\n", r#"processUnsub Parse Error: "\r""#),
        ("UNSUB\t \t\r\n", r#"processUnsub Parse Error: "\r""#),
        ("UNSUB 1 2 3\r\n", r#"processUnsub Parse Error: "1 2 3""#),
    ] {
        assert_eq!(error_log(input.as_bytes()), log, "{input:?}");
    }
}

#[test]
fn a_cr_or_lf_as_the_first_byte_of_an_argument_is_part_of_the_argument() {
    // As the first byte of an argument, an LF does not end the line, and a CR is not dropped.
    assert_eq!(error_log(b"PUB \n\n"), r#"processPub Parse Error: "\n""#);
    assert_eq!(ops(b"PUB \nfoo 1\r\nx\r\n"), ["PUB \\nfoo size=1 [x]"]);
    assert_eq!(ops(b"SUB \nfoo 1\r\n"), ["SUB foo sid=1"]);
    assert_eq!(ops(b"CONNECT \r\n"), ["CONNECT [\\r]"]);
    assert_eq!(ops(b"CONNECT\n{}\r\n"), ["CONNECT [\\n{}]"]);
    assert_eq!(ops(b"INFO  \r\n"), ["INFO [\\r]"]);
}

#[test]
fn a_cr_anywhere_in_an_argument_drops_the_last_byte_before_the_lf() {
    assert_eq!(ops(b"SUB a\rb 12\n"), ["SUB a queue=b sid=1"]);
    assert_eq!(ops(b"SUB a\rb 12\r\n"), ["SUB a queue=b sid=12"]);
    assert_eq!(ops(b"PUB a\rb 12\nx\r\n"), ["PUB a\\rb size=1 [x]"]);
    assert_eq!(ops(b"-ERR a\r\r\n"), ["-ERR [a\\r]"]);
}

#[test]
fn control_line_limit_counts_the_argument_only() {
    let limits = Limits { max_control_line: 16, ..LIMITS };
    for (verb, rest) in [
        ("PUB ", "subject.abcde 1"),
        ("HPUB  ", "subject.abc 1 1"),
        ("SUB \t ", "subject.abcde 1"),
        ("UNSUB ", "sid-abcdefghi 1"),
        ("CONNECT ", "{\"user\":\"abcdef\""),
        ("INFO", "{\"user\":\"abcdef\""),
        ("-ERR ", "a text of this l"),
        ("HMSG ", "a text of this l"),
    ] {
        // Padded to 17 bytes, which is one too many regardless of the line end.
        let long = format!("{rest:<17}");
        for end in ["\r\n", "\n", ""] {
            let input = format!("{verb}{long}{end}");
            let (log, wire) = error_with(input.as_bytes(), &limits);
            assert_eq!(log, "maximum control line exceeded", "{input:?}");
            assert_eq!(wire, Some("maximum control line exceeded"));
        }
        let fits = format!("{rest:<16}");
        for end in ["\r\n", "\n"] {
            let input = format!("{verb}{fits}{end}");
            let (run, _) = feed([input.as_bytes()], &limits);
            assert_eq!(run.error, None, "{input:?}");
        }
        let (run, _) = feed([format!("{verb}{fits}").as_bytes()], &limits);
        assert_eq!(run.error, None, "the limit itself is fine without its end");
        let (run, _) = feed([format!("{verb}{fits}\r").as_bytes()], &limits);
        assert_eq!(run.error, None, "a CR that will drop does not count");
    }
}

#[test]
fn control_line_limit_does_not_count_discarded_bytes_and_blanks() {
    let limits = Limits { max_control_line: 8, ..LIMITS };
    let blanks = " \t".repeat(50);
    for (input, expected) in [
        (format!("PING{blanks}\r\n"), "PING"),
        (format!("PONG {blanks}xyz\r\n"), "PONG"),
        (format!("+OK{blanks}\n"), "+OK"),
        (format!("SUB{blanks}foo 1\r\n"), "SUB foo sid=1"),
        (format!("PUB{blanks}foo 1\r\nx\r\n"), "PUB foo size=1 [x]"),
    ] {
        assert_eq!(run_with(input.as_bytes(), &limits).ops, [expected], "{input:?}");
    }
}

#[test]
fn endless_blanks_and_ignored_bytes_are_not_buffered_between_reads() {
    for start in ["PING", "PONG ", "+OK", "PUB ", "SUB\t", "CONNECT", "UNSUB "] {
        let mut parser = Parser::new();
        let mut carry = start.as_bytes().to_vec();
        for _ in 0..100 {
            carry.extend_from_slice(&b" \t".repeat(100));
            let mut pos = 0;
            assert_eq!(parser.next(&carry, &mut pos, &LIMITS), Ok(None));
            carry.drain(..pos);
            assert!(carry.is_empty(), "{start:?}");
            assert_eq!(parser.wanted(), 1);
        }
    }
}

#[test]
fn payload_limit_is_checked_as_soon_as_the_line_is_complete() {
    let limits = Limits { max_payload: 10, ..LIMITS };
    for (input, size) in [
        ("PUB foo 11\r\n", 11),
        ("PUB foo 11\r\npaint a bus\r\n", 11),
        ("HPUB foo 4 17\r\n", 17),
        ("PUB foo 999999999\r\n", 999_999_999),
    ] {
        let (log, wire) = error_with(input.as_bytes(), &limits);
        assert_eq!(log, format!("maximum payload exceeded: {size} vs 10"), "{input:?}");
        assert_eq!(wire, Some("Maximum Payload Violation"));
    }
    assert_eq!(run_with(b"PUB foo 10\r\n0123456789\r\n", &limits).error, None);
    let none = Limits { max_payload: 0, ..LIMITS };
    assert_eq!(run_with(b"PUB foo 0\r\n\r\n", &none).ops, ["PUB foo size=0 []"]);
    let unlimited = Limits { max_payload: UNLIMITED_PAYLOAD, ..LIMITS };
    let (run, _) = feed([&b"PUB foo 999999999\r\nx"[..]], &unlimited);
    assert_eq!(run.error, None);
}

#[test]
fn a_max_payload_error_reports_the_position_of_the_headers() {
    let limits = Limits { max_payload: 10, ..LIMITS };
    let input = b"PING\r\nHPUB foo 12 17\r\nNATS/1.0\r\n\r\nhello\r\n";
    let mut parser = Parser::new();
    let mut pos = 0;
    assert_eq!(parser.next(input, &mut pos, &limits), Ok(Some(Op::Ping)));
    let error = parser.next(input, &mut pos, &limits).expect_err("too large");
    assert_eq!(error.traced_op(), Some(("HPUB", &b"foo 12 17"[..])));
    let ParseError::MaxPayload { is_hpub: true, header_len: 12, payload_start, .. } = error else {
        panic!("another error: {error}");
    };
    assert!(input[payload_start..].starts_with(b"NATS/1.0"));
}

#[test]
fn control_line_errors_have_the_same_precedence_as_in_the_go_server() {
    // The checks run in this order: the control line limit, support for headers, the arguments, and
    // the payload limit.
    let strict = Limits { max_control_line: 8, max_payload: 1, headers: false, ..LIMITS };
    let log = |input: &[u8]| error_with(input, &strict).0;
    assert_eq!(log(b"HPUB foo 1 12345\r\n"), "maximum control line exceeded");
    assert_eq!(log(b"HPUB a b c\r\n"), "message headers not supported");
    assert_eq!(log(b"PUB a b c 9\r\n"), r#"processPub Parse Error: "a b c 9""#);
    let with_headers = Limits { headers: true, ..strict };
    let log = |input: &[u8]| error_with(input, &with_headers).0;
    assert_eq!(log(b"HPUB a x y\r\n"), r#"processHeaderPub Bad or Missing Header Size: "a x y""#);
    assert_eq!(
        log(b"HPUB a 9 3\r\n"),
        r#"processHeaderPub Header Size larger then TotalSize: "a 9 3""#
    );
    assert_eq!(log(b"HPUB a 2 3\r\n"), "maximum payload exceeded: 3 vs 1");
}

#[test]
fn without_negotiated_headers_hpub_is_an_error_but_hmsg_is_parsed() {
    let limits = Limits { headers: false, ..LIMITS };
    let (log, wire) = error_with(b"HPUB foo 1 2\r\nok\r\n", &limits);
    assert_eq!(log, "message headers not supported");
    assert_eq!(wire, None);
    assert_eq!(run_with(b"HMSG foo\r\n\r\n", &limits).ops, ["HMSG"]);
}

#[test]
fn only_connect_is_accepted_while_authentication_is_pending() {
    let limits = Limits { auth_pending: true, ..LIMITS };
    for input in ["PING\r\n", "P", "xyz", "\r\n", "pub foo 1\r\nx\r\n", "INFO {}\r\n", "HPUB"] {
        let (log, wire) = error_with(input.as_bytes(), &limits);
        assert_eq!(log, "authentication error", "{input:?}");
        assert_eq!(wire, Some("Authorization Violation"));
    }
    assert_eq!(run_with(b"connect {}\r\n", &limits).ops, ["CONNECT [{}]"]);
    // The authentication check looks only at the first byte, so an invalid verb that begins with
    // `C` gets the ordinary parse error.
    assert_eq!(error_with(b"Cx", &limits).1, Some("Unknown Protocol Operation"));
}

#[test]
fn a_command_refused_before_login_is_not_consumed_and_parses_after_login() {
    let limits = Limits { auth_pending: true, ..LIMITS };
    let mut parser = Parser::new();
    let mut pos = 0;
    let refused = parser.next(b"PING\r\n", &mut pos, &limits);
    assert_eq!(refused, Err(ParseError::AuthRequired));
    assert_eq!(pos, 0);
    assert_eq!(parser.next(b"PING\r\n", &mut pos, &LIMITS), Ok(Some(Op::Ping)));
}

#[test]
fn connect_in_the_same_read_can_change_the_limits() {
    let input = b"CONNECT {}\r\nHPUB foo 1 2\r\nok\r\n";
    let before = Limits { auth_pending: true, headers: false, ..LIMITS };
    let mut parser = Parser::new();
    let mut pos = 0;
    assert_eq!(parser.next(input, &mut pos, &before), Ok(Some(Op::Connect(b"{}"))));
    assert!(matches!(parser.next(input, &mut pos, &LIMITS), Ok(Some(Op::Pub(_)))));
}

#[test]
fn a_pub_line_is_reported_early_if_its_payload_is_incomplete() {
    let limits = Limits { announce: true, ..LIMITS };
    let input = b"PUB foo. 5\r\nhello\r\n";
    for cut in 0..input.len() {
        let (head, tail) = input.split_at(cut);
        let (run, _) = feed([head, tail], &limits);
        let complete = "PUB foo. size=5 [hello]".to_owned();
        let announced = cut >= b"PUB foo. 5\r\n".len();
        let expected = match announced {
            true => vec!["line of PUB foo.".to_owned(), complete],
            false => vec![complete],
        };
        assert_eq!(run.ops, expected, "cut at {cut}");
    }
    let (run, _) = feed(input.chunks(1), &limits);
    assert_eq!(run.ops.len(), 2, "announced once: {:?}", run.ops);
    let (run, _) = feed(input.chunks(1), &LIMITS);
    assert_eq!(run.ops.len(), 1, "only where it is wanted");
}

#[test]
fn a_pub_line_is_reported_before_the_error_for_a_bad_payload_terminator() {
    let limits = Limits { announce: true, ..LIMITS };
    let input = b"PUB foo. 1\r\nx.\r\n";
    let mut parser = Parser::new();
    let mut pos = 0;
    let line = parser.next(input, &mut pos, &limits);
    assert!(matches!(line, Ok(Some(Op::PubLine(line))) if !line.repeated));
    let error = parser.next(input, &mut pos, &limits).expect_err("not terminated");
    assert_eq!(error.wire_error(), Some("Unknown Protocol Operation"));
}

#[test]
fn a_publish_has_the_announced_flag_only_if_its_control_line_was_reported_before_its_payload() {
    let limits = Limits { announce: true, ..LIMITS };
    let mut parser = Parser::new();
    let mut pos = 0;
    let announced = |op| match op {
        Ok(Some(Op::Pub(publication))) => Some(publication.announced),
        _ => None,
    };
    let line = parser.next(b"PUB a 2\r\no", &mut pos, &limits);
    assert!(matches!(line, Ok(Some(Op::PubLine(line))) if line.subject == b"a" && line.repeated));
    assert_eq!(parser.next(b"PUB a 2\r\no", &mut pos, &limits), Ok(None));
    // The verb has been consumed, and the argument is carried over.
    pos = 0;
    assert_eq!(parser.wanted(), b"a 2\r\nok\r".len());
    let input = b"a 2\r\nok\r\nPUB b 2\r\nok\r\n";
    assert_eq!(announced(parser.next(input, &mut pos, &limits)), Some(true));
    assert_eq!(announced(parser.next(input, &mut pos, &limits)), Some(false));
}

#[test]
fn error_index_and_snippet_refer_to_the_current_read() {
    let mut parser = Parser::new();
    let mut pos = 0;
    assert_eq!(parser.next(b"PING\r\nPU", &mut pos, &LIMITS), Ok(Some(Op::Ping)));
    assert_eq!(parser.next(b"PING\r\nPU", &mut pos, &LIMITS), Ok(None));
    assert_eq!(pos, 6);
    pos = 0;
    let error = parser.next(b"PUB a 0\r\n\r\nPIXabc", &mut pos, &LIMITS);
    assert!(matches!(error, Ok(Some(Op::Pub(_)))));
    let error = parser.next(b"PUB a 0\r\n\r\nPIXabc", &mut pos, &LIMITS).expect_err("no verb");
    assert_eq!(
        error.to_string(),
        r#"Client parser ERROR, state=34, i=11: proto='"Xab"...'"#,
        "two bytes of the buffer came with the read before"
    );
}

#[test]
fn an_error_snippet_shows_up_to_32_bytes_and_omits_the_last_byte_of_shorter_input() {
    let sample = b"the-ferry-leaves-at-nine-and-returns-by-dusk";
    for start in 0..47 {
        let stop = if start + 32 > sample.len() { sample.len() - 1 } else { start + 32 };
        let shown = sample.get(start..stop).unwrap_or_default();
        let expected = format!("\"{}\"", String::from_utf8_lossy(shown));
        assert_eq!(parser::error::snippet(sample, start), expected, "from {start}");
    }
    assert_eq!(parser::error::snippet(sample, 12), "\"aves-at-nine-and-returns-by-dusk\"");
    assert_eq!(parser::error::snippet(sample, 13), "\"ves-at-nine-and-returns-by-dus\"");
    assert_eq!(parser::error::snippet(sample, 42), "\"s\"");
    assert_eq!(parser::error::snippet(sample, 43), "\"\"");
    assert_eq!(parser::error::snippet(b"", 0), "\"\"");
}

#[test]
fn commands_keep_their_raw_arguments_for_tracing() {
    let arg_of = |input: &[u8]| {
        let mut pos = 0;
        match Parser::new().next(input, &mut pos, &LIMITS) {
            Ok(Some(Op::Pub(publication))) => lossy(publication.arg),
            Ok(Some(Op::Sub { arg, .. } | Op::Unsub { arg, .. } | Op::Connect(arg))) => lossy(arg),
            other => panic!("unexpected: {other:?}"),
        }
    };
    assert_eq!(arg_of(b"PUB  foo  5\r\nhello\r\n"), "foo  5");
    assert_eq!(arg_of(b"PUB foo 5 \r\nhello\r\n"), "foo 5 ");
    assert_eq!(arg_of(b"HPUB foo bar 1 5\r\nhello\r\n"), "foo bar 1 5");
    assert_eq!(arg_of(b"SUB foo\tbar 1\r\n"), "foo\\tbar 1");
    assert_eq!(arg_of(b"UNSUB 1  5\r\n"), "1  5");
    assert_eq!(arg_of(b"CONNECT {} \r\n"), "{} ");
}

#[test]
fn payload_offset_points_into_the_buffer() {
    let input = b"PING\r\nPUB foo 5\r\nhello\r\npub foo  5\r\nworld\r\n";
    let mut parser = Parser::new();
    let mut pos = 0;
    let mut found = Vec::new();
    while let Ok(Some(op)) = parser.next(input, &mut pos, &LIMITS) {
        if let Op::Pub(publication) = op {
            let start = publication.payload_start;
            assert_eq!(&input[start..start + 5], publication.payload);
            found.push(start);
        }
    }
    assert_eq!(found, [17, 36]);
    assert_eq!(pos, input.len());
}

#[test]
fn bytes_buffered_between_reads_are_bounded_by_the_line_and_payload_limits() {
    let limits = Limits { max_control_line: 64, max_payload: 32, ..LIMITS };
    let bound = MAX_VERB_LEN + 64 + 2 + 32 + 2;
    let inputs: [&[u8]; 4] = [
        &[b"PUB foo   32\r\n".to_vec(), vec![b'x'; 32], b"\r\n".to_vec()].concat(),
        &[b"SUB ".to_vec(), vec![b'x'; 61], b" 1\r\n".to_vec()].concat(),
        &[b"PING".to_vec(), vec![b'x'; 500], b"\r\n".to_vec()].concat(),
        &[b"HPUB ".to_vec(), vec![b' '; 500], b"a 1 32\r\n".to_vec()].concat(),
    ];
    for input in inputs {
        let mut parser = Parser::new();
        let mut carry = Vec::new();
        for byte in input {
            carry.push(*byte);
            let mut pos = 0;
            while parser.next(&carry, &mut pos, &limits).expect("within limits").is_some() {}
            carry.drain(..pos);
            assert!(carry.len() <= bound, "{} carried of {}", carry.len(), lossy(input));
        }
    }
}
