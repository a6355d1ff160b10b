//! The thread that sends requests to authorization services and waits for their responses.
//!
//! The services' accounts take [turns](TenantQueues), because a tenant controls the number of
//! logins, and how long the permissions in its responses take to compile.

use super::XKEY_HEADER;
use super::request::build;
use super::response::{Arrival, Authority, Expectation, Refusal, no_account, place, validate};
use crate::reply_subject;
use jetstream_api::admission::Cause;
use jiff::Timestamp;
use nats_base::closed::ClosedState;
use nats_base::config::text::quote;
use nats_base::jwt::UserClaims;
use nats_core::account::Account;
use nats_core::auth::callout::{CalloutRequest, Callouts};
use nats_core::auth::callout::{CalloutTarget, Policy};
use nats_core::auth::callout::{Outcome, SUBJECT};
use nats_core::auth::jwt_user::FetchResult;
use nats_core::delivery::Kind;
use nats_core::internal::{
    self, Client, CommandQueue, Context, Inbox, Interest, OutgoingMessage, ReceivedMessage,
    TenantQueues, Wake,
};
use nats_core::peers::ClientShared;
use nats_core::server::Notice;
use nats_core::server::ServerCore;
use nkeys::{KeyPair, XKey};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The prefix of a sealed response. A nonce follows it.
const SEAL_VERSION: &[u8] = b"xkv1";
const SEAL_HEAD_BYTES: usize = SEAL_VERSION.len() + 24;
/// How long the thread works before it looks for new requests and responses.
const TURN: Duration = Duration::from_millis(2);
/// The maximum size of the responses queued for one account.
const MAX_QUEUED_BYTES: usize = 128 * 1024 * 1024;
/// How long a login may wait for its account's turn, unless the timeout for logins is longer.
const MAX_QUEUED_TIME: Duration = Duration::from_secs(10);

/// A command for the callout thread.
pub(crate) enum Command {
    /// Send a request about a connection.
    Ask(Box<CalloutRequest>),
    /// The result of fetching the target account, for the request with that reply subject.
    Fetched(Vec<u8>, FetchResult),
}

/// This thread's internal client and reply subscription in one account.
struct CalloutClient {
    client: Arc<Client>,
    _interest: Interest,
}

/// A request that was sent.
struct PendingCallout {
    ask: Box<CalloutRequest>,
    account: Arc<Account>,
    user_key: String,
    deadline: Instant,
    /// A subscriber has received the request. Services may refuse a login by not answering.
    is_received: bool,
    /// The user's claims and target account, while that account is being fetched.
    placing: Option<(UserClaims, String)>,
}

impl PendingCallout {
    fn arrival(&self) -> Arrival {
        let CalloutTarget { kind, proxy_required, trusted_proxy, .. } = self.ask.callout_target;
        let address = self.ask.client.peer().ip().to_canonical();
        Arrival { kind, address, proxy_required, trusted_proxy }
    }
}

/// The next step of a login. A connection has at most one step queued.
enum Work {
    Ask(Box<CalloutRequest>),
    /// Resumes the request with that reply subject. The request does not time out while it is
    /// queued.
    Resume(Vec<u8>, Box<PendingCallout>, Input),
}

/// The input that a request was waiting for.
enum Input {
    Response(Vec<u8>),
    Fetched(FetchResult),
}

impl Work {
    fn client(&self) -> &Arc<ClientShared> {
        match self {
            Work::Ask(ask) => &ask.client,
            Work::Resume(_, pending, _) => &pending.ask.client,
        }
    }
}

struct Thread {
    context: Context,
    commands: Arc<CommandQueue<Command>>,
    /// The internal clients, by account id.
    clients: HashMap<u32, CalloutClient>,
    /// The pending requests, by reply subject.
    pending: HashMap<Vec<u8>, PendingCallout>,
    /// A lower bound on the deadlines of the pending requests.
    next_expiry: Option<Instant>,
    /// Queued work by service account, with the time when each item was queued.
    queues: TenantQueues<(Instant, Work)>,
}

