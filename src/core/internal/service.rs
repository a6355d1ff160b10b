//! The thread of a server component: inbox, publisher, deadlines and an orderly shutdown.

use super::batch::Batch;
use super::inbox::{Inbox, Wake};
use super::publisher::Publisher;
use crate::server::ServerCore;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Instant;

/// The resources of a server component on its thread.
///
/// A component's loop: call [`Context::wait`] with the next deadline; take each batch, handle its
/// messages and settle it; check for commands and changed interest; repeat until [`Wake::Closed`].
pub struct Context {
    inbox: Arc<Inbox>,
    /// For sending messages.
    pub publisher: Publisher,
    batches: VecDeque<Box<Batch>>,
}

impl Context {
    /// The context of the calling thread, which owns `inbox`.
    pub fn new(server: Arc<ServerCore>, inbox: Arc<Inbox>) -> Context {
        Context { inbox, publisher: Publisher::new(server), batches: VecDeque::new() }
    }

    /// The inbox.
    pub fn inbox(&self) -> &Arc<Inbox> {
        &self.inbox
    }

    /// The server.
    pub fn server(&self) -> &Arc<ServerCore> {
        self.publisher.server()
    }

    /// Hands over the published messages, and then waits for incoming messages until the deadline.
    pub fn wait(&mut self, deadline: Option<Instant>) -> Wake {
        self.publisher.hand_over();
        if !self.batches.is_empty() {
            return Wake::Messages;
        }
        self.inbox.receive(&mut self.batches, deadline)
    }

    /// Takes the next batch of messages. The caller must return it with `settle`.
    pub fn next_batch(&mut self) -> Option<Box<Batch>> {
        self.batches.pop_front()
    }

    /// Returns a processed batch to the inbox.
    pub fn settle(&mut self, batch: Box<Batch>) {
        self.inbox.settle(batch);
    }
}

/// A queue of commands from other threads to a server component. The queue needs no explicit limit,
/// because the senders are few and wait for their results.
pub struct CommandQueue<T> {
    commands: Mutex<Vec<T>>,
    inbox: Arc<Inbox>,
}

impl<T> CommandQueue<T> {
    /// Creates a queue of commands for the owner of `inbox`.
    pub fn new(inbox: Arc<Inbox>) -> CommandQueue<T> {
        CommandQueue { commands: Mutex::new(Vec::new()), inbox }
    }

    /// Queues a command and wakes the thread.
    ///
    /// # Errors
    /// Returns the command if the inbox is closed.
    pub fn send(&self, command: T) -> Result<(), T> {
        if self.inbox.is_closed() {
            return Err(command);
        }
        self.commands.lock().push(command);
        self.inbox.wake();
        Ok(())
    }

    /// The inbox of the thread that takes these commands.
    pub fn inbox(&self) -> &Arc<Inbox> {
        &self.inbox
    }

    /// Returns whether no command is queued.
    pub fn is_empty(&self) -> bool {
        self.commands.lock().is_empty()
    }

    /// Takes all queued commands.
    pub fn take(&self) -> Vec<T> {
        std::mem::take(&mut *self.commands.lock())
    }
}

/// Starts the thread of a server component. At shutdown, the server closes its inbox and joins it.
///
/// # Errors
/// The system cannot create a thread.
pub fn spawn(
    server: &Arc<ServerCore>,
    name: &str,
    inbox: Arc<Inbox>,
    run: impl FnOnce(Context) + Send + 'static,
) -> io::Result<()> {
    let context_server = server.clone();
    let own = inbox.clone();
    spawn_owner(server, name, inbox, move || run(Context::new(context_server, own)))
}

/// Starts one of several threads that own an inbox together; see [`Inbox::wait_for_turn`]. The
/// server joins the thread at shutdown.
///
/// # Errors
/// The system cannot create a thread.
pub fn spawn_owner(
    server: &Arc<ServerCore>,
    name: &str,
    inbox: Arc<Inbox>,
    run: impl FnOnce() + Send + 'static,
) -> io::Result<()> {
    server.lifetime.spawn(name, run)?;
    server.lifetime.add_inbox(inbox);
    Ok(())
}
