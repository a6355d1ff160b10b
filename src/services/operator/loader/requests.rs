//! Requests about the claims of accounts, on the system account.

use super::loading::OnLoaded;
use super::synchronisation::{PACK_SUBJECT, pack_subject_of};
use super::{AccountLoader, Resolver, unix_now};
use crate::operator::updates::{self, FAILED, SUBJECTS, UpdateOutcome};
use crate::reply_subject;
use jetstream_api::admission::{Cause, Receiver};
use nats_base::jwt::{AccountClaims, decode_account, decode_generic};
use nats_base::nkey::{self, KeyType};
use nats_core::delivery::Kind;
use nats_core::events::ServerInfo;
use nats_core::internal::SubscribeOptions;
use nats_core::internal::{OutgoingMessage, ReceivedMessage};
use parser::compat::json_read::Json;
use parser::compat::json_write;
use parser::compat::quote::quote;
use serde::Serialize;
use std::time::{Duration, Instant};

/// The maximum number of accounts whose claims are sent to another server in one turn.
const PACKED_IN_A_TURN: usize = 32;
/// The maximum number of pack requests that are served at a time.
const MAX_PACKING: usize = 64;

const UPDATE_OF_ACCOUNT: u64 = 1;
const UPDATE: u64 = 2;
const LOOKUP: u64 = 3;
const PACK: u64 = 4;
const PACK_REPLY: u64 = 5;
const LIST: u64 = 6;
const DELETE: u64 = 7;
/// Replies to look-ups of this server.
pub(super) const LOOKUP_REPLY: u64 = 8;
const REFRESH_REPLY: u64 = 9;

/// A pack request in progress, with the accounts still to send.
pub(super) struct PackRequest {
    reply: Vec<u8>,
    accounts: std::vec::IntoIter<String>,
}

/// How long a server waits before it confirms an update from another server's client.
///
/// Every server confirms an update, and many tools return at the first confirmation. A server
/// without connections of the account would always confirm first. The delay lets the requester's
/// own server apply the update first, because the requester will most likely use that server next.
const REMOTE_REPLY_DELAY: Duration = Duration::from_millis(100);

/// The destination for the result of an update.
pub(super) struct ReplyTo {
    /// The reply subject, or empty.
    subject: Vec<u8>,
    /// The request has come over a route or gateway.
    is_remote: bool,
}

impl ReplyTo {
    fn of(request: &ReceivedMessage<'_>) -> ReplyTo {
        let is_remote = matches!(request.kind, Kind::Router | Kind::Gateway);
        ReplyTo { subject: request.reply.to_vec(), is_remote }
    }
}

/// A response that waits for [`REMOTE_REPLY_DELAY`].
pub(super) struct DelayedReply {
    pub(super) due: Instant,
    subject: Vec<u8>,
    body: Vec<u8>,
}

impl AccountLoader {
    pub(super) fn subscribe(&mut self) {
        let Some(system) = self.system.clone() else { return };
        let log = &self.server.core().log;
        let mut wanted: Vec<(String, Option<&str>, u64)> =
            SUBJECTS.map(|subject| (subject.to_owned(), None, UPDATE_OF_ACCOUNT)).into();

        let directory = match &self.resolver {
            Resolver::Memory(_) | Resolver::Url(_) => None,
            Resolver::Full(directory) => Some(("all", directory)),
            Resolver::Cache(directory) => Some(("some", directory)),
        };
        if let Some((what, directory)) = directory {
            let path = directory.path().display();
            log_notice!(log, "Managing {what} jwt in exclusive directory {path}");
            wanted.push(("$SYS.REQ.CLAIMS.UPDATE".to_owned(), None, UPDATE));
            wanted.push(("$SYS.REQ.CLAIMS.LIST".to_owned(), None, LIST));
            wanted.push(("$SYS.REQ.CLAIMS.DELETE".to_owned(), None, DELETE));
            self.sync_inbox = reply_subject(self.server.core());
        }
        if matches!(self.resolver, Resolver::Full(_)) {
            wanted.push(("$SYS.REQ.ACCOUNT.*.CLAIMS.LOOKUP".to_owned(), None, LOOKUP));
            wanted.push((PACK_SUBJECT.to_owned(), Some("responder"), PACK));
            let options = self.server.core().options();
            if !options.gateway.name.is_empty() {
                wanted.push((pack_subject_of(&options.gateway.name), Some("responder"), PACK));
            }
            wanted.push((self.sync_inbox.clone(), None, PACK_REPLY));
        } else if matches!(self.resolver, Resolver::Cache(_)) {
            wanted.push((self.sync_inbox.clone(), None, REFRESH_REPLY));
        }

        for (subject, queue, tag) in wanted {
            let is_inbox = matches!(tag, PACK_REPLY | REFRESH_REPLY);
            let options =
                SubscribeOptions::of(if is_inbox { Receiver::Inbox } else { Receiver::Service });
            match system.subscribe_as(subject.as_bytes(), queue.map(str::as_bytes), tag, options) {
                Ok(interest) => self.subscriptions.push(interest),
                Err(e) => log_error!(log, "error setting up update handling: {e}"),
            }
        }
    }