/// Starts the thread.
///
/// # Errors
/// The system cannot create a thread.
fn start(server: &Arc<ServerCore>) -> io::Result<Arc<CommandQueue<Command>>> {
    let inbox = Inbox::new();
    let commands = Arc::new(CommandQueue::new(inbox.clone()));
    let own = commands.clone();
    internal::spawn(server, "callout", inbox, move |context| {
        let thread = Thread {
            context,
            commands: own,
            clients: HashMap::new(),
            pending: HashMap::new(),
            next_expiry: None,
            queues: TenantQueues::new(MAX_QUEUED_BYTES),
        };
        thread.run();
    })?;
    Ok(commands)
}

/// The handle to the callout thread. The thread is started by the first login that needs a callout.
#[derive(Default)]
pub(crate) struct CalloutThread(Mutex<Option<Arc<CommandQueue<Command>>>>);

impl Callouts for CalloutThread {
    fn ask(&self, ask: CalloutRequest) -> bool {
        let server = &ask.client.server;
        let commands = match &mut *self.0.lock() {
            Some(commands) => commands.clone(),
            none => match start(server) {
                Ok(commands) => none.insert(commands).clone(),
                Err(e) => {
                    log_error!(server.log, "No thread for authorization callouts: {e}");
                    return false;
                }
            },
        };
        commands.send(Command::Ask(Box::new(ask))).is_ok()
    }
}

impl Thread {
    fn run(mut self) {
        loop {
            let now = Instant::now();
            let turn = self.queues.due_in(now).map(|wait| now + wait);
            let deadline = turn.into_iter().chain(self.next_expiry).min();
            let wake = self.context.wait(deadline);
            while let Some(batch) = self.context.next_batch() {
                for message in batch.iter() {
                    self.queue_response(&message);
                }
                self.context.settle(batch);
            }

            for command in self.commands.take() {
                match command {
                    Command::Ask(ask) => self.queue_request(ask),
                    Command::Fetched(reply, fetched) => {
                        self.queue_input(&reply, Input::Fetched(fetched), 0)
                    }
                }
            }

            // Expire requests before doing the work, so that a response that arrives during the
            // work does not count as late.
            self.expire();
            self.serve_accounts();
            if wake == Wake::Closed {
                return;
            }
        }
    }

    fn server(&self) -> Arc<ServerCore> {
        self.context.server().clone()
    }

    // ---- turns ----

    fn queue_request(&mut self, ask: Box<CalloutRequest>) {
        let now = Instant::now();
        match ask.callout_target.policy.account(self.context.server()) {
            Some(account) => self.queues.push_uncounted(account.id, (now, Work::Ask(ask)), now),
            // The service's account is gone, so `ask` rejects the login immediately.
            None => self.ask(ask),
        }
    }

    fn queue_input(&mut self, reply: &[u8], input: Input, bytes: usize) {
        let Some((reply, pending)) = self.pending.remove_entry(reply) else { return };
        let account = pending.account.id;
        let work = Work::Resume(reply, Box::new(pending), input);
        let client = work.client().clone();
        let now = Instant::now();
        if !self.queues.push(account, (now, work), bytes, now) {
            refuse_for_overload(&client);
        }
    }

    /// Processes queued work for one [`TURN`].
    fn serve_accounts(&mut self) {
        let timeout = Duration::from_millis(self.context.server().settings().auth_timeout_ms);
        let mut began = Instant::now();
        let until = began + TURN;
        while began < until
            && let Some((account, (queued, work))) = self.queues.pop(began)
        {
            if began.saturating_duration_since(queued) > timeout.max(MAX_QUEUED_TIME) {
                refuse_for_overload(work.client());
            } else {
                self.serve(work);
            }

            let ended = Instant::now();
            self.queues.charge(account, ended - began, 0, ended);
            began = ended;
        }
    }

