//! Claims updates for the account that the subject names: the checks common to all resolvers, and
//! the response. [`super::loader`] applies them; a server without operators refuses them all.

use nats_base::jwt::decode_account;
use nats_base::logging::Logger;
use nats_core::events::ServerInfo;
use nats_core::server::ServerCore;
use parser::compat::json_write;
use serde::Serialize;

/// The reply to a request about claims.
#[derive(Serialize)]
struct ClaimsResponse<'a> {
    server: ServerInfo,
    #[serde(skip_serializing_if = "Option::is_none")]
    data: Option<UpdateStatus<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<UpdateFailure<'a>>,
}

#[derive(Serialize)]
struct UpdateStatus<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    account: &'a str,
    code: u16,
    #[serde(skip_serializing_if = "str::is_empty")]
    message: &'a str,
}

#[derive(Serialize)]
struct UpdateFailure<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    account: &'a str,
    code: u16,
    #[serde(skip_serializing_if = "str::is_empty")]
    description: &'a str,
}

/// The outcome of a request: the account that the request concerns, if any, the response text and
/// the result.
pub(crate) type UpdateOutcome<Text = &'static str> = (String, Text, Result<(), String>);

/// The subjects on which an account's claims are pushed.
pub(crate) const SUBJECTS: [&str; 2] =
    ["$SYS.ACCOUNT.*.CLAIMS.UPDATE", "$SYS.REQ.ACCOUNT.*.CLAIMS.UPDATE"];

/// Returns the account in the subject of a claims update.
pub(crate) fn named(subject: &[u8]) -> Option<String> {
    let subject = String::from_utf8_lossy(subject);
    let legacy = subject.starts_with("$SYS.ACCOUNT.");
    subject.split('.').nth(if legacy { 2 } else { 3 }).map(str::to_owned)
}

pub(super) const FAILED: &str = "jwt update resulted in error";

/// Returns the JWT in the body of a claims update, if its claims are those of `account`.
///
/// # Errors
/// Returns the outcome to respond with.
pub(crate) fn check(account: &str, body: &[u8]) -> Result<String, UpdateOutcome> {
    let refuse = |text, error: &str| Err((account.to_owned(), text, Err(error.to_owned())));
    if body.is_empty() {
        return refuse("jwt update error", "request body is empty");
    }
    let token = String::from_utf8_lossy(body).into_owned();
    match decode_account(&token) {
        Err(e) => refuse(FAILED, &e.to_string()),
        Ok(claims) if claims.base.subject != account => {
            refuse(FAILED, "subject does not match jwt content")
        }
        Ok(_) => Ok(token),
    }
}

/// The outcome of an update on a server without operators, which trusts no claims.
pub(crate) fn refused(server: &ServerCore, account: &str, body: &[u8]) -> UpdateOutcome {
    match check(account, body) {
        Err(outcome) => outcome,
        Ok(_) if server.account(account).is_none() => {
            (account.to_owned(), "jwt update skipped", Ok(()))
        }
        Ok(_) => (account.to_owned(), FAILED, Err("account validation failed".to_owned())),
    }
}

/// Logs the outcome of an update.
pub(crate) fn log(log: &Logger, (account, text, result): &UpdateOutcome<&str>) {
    match result {
        Ok(()) if account.is_empty() => log_debug!(log, "{text}"),
        Ok(()) => log_debug!(log, "{text} - {account}"),
        Err(error) if account.is_empty() => log_error!(log, "{text} - {error}"),
        Err(error) => log_error!(log, "{text} - {account} - {error}"),
    }
}

/// The reply as it is sent.
pub(crate) fn encode(server: ServerInfo, (account, text, result): &UpdateOutcome<&str>) -> Vec<u8> {
    let description = result.as_ref().err().map(|error| format!("{text} - {error}"));
    let error = description.as_deref();
    let error = error.map(|description| UpdateFailure { account, code: 500, description });
    let data = error.is_none().then_some(UpdateStatus { account, code: 200, message: text });
    // Serialising a plain structure into memory cannot fail.
    json_write::to_vec(&ClaimsResponse { server, data, error }).unwrap_or_default()
}
