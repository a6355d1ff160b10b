//! The entries in the RAFT logs of streams and consumers.

pub mod consumer;
pub(crate) mod message;
pub mod stream;

#[cfg(test)]
mod tests;

use bytes::Bytes;

/// Cuts a buffer into the entries that end at `ends`.
fn split(buffer: Vec<u8>, ends: &[usize]) -> Vec<Bytes> {
    let buffer = Bytes::from(buffer);
    let mut start = 0;
    let entries = ends.iter().map(|&end| {
        let entry = buffer.slice(start..end);
        start = end;
        entry
    });
    entries.collect()
}
