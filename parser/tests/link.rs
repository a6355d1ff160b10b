//! Tests the commands between servers, both handwritten and recorded from Go servers.
//!
//! The files in `recorded/` contain the bytes that two servers of version 2.14.5 sent each other
//! over a route of a pool, a route for one account, a gateway and a leafnode connection, while
//! clients subscribed and published; the system account's traffic is left out. Every case runs
//! whole, split in two at every position, and byte by byte, and must yield the same result.

use parser::encode;
use parser::link::encode::{InterestLine, MAX_LINE_BYTES, MessageLine, connect_line, info_line};
use parser::link::{Info, LeafConnect, LinkKind, Op, ParseError, Parser, PeerConnect, Rules};
use proptest::prelude::*;

const MAX_CONTROL_LINE: u64 = 65_536;

fn text(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string()
}

fn describe(op: &Op<'_>) -> String {
    match op {
        Op::Message(m) => {
            assert_eq!(m.payload_crlf.strip_suffix(b"\r\n"), Some(m.payload));
            let queues: Vec<String> = m.queues.iter().map(text).collect();
            format!(
                "{} origin={} account={} subject={} reply={} queues={queues:?} header={} [{}]",
                m.verb,
                text(m.origin),
                text(m.account),
                text(m.subject),
                text(m.reply),
                m.header_len,
                text(m.payload)
            )
        }
        Op::Subscribe(i) | Op::Unsubscribe(i) => format!(
            "{} origin={} account={} subject={} queue={:?} weight={}",
            i.verb,
            text(i.origin),
            text(i.account),
            text(i.subject),
            i.queue.map(text),
            i.weight
        ),
        other => format!("{other:?}"),
    }
}

/// Feeds the pieces to a parser as a connection does. Returns the commands, and the error that
/// ended them.
fn feed<'a>(
    pieces: impl IntoIterator<Item = &'a [u8]>,
    rules: &Rules,
) -> (Vec<String>, Option<String>) {
    let mut parser = Parser::new();
    let mut carry = Vec::new();
    let mut ops = Vec::new();
    for piece in pieces {
        carry.extend_from_slice(piece);
        let worth_it = carry.len() >= parser.wanted();
        let mut pos = 0;
        loop {
            match parser.next(&carry, &mut pos, rules) {
                Ok(Some(op)) => {
                    assert!(worth_it, "nothing is missed by waiting for what is wanted");
                    ops.push(describe(&op));
                }
                Ok(None) => break,
                Err(ParseError::UnexpectedByte { state, .. }) => {
                    return (ops, Some(format!("unexpected in {}", state.number())));
                }
                Err(error) => return (ops, Some(error.to_string())),
            }
        }
        carry.drain(..pos);
        assert!(parser.wanted() > carry.len(), "more is wanted than there is");
    }
    (ops, None)
}

fn run(input: &[u8], rules: &Rules) -> (Vec<String>, Option<String>) {
    let whole = feed([input], rules);
    assert_eq!(feed(input.chunks(1), rules), whole, "byte by byte");
    for at in 0..input.len().min(2_000) {
        let (start, end) = input.split_at(at);
        assert_eq!(feed([start, end], rules), whole, "cut at {at}");
    }
    whole
}

fn rules(kind: LinkKind) -> Rules {
    Rules::new(kind, MAX_CONTROL_LINE)
}

