//! What a shard does for a stream with blocks in remote storage: it holds the requests that wait
//! for a download, and checks that a recall fits.

use super::slow_read::{MAX_RETRIED, MAX_UNFINISHED, arm_retry};
use crate::shard::accounts::usage::{self, Claim};
use crate::shard::api::request::{HandlerResult, PendingRequest, Request};
use crate::shard::{ShardContext, StreamEntry};
use jetstream_api::config::StorageType;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_store::error::{RemoteError, StoreError};
use jetstream_util::time::Instant;
use std::time::Duration;

/// The rest of a request's handler.
type Handler =
    Box<dyn FnOnce(&mut StreamEntry, &Request<'_>, &mut ShardContext<'_>) -> HandlerResult + Send>;

/// A request that is served again when its download may have ended.
pub(crate) struct HeldRequest(PendingRequest, Handler);

/// Keeps other recalls from counting on the same room, until the store charges its remote messages.
pub(crate) struct RecallRoom {
    _claim: Claim,
    /// When the room is given up, because another replica may refuse the recall.
    until: Instant,
}

/// How long a checked recall has to begin.
const RECALL_WAIT: Duration = Duration::from_secs(5);
/// A larger request is not held, because thousands may be.
const MAX_HELD_BYTES: usize = 8 << 10;

/// Serves a request again in a moment, with `again`. The stream's other input does not wait. A
/// slow download ends the waiting with an error of its own.
pub(crate) fn await_download(
    entry: &mut StreamEntry,
    request: &Request<'_>,
    cx: &mut ShardContext<'_>,
    again: impl FnOnce(&mut StreamEntry, &Request<'_>, &mut ShardContext<'_>) -> HandlerResult
    + Send
    + 'static,
) -> HandlerResult {
    let pending = PendingRequest::new(request);
    if entry.gets.requests.len() >= MAX_UNFINISHED || pending.bytes() > MAX_HELD_BYTES {
        return Err(ErrorKind::StreamGeneral.with(StoreError::Remote(RemoteError::Fetching)));
    }
    entry.gets.requests.push_back(HeldRequest(pending, Box::new(again)));
    arm_retry(entry.id, cx);
    Ok(None)
}

/// Serves the requests that have waited longest for their downloads.
pub(super) fn retry_requests(entry: &mut StreamEntry, cx: &mut ShardContext<'_>) {
    for _ in 0..entry.gets.requests.len().min(MAX_RETRIED) {
        let Some(HeldRequest(pending, again)) = entry.gets.requests.pop_front() else { break };
        pending.resume(Some(entry), cx, again);
    }
    entry.gets.recall_room.take_if(|room| room.until <= cx.now.steady);
    if entry.gets.requests.is_empty() && entry.gets.recall_room.is_none() {
        entry.gets.requests.shrink_to_fit();
    } else {
        arm_retry(entry.id, cx);
    }
}

impl StreamEntry {
    /// Checks that this replica's remote blocks fit the disk, and the limits of the server and the
    /// account. If so, keeps that room for the update that begins the recall.
    ///
    /// # Errors
    /// `10047`, if they do not.
    pub fn check_recall(&mut self, cx: &mut ShardContext<'_>) -> Result<(), ApiError> {
        self.gets.recall_room = None;
        let bytes = self.stream.remote().map_or(0, |remote| remote.bytes);
        if bytes == 0 || jetstream_api::remote::age(self.stream.config()).is_none() {
            return Ok(());
        }
        let free = cx.files.disk().free_bytes(&cx.settings.store_dir);
        if free.is_some_and(|free| {
            free < bytes.saturating_add(jetstream_store::file::ROOM_AFTER_RECALL)
        }) {
            return Err(usage::exceeded(StorageType::File));
        }

        // Limits count messages, which take more than their objects if those are compressed.
        let on_disk = u64::try_from(self.used_bytes).unwrap_or(0);
        let Some(account) = cx.accounts.get(&self.account) else { return Ok(()) };
        let mut claim = Claim::new(cx.catalog.usage.clone(), &account.usage, self.stream.config());
        claim.raise(self.stream.state().bytes.saturating_sub(on_disk))?;
        let until = cx.now.steady.saturating_add(RECALL_WAIT);
        self.gets.recall_room = Some(RecallRoom { _claim: claim, until });
        arm_retry(self.id, cx);
        Ok(())
    }
}
