//! The snapshot profiles, under the names that the Go server's runtime uses.
//!
//! They contain only what is known without recording every allocation and every lock:
//! * `heap`: the memory that the allocator has in use, without the allocating code;
//! * `allocs`: the same as `heap`; the total of past allocations is not counted;
//! * `goroutine` and `threadcreate`: the threads, by name;
//! * `block` and `mutex`: empty, as in the Go server unless recording is enabled there.
//!
//! `go tool pprof` can open each profile, and a comment in the profile describes these limits. With
//! `debug`, the profile is text.

use super::builder::ProfileBuilder;
use super::compressed;
use crate::monitor::debug;
use nats_base::process::allocator::Heap;
use platform::Thread;
use std::fmt::Write;
use std::time::{Duration, SystemTime};

/// A snapshot profile.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SnapshotProfile {
    /// Allocated memory.
    Allocs,
    /// Blocking.
    Block,
    /// Threads and their states.
    Goroutine,
    /// Memory in use.
    Heap,
    /// Waiting for locks.
    Mutex,
    /// Threads.
    ThreadCreate,
}

impl SnapshotProfile {
    /// All snapshot profiles, in the order of their names.
    pub(crate) const ALL: [SnapshotProfile; 6] = [
        SnapshotProfile::Allocs,
        SnapshotProfile::Block,
        SnapshotProfile::Goroutine,
        SnapshotProfile::Heap,
        SnapshotProfile::Mutex,
        SnapshotProfile::ThreadCreate,
    ];

    /// The profile of that name.
    pub(crate) fn parse(name: &str) -> Option<SnapshotProfile> {
        SnapshotProfile::ALL.into_iter().find(|profile| profile.name() == name)
    }

    /// The name under which the profile is requested.
    pub(crate) fn name(self) -> &'static str {
        match self {
            SnapshotProfile::Allocs => "allocs",
            SnapshotProfile::Block => "block",
            SnapshotProfile::Goroutine => "goroutine",
            SnapshotProfile::Heap => "heap",
            SnapshotProfile::Mutex => "mutex",
            SnapshotProfile::ThreadCreate => "threadcreate",
        }
    }

    /// Returns a description of the profile's contents on this server.
    pub(crate) fn description(self) -> &'static str {
        match self {
            SnapshotProfile::Allocs => {
                "the same as heap: what was allocated over time is not counted by this server"
            }
            SnapshotProfile::Block => "empty: this server does not record where its threads wait",
            SnapshotProfile::Goroutine => "the threads and what they do",
            SnapshotProfile::Heap => {
                "what the allocator has in use; this server does not record who allocated it"
            }
            SnapshotProfile::Mutex => "empty: this server does not record who waits for locks",
            SnapshotProfile::ThreadCreate => "the threads by name",
        }
    }

    /// Makes the profile: text if `debug` is more than 0, otherwise a compressed protocol buffer.
    ///
    /// # Errors
    /// The profile cannot be encoded.
    pub(crate) fn make(self, debug: i64) -> Result<Vec<u8>, String> {
        if debug > 0 { Ok(self.text()) } else { compressed(&self.profile()) }
    }

    fn text(self) -> Vec<u8> {
        if self == SnapshotProfile::Goroutine {
            return debug::stacks();
        }
        let mut out = format!("{} profile: {}\n", self.name(), self.description());
        // Writing to a `String` cannot fail.
        match self {
            SnapshotProfile::Heap | SnapshotProfile::Allocs => match Heap::read() {
                None => out.push_str("the allocator does not tell\n"),
                Some(heap) => {
                    let Heap { in_use, obtained } = heap;
                    let _ = writeln!(out, "# in use: {in_use} bytes");
                    let _ = writeln!(out, "# obtained from the system: {obtained} bytes");
                }
            },
            SnapshotProfile::ThreadCreate => {
                for thread in platform::threads() {
                    let _ = writeln!(out, "1 @ {}", thread.name);
                }
            }
            SnapshotProfile::Block | SnapshotProfile::Mutex | SnapshotProfile::Goroutine => {}
        }
        out.into_bytes()
    }

    fn profile(self) -> Vec<u8> {
        let mut builder = ProfileBuilder::default();
        builder.comment(self.description());
        match self {
            SnapshotProfile::Heap | SnapshotProfile::Allocs => {
                builder.types(&[("inuse_objects", "count"), ("inuse_space", "bytes")]);
                let heap = Heap::read().unwrap_or_default();
                // The allocator does not count objects.
                builder.sample(&["in use", "allocator"], &[0, heap.in_use]);
            }
            SnapshotProfile::Goroutine => {
                builder.types(&[("threads", "count")]);
                for Thread { name, state, wait, .. } in platform::threads() {
                    let stack = [wait.as_str(), state, name.as_str()];
                    let known: Vec<&str> = stack.into_iter().filter(|f| !f.is_empty()).collect();
                    builder.sample(&known, &[1]);
                }
            }
            SnapshotProfile::ThreadCreate => {
                builder.types(&[("threadcreate", "count")]);
                for thread in platform::threads() {
                    builder.sample(&[thread.name.as_str()], &[1]);
                }
            }
            SnapshotProfile::Block | SnapshotProfile::Mutex => {
                builder.types(&[("contentions", "count"), ("delay", "nanoseconds")]);
            }
        }
        builder.finish(SystemTime::now(), Duration::ZERO)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use jetstream_util::varint::take_uvarint;

    /// The numbers and the strings or messages in one field of a protocol buffer.
    fn fields(mut message: &[u8], field: u64) -> (Vec<u64>, Vec<&[u8]>) {
        let mut found = (Vec::new(), Vec::new());
        while !message.is_empty() {
            let [key, number] = [(); 2].map(|()| take_uvarint(&mut message).expect("a number"));
            if key & 7 == 2 {
                let bytes = message.split_off(..number as usize).expect("the whole field");
                if key >> 3 == field {
                    found.1.push(bytes);
                }
            } else if key == field << 3 {
                found.0.push(number);
            }
        }
        found
    }

    #[test]
    fn every_profile_refers_only_to_entries_that_it_contains() {
        for named in SnapshotProfile::ALL {
            assert_eq!(SnapshotProfile::parse(named.name()), Some(named));
            let profile = named.profile();
            let texts = fields(&profile, 6).1;
            assert_eq!(texts[0], b"");
            assert_eq!(texts[fields(&profile, 13).0[0] as usize], named.description().as_bytes());
            let with_id = |field, id: u64| {
                fields(&profile, field).1.into_iter().find(|found| fields(found, 1).0 == [id])
            };
            for sample in fields(&profile, 2).1 {
                assert_eq!(fields(sample, 2).0.len(), fields(&profile, 1).1.len(), "{named:?}");
                for id in fields(sample, 1).0 {
                    let line = fields(with_id(4, id).expect("a location"), 4).1[0];
                    assert!(with_id(5, fields(line, 1).0[0]).is_some(), "a function");
                }
            }
            assert!(!named.text().is_empty());
            assert_eq!(named.make(0).expect("a profile")[..2], [0x1f, 0x8b], "compressed");
        }
        assert_eq!(SnapshotProfile::parse("cpu"), None);
    }

    #[test]
    fn the_threadcreate_profile_has_samples() {
        // Other tests' threads come and go meanwhile.
        let profile = SnapshotProfile::ThreadCreate.profile();
        assert_eq!(fields(&profile, 2).1.is_empty(), platform::is_portable());
    }
}