    fn serve(&mut self, work: Work) {
        match work {
            Work::Ask(ask) => self.ask(ask),
            Work::Resume(reply, pending, input) => {
                // Hand over the staged requests first. Handling a response may take long, and the
                // requests of other accounts must not wait for it.
                self.context.publisher.hand_over();
                let deadline = pending.deadline;
                self.pending.insert(reply.clone(), *pending);
                match input {
                    Input::Response(body) => self.handle_response(&reply, &body),
                    Input::Fetched(fetched) => self.finish_fetch(&reply, fetched),
                }
                if self.pending.contains_key(&reply) {
                    self.expire_at(deadline);
                }
            }
        }
    }

    // ---- requests ----

    fn ask(&mut self, ask: Box<CalloutRequest>) {
        if ask.client.egress.is_closed() {
            return;
        }
        if let Err((ask, text)) = self.send(ask) {
            log_warn!(self.server().log, "{text}");
            notify(&ask.client, Outcome::Refused(ClosedState::AuthenticationTimeout));
        }
    }

    fn send(&mut self, ask: Box<CalloutRequest>) -> Result<(), (Box<CalloutRequest>, String)> {
        let server = self.server();
        let (account, issuer) = match &ask.callout_target.policy {
            Policy::Configured(callout) => {
                let Some(account) = server.account(&callout.account) else {
                    let name = quote(&callout.account);
                    let text = format!(
                        "No valid account {name} for auth callout request: account missing"
                    );
                    return Err((ask, text));
                };
                (account, callout.issuer.clone())
            }
            Policy::Account(account, _) => (account.clone(), account.name.clone()),
        };

        let user_key = KeyPair::new_user().public_key();
        let timeout = Duration::from_millis(server.settings().auth_timeout_ms);
        let now = Timestamp::now().as_second();
        let expires = now.saturating_add(i64::try_from(timeout.as_secs()).unwrap_or(0));
        let xkey = ask.callout_target.policy.xkey().to_owned();
        let sealed = !xkey.is_empty();
        let request =
            build(&server, &ask.client, &ask.presented, &issuer, &user_key, expires, sealed);
        let failed = |what: &str, e: String| {
            format!("Error {what} auth request claim on account {}: {e}", quote(&account.name))
        };
        let mut body = match request.encode(server.identity.key_pair(), now) {
            Ok(token) => token.into_bytes(),
            Err(e) => return Err((ask, failed("encoding", e.to_string()))),
        };

        let mut header = Vec::new();
        if sealed {
            let sealed = XKey::from_public_key(&xkey)
                .and_then(|recipient| server.identity.xkey().seal(&body, &recipient));
            match sealed {
                Ok(sealed) => body = sealed,
                Err(e) => return Err((ask, failed("encrypting", e.to_string()))),
            }
            let own = server.identity.xkey_public();
            header = format!("NATS/1.0\r\n{XKEY_HEADER}: {own}\r\n\r\n").into_bytes();
        }

        let Some(client) = self.client_in(&account) else {
            return Err((ask, "Error setting up reply subscription for auth request".to_owned()));
        };
        let reply = reply_subject(&server);
        let message = OutgoingMessage {
            subject: SUBJECT.as_bytes(),
            reply: reply.as_bytes(),
            header: &header,
            body: &body,
        };
        // If no service is listening, the request times out.
        let is_received = self.context.publisher.publish(&client, Cause::Request, &message);

        let deadline = Instant::now() + timeout;
        let pending =
            PendingCallout { ask, account, user_key, deadline, is_received, placing: None };
        self.pending.insert(reply.into_bytes(), pending);
        self.expire_at(deadline);
        Ok(())
    }

