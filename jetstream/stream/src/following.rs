//! The messages that follow the result of a message get, for `Nats-Get-Following`
//! (docs/extensions.md).
//!
//! Invariant: repeating the request with higher sequences would return the same messages, so the
//! permissions that allow the request cover all of them.

use jetstream_api::stream::get_request::GetRequest;
use jetstream_api::types::StreamSequence;
use jetstream_store::Store;
use jetstream_store::filter::SubjectFilter;
use jetstream_store::message::StoredMessage;
use jetstream_store::read_budget::briefly;

/// The most messages that follow in one reply. The limit bounds the time that a shard spends to
/// encode the reply.
const MAX_MESSAGES: usize = 4096;
/// The most bytes of subjects, headers and payloads in a reply with more than one message.
const MAX_BYTES: usize = 512 << 10;
/// The most messages that one request examines. Publishes wait for the store meanwhile.
const MAX_EXAMINED: usize = 16_384;

/// The result of [`read_following`].
pub struct FollowingMessages {
    /// The matching messages, in the order of their sequences.
    pub messages: Vec<StoredMessage>,
    /// No matching message up to this sequence is left out.
    pub through: StreamSequence,
}

/// Reads up to `count` matching messages after `first`, and none after `up_to_seq`.
///
/// A read that fails or takes too long ends the batch. The client's next request starts at that
/// message, and either gets the error or is run as a job.
pub fn read_following(
    request: &GetRequest,
    store: &mut dyn Store,
    first: &StoredMessage,
    count: usize,
) -> FollowingMessages {
    let size = |it: &StoredMessage| it.subject().len() + it.header().len() + it.payload().len();
    let filter = SubjectFilter::new(&request.next_for);
    // A search with the filter could walk all subjects of the stream for each message.
    let everything = SubjectFilter::new(">");
    let mut last = store.fast_state().last_seq;
    if request.up_to_seq > 0 {
        last = last.min(request.up_to_seq.into());
    }

    let mut batch = FollowingMessages { messages: Vec::new(), through: first.sequence() };
    let mut bytes = size(first);
    briefly(store, |store| {
        for _ in 0..MAX_EXAMINED {
            if batch.through >= last || batch.messages.len() >= count.min(MAX_MESSAGES) {
                return;
            }
            let Ok(next) = store.load_next(&everything, batch.through.next()) else { return };
            if store.meter().is_exceeded() {
                return;
            }
            let Some(message) = next.found().filter(|it| it.sequence() <= last) else {
                batch.through = last;
                return;
            };

            let sequence = message.sequence();
            if filter.matches(message.subject()) {
                bytes += size(&message);
                if bytes > MAX_BYTES {
                    return;
                }
                batch.messages.push(message);
            }
            batch.through = sequence;
        }
    });
    batch
}
