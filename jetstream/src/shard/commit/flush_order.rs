//! Keeps the files of a replica's unreplicated consumers from getting ahead of the replica's own
//! files.
//!
//! A replica delivers messages that are only in its log and its write buffer. If a Go server starts
//! on the directory after this process was killed, it opens an unreplicated consumer before it
//! replays the log, and rewinds the consumer to the last message in the block files. The replica
//! therefore flushes its buffer before a consumer's state is written, which costs no sync. After a
//! power loss, `--recover` lists the consumers that are ahead.
//!
//! Invariant: the buffer is written before a consumer's state is written, unless the write of the
//! buffer fails.

use jetstream_stream::Stream;

/// Decides when a replica's write buffer is flushed early.
#[derive(Default, Debug)]
pub(crate) struct FlushOrder {
    /// A consumer has had its state in files since the stream was opened.
    is_needed: bool,
}

impl FlushOrder {
    /// Call this before a consumer's state reaches its files.
    pub(crate) fn before_state(&mut self, stream: &mut Stream) {
        self.is_needed = true;
        flush(stream);
    }

    /// Call this before a job gets the store. Consumer states are written during the job, and
    /// cannot wait for the store.
    pub(crate) fn before_lease(&self, stream: &mut Stream) {
        if self.is_needed {
            flush(stream);
        }
    }
}

fn flush(stream: &mut Stream) {
    // An unreplicated stream needs no flush, because it delivers only messages that it has already
    // written.
    if stream.is_replicated()
        && let Some(store) = stream.store().free()
    {
        // Ignore any error here. The store reports it with its next message or sync.
        store.try_flush();
    }
}