    /// Returns the internal client in `account`. The first call subscribes it to the responses.
    fn client_in(&mut self, account: &Arc<Account>) -> Option<Arc<Client>> {
        if let Some(known) = self.clients.get(&account.id) {
            return Some(known.client.clone());
        }
        let server = self.server();
        let client = Client::new(&server, Kind::Account, account, self.context.inbox());
        let hash = jetstream_util::base62::short_hash(&server.info().server_name);
        let subject = format!("$SYS._INBOX.{hash}.*");
        let interest = client.subscribe(subject.as_bytes(), None, 0).ok()?;
        let subscribed = CalloutClient { client: client.clone(), _interest: interest };
        self.clients.insert(account.id, subscribed);
        Some(client)
    }

    // ---- responses ----

    fn queue_response(&mut self, message: &ReceivedMessage<'_>) {
        let Some(pending) = self.pending.get(message.subject) else { return };
        if pending.placing.is_some() {
            // Ignore a second response to the same request.
            return;
        }
        let is_same_account =
            message.account().is_some_and(|account| account.id == pending.account.id);
        if is_same_account {
            self.context.server().stats.failures.count_answered_callout(&pending.account.name);
            let response = Input::Response(message.body.to_vec());
            self.queue_input(message.subject, response, message.body.len());
        }
    }

    fn handle_response(&mut self, reply: &[u8], body: &[u8]) {
        let Some(pending) = self.pending.get(reply) else { return };
        match self.validate(pending, body) {
            Err(refusal) => self.refuse(reply, &refusal),
            Ok((claims, placement)) => self.place(reply, claims, placement),
        }
    }

    fn validate(
        &self,
        pending: &PendingCallout,
        body: &[u8],
    ) -> Result<(UserClaims, String), Refusal> {
        let server = self.context.server();
        let policy = &pending.ask.callout_target.policy;
        let trust = pending.account.trust().unwrap_or_default();
        let authority = match policy {
            Policy::Configured(callout) => Authority::Issuer(&callout.issuer),
            Policy::Account(..) => {
                // Use the account's current claims.
                let external = trust.external.as_ref();
                let allowed = external.map_or(&[][..], |external| &external.allowed_accounts);
                Authority::Account(&trust, allowed)
            }
        };

        let info = server.info();
        let expected = Expectation {
            account: &pending.account.name,
            user_key: &pending.user_key,
            server_id: &info.server_id,
            authority,
            arrival: pending.arrival(),
            now: Timestamp::now(),
        };

        let open = |sealed: &[u8]| {
            let sender = XKey::from_public_key(policy.xkey()).map_err(|e| e.to_string())?;
            let opened = server.identity.xkey().open(sealed, &sender);
            opened.map_err(|_| {
                let text = if sealed.len() <= SEAL_HEAD_BYTES {
                    "nkeys: encrypted input is not valid"
                } else if !sealed.starts_with(SEAL_VERSION) {
                    "nkeys: encrypted input wrong version"
                } else {
                    "nkeys: could not decrypt input"
                };
                text.to_owned()
            })
        };
        let open: Option<super::response::Decryptor<'_>> =
            if policy.xkey().is_empty() { None } else { Some(&open) };
        validate(body, open, &expected).map(|validated| (validated.claims, validated.placement))
    }

