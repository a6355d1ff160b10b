use super::encode::{self, PublishHead};
use super::*;

fn bytes(parts: &[&[u8]]) -> Vec<u8> {
    parts.concat()
}

/// A packet with its remaining length, which must be below 128.
fn packet(first: u8, body: &[u8]) -> Vec<u8> {
    let len = u8::try_from(body.len()).expect("a short packet");
    assert!(len < 128);
    bytes(&[&[first, len], body])
}

fn whole(bytes: &[u8]) -> Frame<'_> {
    match frame(bytes, None).expect("a length") {
        Framing::Complete(frame) => frame,
        Framing::Incomplete { wanted } => panic!("{wanted} bytes wanted"),
    }
}

fn text(value: &str) -> Vec<u8> {
    let len = u16::try_from(value.len()).expect("short");
    bytes(&[&len.to_be_bytes(), value.as_bytes()])
}

fn connect(level: u8, flags: u8, rest: &[u8]) -> Vec<u8> {
    packet(0x10, &bytes(&[&text("MQTT"), &[level, flags, 0, 60], rest]))
}

fn connect_error(packet: &[u8]) -> (String, Option<u8>) {
    let error = decode_connect(whole(packet), false).expect_err("a bad CONNECT");
    (error.text, error.connack)
}

#[test]
fn a_packet_is_framed_by_its_length_wherever_reads_are_split() {
    let mut long = vec![0x30, 0x80 | 0x48, 0x03];
    long.resize(3 + 456, b'x');
    for cut in 0..long.len() {
        let Framing::Incomplete { wanted } = frame(&long[..cut], None).unwrap() else {
            panic!("complete at {cut}");
        };
        assert!(wanted > cut && wanted <= long.len(), "{wanted} wanted at {cut}");
    }
    long.push(0xc0);
    assert_eq!(whole(&long).len, 459);
    assert_eq!(frame(&long[..3], Some(458)), Err(FrameError::TooLarge { len: 459 }));
    assert_eq!(frame(&[0x30, 0xff, 0xff, 0xff, 0xff], None), Err(FrameError::MalformedLength));
    let longest = frame(&[0x30, 0xff, 0xff, 0xff, 0x7f], None).unwrap();
    assert_eq!(longest, Framing::Incomplete { wanted: MAX_REMAINING_LENGTH + 5 });
}

#[test]
fn a_3_1_1_connect_yields_the_client_id_credentials_and_will() {
    let rest = bytes(&[&text("device 1"), &text("a/b"), &text("gone"), &text("me"), &text("pass")]);
    let packet = connect(4, 0b1110_1100, &rest);
    let connect = decode_connect(whole(&packet), false).unwrap();
    assert_eq!(connect.version, Version::V311);
    assert!(!connect.clean);
    assert_eq!(connect.keep_alive, 60);
    assert_eq!(connect.client_id, "device 1");
    let will = connect.will.unwrap();
    assert_eq!((will.topic, will.message), ("a/b", &b"gone"[..]));
    assert_eq!((will.qos, will.retain), (QoS::AtLeastOnce, true));
    assert_eq!((connect.user_name, connect.password), (Some("me"), Some(&b"pass"[..])));
}

