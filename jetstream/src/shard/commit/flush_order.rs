//! Keeps the files of a replica's unreplicated consumers from getting ahead of its own.
//!
//! A replica delivers messages that only its log and its write buffer have. After a kill, a Go
//! server opens such a consumer before it replays the log, and rewinds it to the end of the blocks.
//! The flush costs no sync; after a power loss, `--recover` names the consumers that are ahead.
//!
//! Invariant: unless the disk refuses it, the buffer is written before a consumer's state is.

use jetstream_stream::Stream;

/// When a replica's buffer is written early.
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

    /// Call this before a job gets the store. States are written meanwhile, and cannot wait for it.
    pub(crate) fn before_lease(&self, stream: &mut Stream) {
        if self.is_needed {
            flush(stream);
        }
    }
}

fn flush(stream: &mut Stream) {
    // An unreplicated stream delivers only what it has written.
    if stream.is_replicated()
        && let Some(store) = stream.store().free()
    {
        // The store reports an error with its next message or sync.
        store.try_flush();
    }
}