    /// Puts the user into the account, which may have to be fetched first.
    fn place(&mut self, reply: &[u8], mut claims: UserClaims, placement: String) {
        let server = self.server();
        let with_claims = self.pending.get(reply).is_some_and(|pending| {
            matches!(pending.ask.callout_target.policy, Policy::Account(..))
        });
        let account = server.account(&placement);
        let is_loaded = account.as_ref().is_some_and(|account| {
            !with_claims || (account.trust().is_some() && !account.is_expired())
        });
        if !is_loaded && with_claims {
            let commands = self.commands.clone();
            let key = reply.to_vec();
            let done = move |fetched| {
                // This fails only if the thread has stopped, and then no connection is waiting.
                let _ = commands.send(Command::Fetched(key, fetched));
            };
            if server.fetch_account_then(placement.clone(), Box::new(done)) {
                if let Some(pending) = self.pending.get_mut(reply) {
                    pending.placing = Some((claims, placement));
                }
                return;
            }
        }

        let Some(pending) = self.pending.remove(reply) else { return };
        if pending.ask.client.egress.is_closed() {
            return;
        }
        // The service cannot extend the life of the JWT that the client has presented.
        if let Some(presented) = pending.ask.callout_target.expires
            && (claims.base.expires == 0 || presented < claims.base.expires)
        {
            claims.base.expires = presented;
        }
        let placed = match account {
            Some(account) if is_loaded => {
                let requested = &pending.account.name;
                place(claims, account, &pending.arrival(), requested, Timestamp::now())
            }
            _ => Err(no_account(&placement, &pending.account.name, "account missing")),
        };
        match placed {
            Ok(mut user) => {
                let mut name = String::new();
                if let Some(token) = &mut user.token {
                    // Monitoring and events show the name and tags of the JWT that the client
                    // presented, not those of the JWT that the service issued.
                    let came_with = &pending.ask.presented;
                    token.tags.clone_from(&came_with.tags);
                    name = std::mem::replace(&mut token.name, came_with.name_tag.clone());
                }
                notify(&pending.ask.client, Outcome::Granted(Arc::new(user), name));
            }
            Err(refusal) => self.report_refusal(&pending, &refusal),
        }
    }

    fn finish_fetch(&mut self, reply: &[u8], fetched: FetchResult) {
        let placing = self.pending.get_mut(reply).and_then(|pending| pending.placing.take());
        let Some((claims, placement)) = placing else { return };
        match fetched {
            Ok(()) => self.place(reply, claims, placement),
            Err(error) => {
                let Some(pending) = self.pending.remove(reply) else { return };
                let refusal = no_account(&placement, &pending.account.name, &error.to_string());
                self.report_refusal(&pending, &refusal);
            }
        }
    }

    fn refuse(&mut self, reply: &[u8], refusal: &Refusal) {
        if let Some(pending) = self.pending.remove(reply) {
            self.report_refusal(&pending, refusal);
        }
    }

    fn report_refusal(&mut self, pending: &PendingCallout, refusal: &Refusal) {
        let server = self.server();
        if server.log.charge(&pending.account.trace_label(), &refusal.text) {
            log_warn!(server.log, "{}", refusal.text);
        }
        if let Some(system) = server.events() {
            let PendingCallout { ask, account, .. } = pending;
            system.refused_in_account(&ask.client, account, &refusal.text);
        }
        notify(&pending.ask.client, Outcome::Refused(refusal.state));
    }

    fn expire_at(&mut self, deadline: Instant) {
        self.next_expiry = Some(self.next_expiry.map_or(deadline, |next| next.min(deadline)));
    }

    fn expire(&mut self) {
        let now = Instant::now();
        if self.next_expiry.is_none_or(|next| next > now) {
            return;
        }

        let server = self.context.server();
        for (_, pending) in self.pending.extract_if(|_, pending| pending.deadline <= now) {
            if !pending.is_received {
                server.stats.failures.count_unanswered_callout(&pending.account.name);
            }
            log_debug!(
                server.log,
                "Authorization callout response not received in time on account {}",
                quote(&pending.account.name)
            );
            if let Some(system) = server.events() {
                system.refused_in_account(&pending.ask.client, &pending.account, "");
            }
            // A service may refuse a login by not answering, so only an absent service is an outage.
            let reason = if pending.is_received {
                ClosedState::AuthenticationViolation
            } else {
                ClosedState::AuthenticationTimeout
            };
            notify(&pending.ask.client, Outcome::Refused(reason));
        }
        self.next_expiry = self.pending.values().map(|pending| pending.deadline).min();
    }
}

fn refuse_for_overload(client: &Arc<ClientShared>) {
    let text = "Login refused: too many authorization callouts are waiting";
    client.limited_warn(text, format_args!("{text}"));
    notify(client, Outcome::Refused(ClosedState::AuthenticationTimeout));
}

fn notify(client: &Arc<ClientShared>, outcome: Outcome) {
    client.notify(Notice::CalloutReplied(Box::new(outcome)));
}