#[test]
fn bad_connects_get_the_go_servers_texts_and_return_codes() {
    let id = text("a");
    let no_will = "if Will flag is set to 0, Will";
    let cases: &[(Vec<u8>, &str, Option<u8>)] = &[
        (
            packet(0x10, &bytes(&[&text("MQIsdp"), &[3, 2, 0, 0], &id])),
            "older protocol \"MQIsdp\" not supported",
            None,
        ),
        (
            packet(0x10, &bytes(&[&text("NATS"), &[4, 2, 0, 0], &id])),
            "expected connect packet with protocol name \"MQTT\", got \"NATS\"",
            None,
        ),
        (connect(3, 2, &id), "unacceptable protocol version of 3", Some(1)),
        (connect(4, 3, &id), "connect flags reserved bit not set to 0", None),
        (connect(4, 0x0a, &id), &format!("{no_will} QoS must be 0 too, got 1"), None),
        (connect(4, 0x22, &id), &format!("{no_will} Retain flag must be 0 too"), None),
        (connect(4, 0x1e, &id), "if Will flag is set to 1, Will QoS can be 0, 1 or 2, got 3", None),
        (connect(4, 0x42, &id), "password flag set but username flag is not", None),
        (
            connect(4, 0, &text("")),
            "when client ID is empty, clean session flag must be set to 1",
            Some(2),
        ),
        (connect(4, 2, &[0, 1, 0xff]), "invalid utf8 for client ID \"\\xff\"", Some(2)),
        (connect(4, 2, &text("a\0")), "invalid null character in client ID \"a\\x00\"", Some(2)),
        (connect(4, 2, &[0, 5, b'a']), "error reading client ID: unexpected EOF", None),
        (connect(4, 6, &bytes(&[&id, &text("")])), "empty Will topic not allowed", None),
        (connect(4, 0x82, &bytes(&[&id, &text("")])), "empty user name not allowed", Some(4)),
        (packet(0x10, &text("MQTT")), "error reading protocol level: EOF", None),
        (packet(0x11, &id), "invalid fixed header flags 1 for packet type 10", None),
        (packet(0x30, &id), "the first packet should be a CONNECT (16), got 48", None),
    ];
    for (packet, text, connack) in cases {
        assert_eq!(connect_error(packet), (text.to_string(), *connack), "{packet:?}");
    }
    let will_qos2 = connect(4, 0x16, &bytes(&[&id, &text("a"), &text("b")]));
    let error = decode_connect(whole(&will_qos2), true).unwrap_err();
    assert_eq!(error.connack, Some(0x10));
}

#[test]
fn an_http_request_on_the_mqtt_port_is_recognised_by_its_first_bytes() {
    assert!(expect_connect(b"").is_ok());
    assert!(expect_connect(&[0x10]).is_ok());
    let error = expect_connect(b"GET /mqtt").unwrap_err();
    assert!(error.text.starts_with("MQTT clients over websocket"), "{error}");
}

#[test]
fn an_mqtt_5_connect_has_connection_properties_and_will_properties() {
    let properties = [
        Property::SessionExpiryInterval(30),
        Property::ReceiveMaximum(7),
        Property::UserProperty("a", "1"),
        Property::UserProperty("a", "2"),
    ];
    let mut body = bytes(&[&text("MQTT"), &[5, 0b100, 0, 9]]);
    encode::put_properties(&mut body, &properties);
    body.extend(text(""));
    encode::put_properties(&mut body, &[Property::WillDelayInterval(5)]);
    body.extend(bytes(&[&text("t"), &text("m")]));
    let packet = packet(0x10, &body);
    let connect = decode_connect(whole(&packet), false).unwrap();
    assert_eq!((connect.version, connect.client_id), (Version::V5, ""));
    assert!(connect.properties.iter().eq(properties));
    assert!(connect.properties.user().iter().eq([("a", "1"), ("a", "2")]));
    assert!(connect.will.unwrap().properties.iter().eq([Property::WillDelayInterval(5)]));
}

#[test]
fn properties_are_rejected_in_packets_where_the_standard_does_not_allow_them() {
    let publish = |properties: &[Property<'_>]| {
        let mut body = text("t");
        encode::put_properties(&mut body, properties);
        let packet = packet(0x30, &body);
        decode(whole(&packet), Version::V5, false).map(|_| ()).map_err(|error| error.reason)
    };
    assert_eq!(publish(&[Property::MessageExpiryInterval(1)]), Ok(()));
    let twice = [Property::MessageExpiryInterval(1), Property::MessageExpiryInterval(1)];
    assert_eq!(publish(&twice), Err(Reason::ProtocolError));
    assert_eq!(publish(&[Property::ReceiveMaximum(1)]), Err(Reason::ProtocolError));
    assert_eq!(publish(&[Property::SubscriptionIdentifier(1)]), Err(Reason::ProtocolError));
    assert_eq!(publish(&[Property::TopicAlias(0)]), Err(Reason::TopicAliasInvalid));
    assert_eq!(publish(&[Property::ResponseTopic("a/+")]), Err(Reason::ProtocolError));
    let unknown = packet(0x30, &bytes(&[&text("t"), &[1, 0x7f]]));
    let error = decode(whole(&unknown), Version::V5, false).unwrap_err();
    assert_eq!(error.reason, Reason::MalformedPacket);
}