#[test]
fn lmsg_has_an_account_field_unless_the_route_is_pinned_to_one_account() {
    for (one_account, account) in [(true, ""), (false, "A")] {
        for (words, reply, queues) in [
            ("", "", "[]"),
            ("re", "re", "[]"),
            ("+ re q1 q2", "re", r#"["q1", "q2"]"#),
            ("| q1 q2", "", r#"["q1", "q2"]"#),
        ] {
            let line = format!("LMSG ln1 {account} foo {words} 12 14\r\nNATS/1.0\r\n\r\nok\r\n");
            let expected = format!(
                "LMSG origin=ln1 account={account} subject=foo reply={reply} queues={queues} \
                 header=12 [NATS/1.0\\r\\n\\r\\nok]"
            );
            let rules = Rules { one_account, ..rules(LinkKind::Route) };
            assert_eq!(run(line.as_bytes(), &rules), (vec![expected], None), "{line}");
        }
    }
}

#[test]
fn route_lines_parse_to_the_expected_commands() {
    let table = [
        ("RS+ $G hay\r\n", "RS+ origin= account=$G subject=hay queue=None weight=1"),
        (
            "rs+\t$G  hay crew 10\r\n",
            "RS+ origin= account=$G subject=hay queue=Some(\"crew\") weight=10",
        ),
        ("RS- $G hay crew\r\n", "RS- origin= account=$G subject=hay queue=Some(\"crew\") weight=1"),
        (
            "LS+ barn $G hay crew 1\r\n",
            "LS+ origin=barn account=$G subject=hay queue=Some(\"crew\") weight=1",
        ),
        ("LS- barn $G hay\r\n", "LS- origin=barn account=$G subject=hay queue=None weight=1"),
        (
            "RMSG $G hay | crew 2\r\nok\r\n",
            "RMSG origin= account=$G subject=hay reply= queues=[\"crew\"] header=0 [ok]",
        ),
        (
            "RMSG $G hay + reply crew temp 2\r\nok\r\n",
            "RMSG origin= account=$G subject=hay reply=reply queues=[\"crew\", \"temp\"] header=0 [ok]",
        ),
        (
            "RMSG $G hay | 2\r\nok\r\n",
            "RMSG origin= account=$G subject=hay reply=| queues=[] header=0 [ok]",
        ),
        (
            "RMSG $G hay + reply 2\r\nok\r\n",
            "RMSG origin= account=$G subject=hay reply=reply queues=[] header=0 [ok]",
        ),
        (
            "HMSG $G hay reply 12 14\r\nNATS/1.0\r\n\r\nok\r\n",
            "HMSG origin= account=$G subject=hay reply=reply queues=[] header=12 \
             [NATS/1.0\\r\\n\\r\\nok]",
        ),
        (
            "LMSG barn $G crew 0 2\r\nok\r\n",
            "LMSG origin=barn account=$G subject=crew reply= queues=[] header=0 [ok]",
        ),
        (
            "LMSG barn $G crew + re q1 q2 q3 0 2\r\nok\r\n",
            "LMSG origin=barn account=$G subject=crew reply=re queues=[\"q1\", \"q2\", \"q3\"] header=0 [ok]",
        ),
        ("PING\r\n", "Ping"),
        ("PONG whatever\r\n", "Pong"),
        ("+OK\n", "Ok"),
        ("A+ $G\r\n", "AccountInterest([36, 71])"),
        ("-ERR 'x'\r\n", "Err([39, 120, 39])"),
    ];
    for (line, expected) in table {
        assert_eq!(
            run(line.as_bytes(), &rules(LinkKind::Route)),
            (vec![expected.to_owned()], None),
            "{line}"
        );
    }
}

#[test]
fn an_unsubscribe_from_a_peer_that_sends_no_origin_cluster_in_it_is_parsed() {
    let rules = Rules { origin_in_unsubscribe: false, ..rules(LinkKind::Route) };
    let (ops, error) = run(b"LS+ ln1 $G foo\r\nLS- $G foo\r\n", &rules);
    assert_eq!(error, None);
    assert_eq!(ops[1], "LS- origin= account=$G subject=foo queue=None weight=1");
}

#[test]
fn invalid_lines_are_rejected_with_the_go_servers_error_texts() {
    use LinkKind::{Gateway, Leaf, Route};
    let table = [
        (Route, "RS+ $G foo bar\r\n", "processRemoteSub Parse Error: '$G foo bar'"),
        (Route, "RS- $G\r\n", "processRemoteUnsub parse error: '$G'"),
        (Gateway, "RS+ $G\r\n", "processGatewaySubjectSub Parse Error: '$G'"),
        (Leaf, "LS+ foo bar\r\n", "processLeafSub Parse Error: 'foo bar'"),
        (Route, "RMSG $G foo\r\n", "processRoutedMsgArgs Parse Error: '$G foo'"),
        (
            Route,
            "RMSG $G foo x y 2\r\n",
            "processRoutedMsgArgs Bad or Missing Reply Indicator: '$G foo x y 2'",
        ),
        (Route, "RMSG $G foo 2x\r\n", "processRoutedMsgArgs Bad or Missing Size: '$G foo 2x'"),
        (
            Route,
            "HMSG $G foo 5 2\r\n",
            "processRoutedHeaderMsgArgs Header Size larger then TotalSize: '$G foo 5 2'",
        ),
        (Route, "PUB foo 2\r\n", "unexpected in 29"),
        (Gateway, "LS+ $G foo\r\n", "unexpected in 0"),
        (Leaf, "LMSG foo 2\r\nokx\r\n", "unexpected in 41"),
    ];
    for (kind, line, expected) in table {
        assert_eq!(run(line.as_bytes(), &rules(kind)).1.as_deref(), Some(expected), "{line}");
    }
}

#[test]
fn no_command_is_accepted_before_connect() {
    let pending = Rules { connect_pending: true, ..rules(LinkKind::Route) };
    assert_eq!(run(b"INFO {}\r\n", &pending).1.as_deref(), Some("authentication error"));
    assert_eq!(run(b"CONNECT {}\r\n", &pending).1, None);
    let leaf = Rules { info_before_connect: true, ..pending };
    assert_eq!(run(b"INFO {}\r\n", &leaf).1, None);
}

#[test]
fn the_bytes_carried_between_reads_are_bounded() {
    let rules = Rules { max_control_line: 64, max_payload: 16, ..rules(LinkKind::Leaf) };
    let long = "x".repeat(100);
    for line in
        [format!("LS+ {long}"), format!("PING{long}"), " ".repeat(100).replacen("    ", "LS+ ", 1)]
    {
        let error = feed(line.as_bytes().chunks(7), &rules).1;
        assert_eq!(error.as_deref(), Some("maximum control line exceeded"), "{line}");
    }
    let error = run(b"LMSG foo 17\r\n", &rules).1;
    assert_eq!(error.as_deref(), Some("maximum payload exceeded: 17 vs 16"));
}

/// Encodes a command again, as its sender would.
fn again(op: &Op<'_>, rules: &Rules, out: &mut Vec<u8>) {
    match op {
        Op::Ping => out.extend_from_slice(encode::PING),
        Op::Pong => out.extend_from_slice(encode::PONG),
        Op::Subscribe(i) | Op::Unsubscribe(i) => {
            let leaf = i.verb.starts_with('L');
            let line = InterestLine {
                origin: i.origin,
                account: i.account,
                subject: i.subject,
                queue: i.queue,
            };
            match op {
                Op::Subscribe(_) => line.subscribe(out, leaf, i.weight),
                _ => line.unsubscribe(out, leaf),
            }
        }
        Op::Message(m) => {
            let queues: Vec<&[u8]> = m.queues.iter().collect();
            line_of(m, &queues, rules).check(MAX_LINE_BYTES).expect("it was read").write(out);
            out.extend_from_slice(m.payload_crlf);
        }
        Op::Connect(json) if rules.kind == LinkKind::Leaf => {
            connect_line(out, &LeafConnect::decode(json).expect("a leafnode's").encode());
        }
        Op::Connect(json) => {
            connect_line(out, &PeerConnect::decode(json).expect("a peer's").encode());
        }
        Op::Info(json) => {
            let again = Info::decode(json).expect("an INFO").encode();
            // The trailing space is part of the parsed argument.
            match json.last() {
                Some(b' ') => encode::info_line(out, &again),
                _ => info_line(out, &again),
            }
        }
        other => panic!("{other:?} was not recorded"),
    }
}

#[test]
#[ignore = "long"]
fn recorded_go_server_traffic_is_parsed_and_encoded_identically() {
    let recorded: [(&str, LinkKind, &[u8]); 8] = [
        ("route.dialer", LinkKind::Route, include_bytes!("recorded/route.dialer")),
        ("route.acceptor", LinkKind::Route, include_bytes!("recorded/route.acceptor")),
        (
            "route_for_one_account.dialer",
            LinkKind::Route,
            include_bytes!("recorded/route_for_one_account.dialer"),
        ),
        (
            "route_for_one_account.acceptor",
            LinkKind::Route,
            include_bytes!("recorded/route_for_one_account.acceptor"),
        ),
        ("gateway.dialer", LinkKind::Gateway, include_bytes!("recorded/gateway.dialer")),
        ("gateway.acceptor", LinkKind::Gateway, include_bytes!("recorded/gateway.acceptor")),
        ("leafnode.dialer", LinkKind::Leaf, include_bytes!("recorded/leafnode.dialer")),
        ("leafnode.acceptor", LinkKind::Leaf, include_bytes!("recorded/leafnode.acceptor")),
    ];
    for (name, kind, bytes) in recorded {
        let one_account = name.contains("one_account");
        let rules = Rules { one_account, ..rules(kind) };
        assert_eq!(run(bytes, &rules).1, None, "{name}");
        let mut parser = Parser::new();
        let (mut pos, mut written) = (0, Vec::new());
        while let Some(op) = parser.next(bytes, &mut pos, &rules).expect(name) {
            again(&op, &rules, &mut written);
        }
        assert_eq!(text(&written), text(bytes), "{name}");
    }
}

fn line_of<'a>(
    m: &parser::link::Message<'a>,
    queues: &'a [&'a [u8]],
    rules: &Rules,
) -> MessageLine<'a> {
    MessageLine {
        leaf: rules.kind == LinkKind::Leaf,
        origin: m.origin,
        account: m.account,
        subject: m.subject,
        reply: m.reply,
        queues,
        header_len: m.header_len as usize,
        size: m.payload.len(),
    }
}