    pub(super) fn handle_request(&mut self, message: &ReceivedMessage<'_>) {
        match message.tag() {
            UPDATE_OF_ACCOUNT => self.update_of_account(message),
            UPDATE => self.update_request(message),
            LOOKUP => self.lookup_request(message),
            PACK => self.pack_request(message),
            PACK_REPLY => self.merge_response(message),
            LIST => self.list_request(message),
            DELETE => self.delete_request(message),
            LOOKUP_REPLY => self.lookup_response(message),
            REFRESH_REPLY => self.refresh_response(message),
            _ => {}
        }
    }

    /// Handles a claims update for the account that the subject names.
    fn update_of_account(&mut self, message: &ReceivedMessage<'_>) {
        let Some(account) = updates::named(message.subject) else { return };
        let outcome = match &self.resolver {
            Resolver::Memory(_) | Resolver::Url(_) => self.update_loaded(&account, message),
            Resolver::Full(_) | Resolver::Cache(_) => self.update_stored(Some(&account), message),
        };
        if let Some(outcome) = outcome {
            self.respond(&ReplyTo::of(message), outcome);
        }
    }

    fn update_request(&mut self, message: &ReceivedMessage<'_>) {
        if let Some(outcome) = self.update_stored(None, message) {
            self.respond(&ReplyTo::of(message), outcome);
        }
    }

    /// Handles a claims update without a directory. Returns `None` if the response is sent later,
    /// once the claims are in force.
    fn update_loaded(
        &mut self,
        account: &str,
        message: &ReceivedMessage<'_>,
    ) -> Option<UpdateOutcome> {
        let of = account.to_owned();
        let token = match updates::check(account, message.body) {
            Ok(token) => token,
            Err(outcome) => return Some(outcome),
        };
        let Some(known) = self.server.core().account(account).filter(|a| a.trust().is_some())
        else {
            return Some((of, "jwt update skipped", Ok(())));
        };
        let updated = OnLoaded::Answer(ReplyTo::of(message), (of.clone(), "jwt updated", Ok(())));
        match self.update(&known, &token, Some(updated)) {
            Ok(()) => None,
            Err(error) => Some((of, FAILED, Err(error))),
        }
    }

    /// Handles a claims update with a directory. Returns `None` if the response is sent later, once
    /// the claims are in force.
    fn update_stored(
        &mut self,
        account: Option<&str>,
        message: &ReceivedMessage<'_>,
    ) -> Option<UpdateOutcome> {
        let stored = self.store_update(account, message.body);
        let (of, updated) = match stored {
            Ok(stored) => stored,
            Err(outcome) => return Some(outcome),
        };
        let outcome = (of.clone(), updated, Ok(()));
        if !self.is_loaded(&of) {
            self.load_if_awaited(&of);
            return Some(outcome);
        }
        let replied = OnLoaded::Answer(ReplyTo::of(message), outcome.clone());
        self.apply_stored(&of, Some(replied)).err().map(|()| outcome)
    }

    /// Stores claims. Returns their account and the response text. If the claims must not be
    /// applied, returns the final outcome as `Err`.
    fn store_update(
        &mut self,
        account: Option<&str>,
        body: &[u8],
    ) -> Result<(String, &'static str), UpdateOutcome> {
        let cache = matches!(self.resolver, Resolver::Cache(_));
        let (failed, invalid, updated) = if cache {
            (
                "jwt update cache resulted in error",
                "jwt update cache validation failed",
                "jwt updated cache",
            )
        } else {
            ("jwt update resulted in error", "jwt validation failed", "jwt updated")
        };

        let token = String::from_utf8_lossy(body).into_owned();
        let claims = match decode_account(&token) {
            Ok(claims) => claims,
            Err(e) => {
                let of = if cache { account.unwrap_or("n/a") } else { "n/a" };
                return Err((of.to_owned(), failed, Err(e.to_string())));
            }
        };
        let of = account.unwrap_or(&claims.base.subject).to_owned();

        if self.operators.strict_identity.as_ref() == Some(&claims.base.issuer) {
            let error = "operator requires issuer to be a signing key";
            return Err((of, failed, Err(error.to_owned())));
        }
        // Reject an untrusted issuer before spending time on validation.
        if !self.operators.trusted.contains(&claims.base.issuer) {
            return Err((of, failed, Err("account validation failed".to_owned())));
        }

        let issues = validate_claims(&claims);
        if !cache && let Err(error) = &issues {
            return Err((claims.base.subject, invalid, Err(error.clone())));
        }
        if claims.base.subject != of {
            return Err((of, failed, Err("subject does not match jwt content".to_owned())));
        }
        if cache && !self.is_loaded(&of) {
            return Err((of, "jwt update cache skipped", Ok(())));
        }
        if let Err(error) = issues {
            return Err((of, invalid, Err(error)));
        }

        match self.resolver.update(&of, &token, unix_now()) {
            Err(error) => Err((of, failed, Err(error))),
            Ok(true) => Ok((of, updated)),
            Ok(false) => Err((of, updated, Ok(()))),
        }
    }