#[test]
fn publish_packets_survive_an_encoding_round_trip() {
    for version in [Version::V311, Version::V5] {
        for qos in [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce] {
            let id = (qos != QoS::AtMostOnce).then(|| PacketId::new(513).unwrap());
            let mut properties = Vec::new();
            encode::put_properties(&mut properties, &[Property::ContentType("text")]);
            let head = PublishHead {
                topic: b"a/b",
                qos,
                retain: true,
                dup: id.is_some(),
                packet_id: id,
                properties: (version == Version::V5).then_some(&properties),
            };
            let mut out = Vec::new();
            assert!(head.put(&mut out, 300));
            out.resize(out.len() + 300, b'p');
            let Packet::Publish(publish) = decode(whole(&out), version, false).unwrap() else {
                panic!("not a PUBLISH");
            };
            assert_eq!((publish.topic, publish.qos, publish.packet_id), ("a/b", qos, id));
            assert_eq!((publish.retain, publish.dup), (true, id.is_some()));
            assert_eq!(publish.payload, [b'p'; 300]);
            assert_eq!(publish.properties.is_empty(), version == Version::V311);
        }
    }
    let head = PublishHead {
        topic: b"a",
        qos: QoS::AtMostOnce,
        retain: false,
        dup: false,
        packet_id: None,
        properties: None,
    };
    let mut out = Vec::new();
    assert!(!head.put(&mut out, MAX_REMAINING_LENGTH));
    assert!(out.is_empty());
}

#[test]
fn bad_packets_of_3_1_1_get_the_go_servers_texts() {
    let cases: &[(Vec<u8>, &str)] = &[
        (packet(0x36, &text("a")), "QoS=3 is invalid in MQTT"),
        (packet(0x30, &text("")), "topic cannot be empty"),
        (packet(0x32, &text("a")), "error reading packet identifier: unexpected EOF"),
        (packet(0x32, &bytes(&[&text("a"), &[0, 0]])), "with QoS=1, packet identifier cannot be 0"),
        (packet(0x40, &[0, 1, 0]), "invalid remaining length 3 for packet type 40"),
        (packet(0x41, &[0, 1]), "invalid fixed header flags 1 for packet type 40"),
        (packet(0x60, &[0, 1]), "invalid fixed header flags 0 for packet type 60"),
        (packet(0x50, &[0, 0]), "packet identifier cannot be 0"),
        (packet(0x82, &[0, 1]), "subscribe protocol must contain at least 1 topic filter"),
        (packet(0xa2, &[0, 1]), "unsubscribe protocol must contain at least 1 topic filter"),
        (
            packet(0x82, &bytes(&[&[0, 1], &text("a"), &[3]])),
            "subscribe QoS value must be 0, 1 or 2, got 3",
        ),
        (packet(0x82, &bytes(&[&[0, 1], &text("a")])), "error reading QoS: EOF"),
        (packet(0x82, &bytes(&[&[0, 1], &text(""), &[1]])), "topic filter cannot be empty"),
        (packet(0xc0, &[0]), "invalid remaining length 1 for packet type c0"),
        (packet(0xe0, &[0]), "invalid remaining length 1 for packet type e0"),
        (packet(0x10, &[]), "received a second CONNECT packet"),
        (packet(0xf0, &[]), "received unknown packet type 15"),
        (packet(0x00, &[]), "received unknown packet type 0"),
    ];
    for (packet, text) in cases {
        let error = decode(whole(packet), Version::V311, false).expect_err("a bad packet");
        assert_eq!(error.text, *text, "{packet:?}");
    }
    let qos2 = packet(0x34, &bytes(&[&text("a"), &[0, 1]]));
    let error = decode(whole(&qos2), Version::V311, true).unwrap_err();
    assert_eq!(error.text, "QoS=2 is disabled for PUBLISH messages");
}

#[test]
fn mqtt_5_subscriptions_have_options_and_an_identifier() {
    let mut body = vec![0, 9];
    encode::put_properties(&mut body, &[Property::SubscriptionIdentifier(300)]);
    body.extend(bytes(&[&text("a/#"), &[0b10_1101], &text("b"), &[2]]));
    let packet = packet(0x82, &body);
    let Packet::Subscribe(subscribe) = decode(whole(&packet), Version::V5, false).unwrap() else {
        panic!("not a SUBSCRIBE");
    };
    assert_eq!((subscribe.packet_id.get(), subscribe.identifier), (9, Some(300)));
    let filters: Vec<Filter<'_>> = subscribe.filters.iter().collect();
    assert_eq!(filters.len(), 2);
    assert_eq!((filters[0].topic, filters[0].qos), ("a/#", QoS::AtLeastOnce));
    assert!(filters[0].no_local && filters[0].retain_as_published);
    assert_eq!(filters[0].retain_handling, RetainHandling::Never);
    assert_eq!((filters[1].topic, filters[1].qos), ("b", QoS::ExactlyOnce));
}