/// Generates fields: mostly valid ones, including some that look like markers or sizes, and some
/// that have separators or are long.
fn field() -> impl Strategy<Value = Vec<u8>> {
    let of = |bytes: &'static [u8], len| prop::collection::vec(prop::sample::select(bytes), len);
    prop_oneof![
        12 => of(b"a.1+|\0\xff", 1..20),
        2 => of(b"1+|", 0..2),
        1 => of(b"aaaaaaaaaaaa \t\r\n", 0..20),
        1 => (MAX_LINE_BYTES - 120..MAX_LINE_BYTES + 2).prop_map(|len| vec![b'a'; len]),
    ]
}

/// The rules of a link whose lines have these fields.
fn rules_for(origin: &[u8], account: &[u8]) -> Rules {
    let leaf = origin.is_empty() && account.is_empty();
    Rules {
        one_account: account.is_empty(),
        ..rules(if leaf { LinkKind::Leaf } else { LinkKind::Route })
    }
}

fn only_command<'a>(bytes: &'a [u8], rules: &Rules) -> Op<'a> {
    let mut pos = 0;
    let op = Parser::new().next(bytes, &mut pos, rules).expect("valid").expect("complete");
    assert_eq!(pos, bytes.len());
    op
}

#[test]
fn the_raw_bytes_of_a_message_are_forwarded_only_if_they_match_its_validated_fields() {
    for (reply, header_len, tail, is_written) in [
        ("", 0, "2", true),
        ("r", 0, "r 2", true),
        ("r", 1, "r 1 2", true),
        ("r", 0, "r 1 2", false),
        ("r", 0, "x 2", false),
        ("", 0, "r 2", false),
        ("r", 0, "r 000000002", false),
        ("r", 0, "_GR_.aaaaaa.bbbbbb.r 2", false),
    ] {
        let reply = reply.as_bytes();
        let line = MessageLine { subject: b"s", reply, header_len, size: 2, ..Default::default() };
        let checked = line.check(MAX_LINE_BYTES).expect("valid");
        let (mut out, mut expected) = (Vec::new(), Vec::new());
        if is_written {
            checked.write(&mut expected);
            expected.extend(b"hi\r\n");
        }
        let tail = format!("{tail}\r\nhi\r\n");
        assert_eq!(checked.write_with_tail(&mut out, tail.as_bytes()), is_written, "{tail}");
        assert_eq!(out, expected);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { max_global_rejects: 10_000, ..ProptestConfig::with_cases(1000) })]

    #[test]
    #[ignore = "long"]
    fn an_encoded_message_is_one_command_with_the_same_fields(
        [origin, account, reply] in prop::array::uniform3(prop_oneof![Just(Vec::new()), field()]),
        subject in field(),
        queues in prop::collection::vec(field(), 0..3),
        (header_len, size) in (0..3_usize, 0..12_usize),
    ) {
        let rules = rules_for(&origin, &account);
        let queues: Vec<&[u8]> = queues.iter().map(Vec::as_slice).collect();
        let (origin, account, subject, reply) = (&*origin, &*account, &*subject, &*reply);
        let leaf = rules.kind == LinkKind::Leaf;
        let line =
            MessageLine { leaf, origin, account, subject, reply, queues: &queues, header_len, size };
        let checked = line.check(MAX_LINE_BYTES);
        prop_assume!(checked.is_ok());
        let mut out = Vec::new();
        checked.unwrap().write(&mut out);
        out.extend(vec![b'\n'; size].iter().chain(b"\r\n"));
        let Op::Message(read) = only_command(&out, &rules) else { panic!("no message") };
        let read_queues: Vec<&[u8]> = read.queues.iter().collect();
        prop_assert_eq!(line_of(&read, &read_queues, &rules), line);
    }

    #[test]
    fn an_interest_line_round_trips_if_valid_and_is_not_written_otherwise(
        [origin, account] in prop::array::uniform2(prop_oneof![Just(Vec::new()), field()]),
        subject in field(),
        queue in prop::option::of(field()),
        weight in prop::option::of(any::<u32>()),
    ) {
        let queue = queue.as_deref();
        let line = InterestLine { origin: &origin, account: &account, subject: &subject, queue };
        let mut out = Vec::new();
        match weight {
            Some(weight) => line.subscribe(&mut out, !origin.is_empty(), weight),
            None => line.unsubscribe(&mut out, !origin.is_empty()),
        }
        prop_assert_eq!(out.is_empty(), line.check(MAX_LINE_BYTES).is_err());
        if !out.is_empty() {
            let op = only_command(&out, &rules_for(&origin, &account));
            let (Op::Subscribe(read) | Op::Unsubscribe(read)) = op else { panic!("no interest") };
            let parser::link::Interest { origin, account, subject, queue, .. } = read;
            prop_assert_eq!(InterestLine { origin, account, subject, queue }, line);
        }
    }
}