    /// Applies newly stored claims if their account is loaded or awaited. If the account is loaded,
    /// also runs `then`. An error is logged before it is returned.
    fn apply_stored(&mut self, account: &str, then: Option<OnLoaded>) -> Result<(), ()> {
        if !self.is_loaded(account) {
            self.load_if_awaited(account);
            return Ok(());
        }
        self.update_from_resolver(account, then).map_err(|error| {
            let account = quote(account);
            log_error!(
                self.server.core().log,
                "DirResolver - Update for account {account} resulted in error {error}"
            );
        })
    }

    pub(super) fn respond(&mut self, reply: &ReplyTo, outcome: UpdateOutcome<&str>) {
        updates::log(&self.server.core().log, &outcome);
        if reply.subject.is_empty() {
            return;
        }

        // Each connection applies changed imports, limits and revocations on its own reactor. Wait
        // for the connections, so that the update is in force when it is confirmed.
        self.server.connections().await_notices();
        let body = updates::encode(self.server_part(), &outcome);
        if reply.is_remote {
            let due = Instant::now() + REMOTE_REPLY_DELAY;
            self.delayed.push_back(DelayedReply { due, subject: reply.subject.clone(), body });
        } else {
            self.answer(&reply.subject, &body);
        }
    }

    pub(super) fn send_delayed(&mut self, now: Instant) {
        while self.delayed.front().is_some_and(|reply| reply.due <= now)
            && let Some(reply) = self.delayed.pop_front()
        {
            self.answer(&reply.subject, &reply.body);
        }
    }

    fn server_part(&mut self) -> ServerInfo {
        self.sequence += 1;
        ServerInfo::stamp(self.server.core(), self.sequence)
    }

    pub(super) fn request(&mut self, subject: &[u8], reply: &[u8], body: &[u8]) {
        self.send(Cause::Request, subject, reply, body);
    }

    fn answer(&mut self, reply: &[u8], body: &[u8]) {
        self.send(Cause::Answer, reply, b"", body);
    }

    fn send(&mut self, cause: Cause, subject: &[u8], reply: &[u8], body: &[u8]) {
        let Some(system) = &self.system else { return };
        let message = OutgoingMessage { subject, reply, body, ..OutgoingMessage::default() };
        self.context.publisher.publish(system, cause, &message);
    }

    fn lookup_request(&mut self, message: &ReceivedMessage<'_>) {
        let subject = String::from_utf8_lossy(message.subject);
        let account = subject.split('.').nth(3);
        let account = account.filter(|account| nkey::is_public(KeyType::Account, account));
        if message.reply.is_empty() {
            return;
        }
        let Some(account) = account else { return };
        let found = self.resolver.directory().and_then(|d| d.load(account, unix_now()));
        if found.is_none() {
            let account = quote(account);
            log_debug!(self.server.core().log, "DirResolver - Could not find account {account}");
        }
        self.answer(message.reply, found.unwrap_or_default().as_bytes());
    }

    fn pack_request(&mut self, message: &ReceivedMessage<'_>) {
        if message.reply.is_empty() {
            return;
        }
        let Some(directory) = self.resolver.directory() else { return };
        let has_the_same = message.body == directory.hash();
        let accounts = if has_the_same { Vec::new() } else { directory.accounts(unix_now()) };
        // Dropping a request beyond the limit is harmless, because the requesting server asks
        // again.
        if self.packing.len() < MAX_PACKING {
            let reply = message.reply.to_vec();
            self.packing.push_back(PackRequest { reply, accounts: accounts.into_iter() });
        }
    }

