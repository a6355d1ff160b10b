//! `/subsz`: subscription statistics, and the list of subscriptions.

use super::connz::DEFAULT_LIMIT;
use super::parameters;
use ::sublist::subject::{is_valid_publish_subject, match_literal};
use ::sublist::{SublistStats, Subscription as _};
use nats_base::format::{Time, is_default};
use nats_base::http::query::Query;
use nats_core::peers::ShownSubscription;
use nats_core::server::ServerCore;
use nats_core::subscription::{Destination, Subscription};
use serde::Serialize;
use std::sync::Arc;
use std::time::SystemTime;

/// The options of a `/subsz` request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SubszOptions {
    /// List the subscriptions.
    pub subscriptions: bool,
    /// The number of subscriptions to skip; a negative value skips none.
    pub offset: i64,
    /// The maximum number of subscriptions on a page; zero or less selects the default.
    pub limit: i64,
    /// Only this account, unless empty.
    pub account: String,
    /// Only subscriptions that get messages published to this subject, unless empty.
    pub test: String,
}

impl SubszOptions {
    /// Parses the parameters of an HTTP request.
    ///
    /// # Errors
    /// Returns the body of the 400 response.
    pub(crate) fn from_query(query: &Query) -> Result<SubszOptions, String> {
        Ok(SubszOptions {
            subscriptions: parameters::bool(query, "subs")?,
            offset: parameters::int(query, "offset")?,
            limit: parameters::int(query, "limit")?,
            account: query.get("acc").to_owned(),
            test: query.get("test").to_owned(),
        })
    }
}

/// A subscription with all fields.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct SubDetail {
    #[serde(skip_serializing_if = "String::is_empty")]
    account: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    account_tag: String,
    subject: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    qgroup: String,
    sid: String,
    msgs: i64,
    #[serde(skip_serializing_if = "is_default")]
    max: i64,
    cid: u64,
}

impl SubDetail {
    /// A subscription of the connection with that id.
    pub(crate) fn new(subscription: &ShownSubscription<'_>, cid: u64) -> SubDetail {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        SubDetail {
            account: String::new(),
            account_tag: String::new(),
            subject: text(subscription.subject),
            qgroup: text(subscription.queue),
            sid: text(subscription.sid),
            msgs: subscription.delivered,
            max: subscription.max,
            cid,
        }
    }

    /// Adds the name and the name tag of the subscription's account.
    pub(crate) fn of_account(mut self, account: &str, tag: &str) -> SubDetail {
        self.account = account.to_owned();
        self.account_tag = tag.to_owned();
        self
    }
}

/// The document at `/subsz`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Subsz {
    server_id: String,
    now: Time,
    #[serde(flatten)]
    stats: SublistStats,
    total: usize,
    offset: usize,
    limit: usize,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    subscriptions_list: Vec<SubDetail>,
}

/// Takes the snapshot.
///
/// # Errors
/// Returns the body of the 400 response.
pub(crate) fn subsz(server: &ServerCore, options: &SubszOptions) -> Result<Subsz, String> {
    parameters::check_filter(&options.test)?;
    let test = options.test.as_bytes();
    if !test.is_empty() && !is_valid_publish_subject(test) {
        return Err(format!(
            "invalid test subject, must be valid publish subject: {}",
            options.test
        ));
    }

    let offset = usize::try_from(options.offset).unwrap_or(0);
    let limit = match usize::try_from(options.limit) {
        Ok(limit) if limit > 0 => limit,
        _ => DEFAULT_LIMIT,
    };

    let mut stats = SublistStats::default();
    let mut total: usize = 0;
    let mut page = Vec::new();
    let wanted = offset..offset.saturating_add(limit);
    for account in server.accounts() {
        if !options.account.is_empty() && account.name != options.account {
            continue;
        }
        stats.add(&account.subscription_stats());
        if !options.subscriptions {
            continue;
        }

        let tag = account.name_tag();
        // Keep only the subscriptions on the requested page: there may be millions.
        let before = total;
        let (seen, shown) = account.sublist().scan(
            || (before, Vec::new()),
            |(seen, shown), s: &Arc<Subscription>| {
                if is_local(s) && (test.is_empty() || match_literal(test, s.subject())) {
                    if wanted.contains(seen) {
                        shown.push(s.clone());
                    }
                    *seen += 1;
                }
            },
        );
        total = seen;

        let own_cid = || account.own_cid(|| server.next_cid());
        page.extend(shown.iter().map(|s| {
            let cid = cid_of(s).unwrap_or_else(own_cid);
            SubDetail::new(&ShownSubscription::of(s), cid).of_account(&account.name, &tag)
        }));
    }

    Ok(Subsz {
        server_id: server.info().server_id.clone(),
        now: Time::utc(SystemTime::now()),
        stats,
        total,
        offset,
        limit,
        subscriptions_list: page,
    })
}

/// Returns whether the subscription belongs to this server rather than to another server.
fn is_local(subscription: &Subscription) -> bool {
    !matches!(subscription.to, Destination::Link(_))
}

/// The id of a subscription's connection; `None` if it belongs to the account itself.
fn cid_of(subscription: &Subscription) -> Option<u64> {
    match &subscription.to {
        Destination::Client(client) => Some(client.cid),
        Destination::Mqtt(receiver) => receiver.client().map(|client| client.cid),
        Destination::Link(remote) => Some(remote.link.id),
        Destination::Shadow(shadow) => cid_of(&shadow.parent),
        Destination::Internal(endpoint) => Some(endpoint.client.id()),
        Destination::Service(_) | Destination::Responses(_) => None,
    }
}