#[test]
fn acknowledgements_survive_an_encoding_round_trip() {
    let id = PacketId::new(7).unwrap();
    for reason in [0, 0x10, 0x87] {
        let mut out = Vec::new();
        encode::ack(&mut out, packet_type::PUBREL, id, reason, &[]);
        let Packet::PubRel(ack) = decode(whole(&out), Version::V5, false).unwrap() else {
            panic!("not a PUBREL");
        };
        assert_eq!((ack.packet_id, ack.reason), (id, reason));
        assert_eq!(ack.is_refusal(), reason == 0x87);
    }
    assert_eq!(encode::connack_v311(true, 0), [0x20, 2, 1, 0]);
    assert_eq!(encode::connack_v311(true, 5), [0x20, 2, 0, 5]);
    let mut suback = Vec::new();
    encode::subscription_ack(&mut suback, packet_type::SUBACK, id, Version::V311, &[1, 0x80]);
    assert_eq!(suback, [0x90, 4, 0, 7, 1, 0x80]);
    let mut unsuback = Vec::new();
    encode::subscription_ack(&mut unsuback, packet_type::UNSUBACK, id, Version::V311, &[0]);
    assert_eq!(unsuback, [0xb0, 2, 0, 7]);
}

#[test]
fn topics_and_subjects_convert_in_both_directions() {
    let pairs = [
        ("home/hall/lamp", "home.hall.lamp"),
        ("/hall", "/.hall"),
        ("hall/", "hall./"),
        ("//hall//", "/./.hall././"),
        ("home//lamp", "home./.lamp"),
        ("home///7/", "home././.7./"),
        ("/", "/./"),
        ("///", "/./././"),
        ("fw/1.4.2", "fw.1//4//2"),
        ("../up", "////.up"),
        ("/.cfg./", "/.//cfg//./"),
        (".", "//"),
        (".//..", "//././///"),
        ("größe/ü", "größe.ü"),
        ("foo*/bar", "foo*.bar"),
        ("z/Living room", "z.Living/%20room"),
        ("*/>/**", "/%2A./%3E.**"),
        ("a%20b/%20.%20", "a%20b.%20//%20"),
    ];
    for (name, subject) in pairs {
        assert_eq!(topic::to_subject(name).unwrap(), subject, "{name}");
        assert_eq!(topic::from_subject(subject), name, "{subject}");
    }
    assert_eq!(topic::from_subject("a/b"), "ab", "a slash that stands for nothing");
    assert_eq!(topic::from_subject("foo./"), "foo/");
    for bad in ["foo/+", "#", "a\r\nb", "a\tb", "a\x7f"] {
        assert!(topic::to_subject(bad).is_err(), "{bad:?}");
    }
}

#[test]
fn topic_filter_wildcards_convert_to_subject_wildcards() {
    let pairs = [
        ("#", ">"),
        ("+", "*"),
        ("home/+/lamp/#", "home.*.lamp.>"),
        ("/+/", "/.*./"),
        ("+//+", "*./.*"),
        ("//#", "/./.>"),
        ("room#", "room>"),
    ];
    for (filter, subject) in pairs {
        assert_eq!(topic::filter_to_subject(filter).unwrap(), subject, "{filter}");
    }
    assert!(topic::filter_to_subject("a\nb").is_err());
    assert_eq!(topic::level_above("foo.>"), Some("foo"));
    assert_eq!(topic::level_above(">"), None);
    assert_eq!(topic::level_above("foo.*"), None);
}

#[test]
fn short_topics_round_trip_through_valid_literal_subjects() {
    let pieces = ["/", ".", " ", "*", ">", "%20", "%2A", "\u{fc}"];
    let mut names = vec![String::new()];
    for _ in 0..5 {
        names =
            names.iter().flat_map(|name| pieces.map(|piece| format!("{name}{piece}"))).collect();
        for name in &names {
            let subject = topic::to_subject(name).unwrap();
            assert!(crate::line::has_no_separator(subject.as_bytes()), "{name:?}");
            assert!(subject.split('.').all(|token| !matches!(token, "" | "*" | ">")), "{name:?}");
            assert_eq!(topic::from_subject(&subject), *name);
        }
    }
}