    /// Sends one batch of the claims that other servers have requested, so that logins are served
    /// between batches.
    pub(super) fn send_claims_batch(&mut self) {
        let Some(mut packing) = self.packing.pop_front() else { return };
        let Some(directory) = self.resolver.directory() else { return };
        let accounts: Vec<String> = packing.accounts.by_ref().take(PACKED_IN_A_TURN).collect();
        let lines: Vec<String> = accounts.iter().filter_map(|a| directory.line(a)).collect();
        for line in lines {
            self.answer(&packing.reply, line.as_bytes());
        }
        if packing.accounts.as_slice().is_empty() {
            // An empty message marks the end.
            return self.answer(&packing.reply, b"");
        }
        self.packing.push_back(packing);
    }

    /// Merges claims received from another server.
    fn merge_response(&mut self, message: &ReceivedMessage<'_>) {
        if message.body.is_empty() {
            return;
        }
        let lines = String::from_utf8_lossy(message.body).into_owned();
        for line in lines.split('\n').filter(|line| !line.is_empty()) {
            self.merge(line);
        }
        self.sync.record_reply(Instant::now());
    }

    /// Stores and applies a line `account|claims`, unless the stored claims are newer. A failure is
    /// logged.
    pub(super) fn merge(&mut self, line: &str) {
        let Some(directory) = self.resolver.directory() else { return };
        match directory.merge(line, unix_now()) {
            Ok(None) => {}
            Ok(Some(account)) => _ = self.apply_stored(&account, None),
            Err(error) => {
                let text = "DirResolver - Merging resulted in error";
                log_error!(self.server.core().log, "{text}: {error}");
            }
        }
    }

    fn list_request(&mut self, message: &ReceivedMessage<'_>) {
        #[derive(Serialize)]
        struct List {
            data: Vec<String>,
            server: ServerInfo,
        }
        if message.reply.is_empty() {
            return;
        }
        let Some(directory) = self.resolver.directory() else { return };
        let data = directory.accounts(unix_now());
        log_debug!(
            self.server.core().log,
            "list request responded with {} account ids",
            data.len()
        );
        let server = self.server_part();
        // Serialising a plain structure into memory cannot fail.
        let json = json_write::to_vec(&List { data, server }).unwrap_or_default();
        self.answer(message.reply, &json);
    }

    fn delete_request(&mut self, message: &ReceivedMessage<'_>) {
        let token = String::from_utf8_lossy(message.body).into_owned();
        let (by, accounts) = self.validate_deletion(&token);
        let accounts = match accounts {
            Ok(accounts) => accounts,
            Err(error) => {
                let text = format!("delete accounts request by {by} failed");
                return self.respond(&ReplyTo::of(message), (String::new(), &text, Err(error)));
            }
        };

        let Some(directory) = self.resolver.directory() else { return };
        let (deleted, errors) = directory.delete(&accounts);
        for account in &deleted {
            self.disable(account);
        }

        let deleted = deleted.len();
        if errors.is_empty() {
            let text = format!("deleted {deleted} accounts");
            return self.respond(&ReplyTo::of(message), (String::new(), &text, Ok(())));
        }
        let text = format!("deleted {deleted} accounts, failed for {}", errors.len());
        self.respond(&ReplyTo::of(message), (String::new(), &text, Err(errors.join("\n"))));
    }

    /// Validates a delete request. Returns its subject and the accounts to delete.
    fn validate_deletion(&mut self, token: &str) -> (String, Result<Vec<String>, String>) {
        let claims = match decode_generic(token) {
            Ok(claims) => claims,
            Err(e) => return (String::new(), Err(e.to_string())),
        };
        let by = claims.base.subject.clone();
        let refuse = |text: &str| Err(text.to_owned());

        if !self.resolver.directory().is_some_and(|d| d.allows_delete()) {
            return (by, refuse("delete must be enabled in server config"));
        }
        if claims.base.subject != claims.base.issuer {
            return (by, refuse("not self signed"));
        }
        if !self.operators.deleters.contains(&claims.base.issuer) {
            return (by, refuse("not trusted"));
        }

        let Some(list) = claims.member("accounts").and_then(Json::elements) else {
            return (by, refuse("malformed request"));
        };
        let system = self.server.core().system_account_name();
        let mut accounts = Vec::new();
        for entry in list {
            let account = entry.text().filter(|a| nkey::is_public(KeyType::Account, a));
            let Some(account) = account else { return (by, refuse("malformed request")) };
            if account == system {
                return (by, refuse("not allowed to delete system account"));
            }
            accounts.push(account);
        }
        (by, Ok(accounts))
    }
}

fn validate_claims(claims: &AccountClaims) -> Result<(), String> {
    let issues = claims.validate(unix_now());
    if issues.blocking(false) {
        return Err(format!("validation errors: [{}]", issues.errors().join(" ")));
    }
    Ok(())
}
