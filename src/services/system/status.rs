//! `STATUSZ`: the document of the status page. The thread `system` takes part in gathering the
//! document, so it cannot wait for the result itself. Another thread waits instead.
//!
//! Invariant: at most [`MAX_UNANSWERED`] requests and replies are queued.

use super::{Command, System};
use crate::monitor::statusz;
use crate::server::ServerServices;
use nats_base::http::query::Query;
use nats_base::process::errno::error_text;
use nats_base::thread_pool::{Order, ThreadPool};
use std::sync::Arc;

/// The maximum number of unanswered `STATUSZ` requests. Each open console has one such request.
const MAX_UNANSWERED: usize = 64;

pub(super) struct StatusRequest {
    pub reply: Vec<u8>,
    pub header: Vec<u8>,
    pub query: String,
}

/// A request with the result of [`statusz::document`].
pub(crate) struct StatusReply {
    pub(super) request: StatusRequest,
    pub(super) document: Result<Option<Vec<u8>>, String>,
}

/// The requests that wait for their documents.
pub(super) struct StatusRequests {
    thread: ThreadPool<StatusRequest>,
    unanswered: usize,
}

impl StatusRequests {
    pub(super) fn new(server: Arc<ServerServices>, system: Arc<System>) -> StatusRequests {
        let work = move |request: StatusRequest| {
            let document = statusz::document(&server, &Query::parse(&request.query));
            system.enqueue(Command::Status(Box::new(StatusReply { request, document })));
        };
        let thread = ThreadPool::new("system-status", 1, Order::OldestFirst, work);
        StatusRequests { thread, unanswered: 0 }
    }

    /// Queues a request, for which a [`Command::Status`] follows.
    ///
    /// # Errors
    /// Returns the reason why the request is rejected.
    pub(super) fn submit(&mut self, request: StatusRequest) -> Result<(), String> {
        if self.unanswered >= MAX_UNANSWERED {
            return Err("too many requests".to_owned());
        }
        self.thread.submit(request).map_err(|error| error_text(&error))?;
        self.unanswered += 1;
        Ok(())
    }

    /// Records that a reply was sent.
    pub(super) fn answered(&mut self) {
        self.unanswered -= 1;
    }
}
