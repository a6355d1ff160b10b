//! Checks that the MQTT parser gives the same result however a client's packets are split. A parsed
//! message must survive encoding and parsing, and a topic must survive the conversion to a subject
//! and back.
//!
//! The first input byte selects the version and the options. The remaining bytes are the client's
//! data.

#![no_main]

use libfuzzer_sys::fuzz_target;
use parser::mqtt::encode::PublishHead;
use parser::mqtt::{self, Framing, Packet, Publish, Version, topic};

const MAX_PACKET: usize = 4096;

fuzz_target!(|data: &[u8]| {
    let [options, stream @ ..] = data else { return };
    let version = if options & 1 == 0 { Version::V311 } else { Version::V5 };
    let reject_qos2 = options & 2 != 0;
    let mut rest = stream;
    let mut first = options & 4 != 0;
    loop {
        if first && mqtt::expect_connect(rest).is_err() {
            return;
        }
        let frame = match mqtt::frame(rest, Some(MAX_PACKET)) {
            Ok(Framing::Complete(frame)) => frame,
            Ok(Framing::Incomplete { wanted }) => {
                assert!(wanted > rest.len());
                return;
            }
            Err(_) => return,
        };
        assert!(frame.len <= MAX_PACKET);
        // The packet is complete only when its last byte has arrived.
        let cut = mqtt::frame(&rest[..frame.len - 1], Some(MAX_PACKET));
        assert!(matches!(cut, Ok(Framing::Incomplete { wanted }) if wanted <= frame.len));
        if std::mem::take(&mut first) {
            match mqtt::decode_connect(frame, reject_qos2) {
                Ok(connect) => drop(connect.properties.iter().count()),
                Err(_) => return,
            }
        } else {
            match mqtt::decode(frame, version, reject_qos2) {
                Ok(Packet::Publish(publish)) => check_publish(&publish, version),
                Ok(Packet::Subscribe(subscribe)) => {
                    assert!(subscribe.filters.iter().count() > 0);
                    for filter in subscribe.filters.iter() {
                        let _ = topic::filter_to_subject(filter.topic);
                    }
                }
                Ok(_) => {}
                Err(_) => return,
            }
        }
        rest = &rest[frame.len..];
    }
});

fn check_publish(publish: &Publish<'_>, version: Version) {
    if let Ok(subject) = topic::to_subject(publish.topic) {
        assert_eq!(topic::from_subject(&subject), publish.topic);
    }
    let mut properties = Vec::new();
    let all: Vec<_> = publish.properties.iter().collect();
    mqtt::encode::put_properties(&mut properties, &all);
    let head = PublishHead {
        topic: publish.topic.as_bytes(),
        qos: publish.qos,
        retain: publish.retain,
        dup: publish.dup,
        packet_id: publish.packet_id,
        properties: (version == Version::V5).then_some(&properties),
    };
    let mut written = Vec::new();
    assert!(head.put(&mut written, publish.payload.len()));
    written.extend_from_slice(publish.payload);
    let Ok(Framing::Complete(frame)) = mqtt::frame(&written, None) else { panic!("not whole") };
    let Ok(Packet::Publish(again)) = mqtt::decode(frame, version, false) else { panic!("bad") };
    assert_eq!((again.topic, again.payload), (publish.topic, publish.payload));
    assert!(again.properties.iter().eq(publish.properties.iter()));
}
