//! Decodes arbitrary bytes as each kind of RAFT message. A message that decodes must keep its
//! meaning when it is encoded again. Records are stored as they were received, and must encode to
//! exactly the same bytes if the Go server could have written them.
#![no_main]

use bytes::Bytes;
use cluster_raft::types::{
    AppendEntry, AppendEntryResponse, Extension, HardState, PeerState, Record, Snapshot,
    VoteRequest, VoteResponse,
};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    let message = Bytes::copy_from_slice(data);
    if let Ok(read) = AppendEntry::decode(&message) {
        let entries: usize = read.entries.iter().map(|entry| 5 + entry.data.len()).sum();
        assert!(entries <= data.len());
        let written = read.encode().expect("it came in a message");
        // Only the sender's term may differ: in the input, it can be missing or have a longer
        // encoding than necessary.
        let same = 42 + entries;
        assert_eq!(written[..same], data[..same]);
        assert_eq!(AppendEntry::decode(&written).as_ref(), Ok(&read));
        let record = Record::decode(message.clone()).expect("it was read before");
        assert_eq!(record.bytes(), Ok(&message));
    }
    if let Ok(read) = VoteRequest::decode(data) {
        assert_eq!(read.encode(), data);
    }
    if let Ok(read) = Extension::decode(data) {
        assert_eq!(read.encode(), data);
    }
    if let Ok(read) = VoteResponse::decode(data) {
        assert_eq!(read.encode()[..16], data[..16]);
        assert_eq!(VoteResponse::decode(&read.encode()), Ok(read));
    }
    if let Ok(read) = AppendEntryResponse::decode(data) {
        assert_eq!(read.encode()[..24], data[..24]);
        assert_eq!(AppendEntryResponse::decode(&read.encode()), Ok(read));
    }
    if let Ok(read) = PeerState::decode(data) {
        assert_eq!(PeerState::decode(&read.encode()), Ok(read));
    }
    if let Ok(read) = Snapshot::decode(&message) {
        let mut written = read.encode_head();
        written.extend_from_slice(&read.data);
        assert_eq!(Snapshot::decode(&written.into()), Ok(read));
    }
    if let Some(read) = HardState::decode(data) {
        assert_eq!(HardState::decode(&read.encode()), Some(read));
    }
});
