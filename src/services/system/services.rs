//! The services of the system account: their subjects and responses.

use super::ProfileResult;
use super::events::{ConnectionsEvent, server_subject};
use super::requests::{self, Field, Options};
use super::status::{StatusReply, StatusRequest};
use super::subscribers;
use super::thread::SystemThread;
use super::tracing;
use super::user_info::UserInfo;
use crate::monitor::accountz::{account_info, accountz};
use crate::monitor::accstatz::{AccountStat, Accstatz};
use crate::monitor::connz::{ConnzOptions, StateFilter, connz};
use crate::monitor::healthz::{HealthzOptions, healthz};
use crate::monitor::jsz::{JszError, JszOptions, RequestedDetails, jsz, jsz_of_account};
use crate::monitor::parameters::Subscriptions;
use crate::monitor::subsz::{SubszOptions, subsz};
use crate::monitor::{debug, links, queues, raftz, statusz, varz};
use crate::operator::updates;
use crate::profile::runtime_profiles::SnapshotProfile;
use crate::server::ServerServices;
use ::sublist::subject::tokens;
use data_encoding::BASE64;
use jetstream_api::admission::{Cause, Receiver};
use jetstream_util::base62::short_hash;
use nats_base::closed::ClosedState;
use nats_base::encoding::Encoding;
use nats_base::process::errno::error_text;
use nats_connections::worker::ReactorMessage;
use nats_core::account::Account;
use nats_core::account::name_token;
use nats_core::account::responses::REPLY_PREFIX;
use nats_core::delivery::Kind;
use nats_core::events::ServerInfo;
use nats_core::internal::SubscribeOptions;
use nats_core::internal::{Client, Interest, ReceivedMessage};
use nats_core::server::Notice;
use nats_core::server::ServerCore;
use parser::compat::json_write;
use serde::Serialize;
use std::sync::Arc;
use std::time::Duration;

/// The service that a subscription belongs to. Its discriminant is the subscription's tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Service {
    Idz,
    Statsz,
    Varz,
    Subsz,
    Connz,
    Routez,
    Gatewayz,
    Leafz,
    Accountz,
    Jsz,
    Healthz,
    Profilez,
    Expvarz,
    Ipqueuesz,
    Raftz,
    Problemz,
    Statusz,
    AccountSubsz,
    AccountConnz,
    AccountLeafz,
    AccountJsz,
    AccountInfo,
    AccountStatz,
    AccountConns,
    PingStatz,
    Reload,
    Kick,
    Ldm,
    UserInfo,
    DebugSubscribers,
    Nsubs,
    /// A claims update, on a server without operators.
    ClaimsUpdate,
    /// A response to a request of this server.
    Answer,
    /// The response to a request for the connections of an account.
    AnswerOfConnections,
    /// An account's connection counts on another server.
    RemoteConnections,
    /// Statistics of another server.
    RemoteStats,
    /// Another server shuts down or enters lame duck mode.
    RemoteShutdown,
    /// A latency measurement from the responder's server.
    Latency,
    /// A leafnode has connected to another server. The Go server then starts to send all interest
    /// of the leafnode's account; this server always sends all interest.
    RemoteLeafnode,
}

/// The services of each server.
const SERVER_SERVICES: [(&str, Service); 15] = [
    ("IDZ", Service::Idz),
    ("STATSZ", Service::Statsz),
    ("VARZ", Service::Varz),
    ("SUBSZ", Service::Subsz),
    ("CONNZ", Service::Connz),
    ("ROUTEZ", Service::Routez),
    ("GATEWAYZ", Service::Gatewayz),
    ("LEAFZ", Service::Leafz),
    ("ACCOUNTZ", Service::Accountz),
    ("JSZ", Service::Jsz),
    ("HEALTHZ", Service::Healthz),
    ("PROFILEZ", Service::Profilez),
    ("EXPVARZ", Service::Expvarz),
    ("IPQUEUESZ", Service::Ipqueuesz),
    ("RAFTZ", Service::Raftz),
];

/// The services of each account.
const ACCOUNT_SERVICES: [(&str, Service); 7] = [
    ("SUBSZ", Service::AccountSubsz),
    ("CONNZ", Service::AccountConnz),
    ("LEAFZ", Service::AccountLeafz),
    ("JSZ", Service::AccountJsz),
    ("INFO", Service::AccountInfo),
    ("STATZ", Service::AccountStatz),
    ("CONNS", Service::AccountConns),
];

/// The zero-based index of the account token in `$SYS.REQ.ACCOUNT.<account>.<service>`.
const ACCOUNT_TOKEN: usize = 3;

/// The largest document that a tenant gets. The size is limited because the document crosses the
/// system account's route as one message.
const MAX_TENANT_REPLY_BYTES: usize = 16 * 1024 * 1024;
/// A tenant's page of connections ends at this size.
const TENANT_PAGE_BYTES: usize = 4 * 1024 * 1024;

/// The origin of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Requester {
    /// A user of the system account, or a server.
    Operator,
    /// Another account, see [`tenant_of`].
    Tenant,
}

fn subscriptions(server: &ServerCore) -> Vec<(String, Service)> {
    let info = server.info();
    let id = &info.server_id;
    let hash = short_hash(&info.server_name);
    let mut all = vec![
        (format!("$SYS._INBOX.{hash}.*"), Service::Answer),
        ("$SYS.SERVER.ACCOUNT.*.CONNS".to_owned(), Service::RemoteConnections),
        (format!("$SYS._INBOX_.{id}"), Service::AnswerOfConnections),
        ("$SYS.REQ.ACCOUNT.NSUBS".to_owned(), Service::Nsubs),
        (server_subject("*", "STATSZ"), Service::RemoteStats),
        (server_subject("*", "SHUTDOWN"), Service::RemoteShutdown),
        (server_subject("*", "LAMEDUCK"), Service::RemoteShutdown),
    ];

    // In operator mode, the account loader subscribes to these.
    if server.options().trusted_keys.is_empty() {
        all.extend(updates::SUBJECTS.map(|s| (s.to_owned(), Service::ClaimsUpdate)));
    }

    all.push(("$SYS.REQ.SERVER.PING".to_owned(), Service::Statsz));
    for (name, service) in SERVER_SERVICES {
        all.push((format!("$SYS.REQ.SERVER.{id}.{name}"), service));
        all.push((format!("$SYS.REQ.SERVER.PING.{name}"), service));
    }
    for (name, service) in ACCOUNT_SERVICES {
        all.push((format!("$SYS.REQ.ACCOUNT.*.{name}"), service));
    }

    all.extend([
        ("$SYS.REQ.ACCOUNT.PING.STATZ".to_owned(), Service::PingStatz),
        ("$SYS.ACCOUNT.*.LEAFNODE.CONNECT".to_owned(), Service::RemoteLeafnode),
        (format!("$SYS.LATENCY.M2.{hash}"), Service::Latency),
        ("$SYS.REQ.USER.*.INFO".to_owned(), Service::UserInfo),
        ("$SYS.DEBUG.SUBSCRIBERS".to_owned(), Service::DebugSubscribers),
        (format!("$SYS.REQ.SERVER.{id}.RELOAD"), Service::Reload),
        (format!("$SYS.REQ.SERVER.{id}.KICK"), Service::Kick),
        (format!("$SYS.REQ.SERVER.{id}.LDM"), Service::Ldm),
        (format!("$SYS.REQ.SERVER.{id}.PROBLEMZ"), Service::Problemz),
        ("$SYS.REQ.SERVER.PING.PROBLEMZ".to_owned(), Service::Problemz),
        // This service has no ping subject, because every server would then query all others.
        (format!("$SYS.REQ.SERVER.{id}.STATUSZ"), Service::Statusz),
    ]);
    all
}

const SERVICES: [Service; 39] = [
    Service::Idz,
    Service::Statsz,
    Service::Varz,
    Service::Subsz,
    Service::Connz,
    Service::Routez,
    Service::Gatewayz,
    Service::Leafz,
    Service::Accountz,
    Service::Jsz,
    Service::Healthz,
    Service::Profilez,
    Service::Expvarz,
    Service::Ipqueuesz,
    Service::Raftz,
    Service::Problemz,
    Service::Statusz,
    Service::AccountSubsz,
    Service::AccountConnz,
    Service::AccountLeafz,
    Service::AccountJsz,
    Service::AccountInfo,
    Service::AccountStatz,
    Service::AccountConns,
    Service::PingStatz,
    Service::Reload,
    Service::Kick,
    Service::Ldm,
    Service::UserInfo,
    Service::DebugSubscribers,
    Service::Nsubs,
    Service::ClaimsUpdate,
    Service::Answer,
    Service::AnswerOfConnections,
    Service::RemoteConnections,
    Service::RemoteStats,
    Service::RemoteShutdown,
    Service::Latency,
    Service::RemoteLeafnode,
];

impl Service {
    fn receiver(self) -> Receiver {
        let is_inbox = matches!(self, Service::Answer | Service::AnswerOfConnections);
        if is_inbox { Receiver::Inbox } else { Receiver::Service }
    }
}

/// Subscribes to everything that is served.
pub(super) fn subscribe(server: &ServerServices, client: &Arc<Client>) -> Vec<Interest> {
    let mut interests = Vec::new();
    for (at, (subject, service)) in subscriptions(server.core()).into_iter().enumerate() {
        // The Go server's first subscription has number 2.
        tracing::subscribed(server.core(), &subject, at + 2);
        let options = SubscribeOptions::of(service.receiver());
        match client.subscribe_as(subject.as_bytes(), None, service as u64, options) {
            Ok(interest) => interests.push(interest),
            Err(e) => log_error!(
                server.core().log,
                "Error setting up internal tracking for {subject}: {e}"
            ),
        }
    }
    interests
}

/// The result of a request.
enum ServiceOutcome {
    /// The JSON of `data`.
    Data(Vec<u8>),
    /// The request succeeded, and the response has no data.
    Done,
    /// The request failed. `null` means that the response still has `"data": null`.
    Failed { text: String, null: bool },
    /// The body is not a valid request.
    BadRequest(String),
    /// No reply.
    Silent,
}

fn data(document: &impl Serialize) -> ServiceOutcome {
    // Plain structures in memory always serialise.
    ServiceOutcome::Data(json_write::to_vec(document).unwrap_or_default())
}

fn result(result: Result<impl Serialize, String>) -> ServiceOutcome {
    match result {
        Ok(document) => data(&document),
        Err(text) => ServiceOutcome::Failed { text, null: true },
    }
}

/// The `error` member of a response envelope.
#[derive(Serialize)]
struct ErrorBody<'a> {
    code: u16,
    #[serde(skip_serializing_if = "str::is_empty")]
    description: &'a str,
}

/// Puts the parts of a reply together.
pub(super) fn envelope(
    server: &ServerInfo,
    data: Option<&[u8]>,
    error: Option<(u16, &str)>,
) -> Vec<u8> {
    let mut out = b"{\"server\":".to_vec();
    out.extend(json_write::to_vec(server).unwrap_or_default());
    if let Some(data) = data {
        out.extend_from_slice(b",\"data\":");
        out.extend_from_slice(data);
    }
    if let Some((code, description)) = error {
        out.extend_from_slice(b",\"error\":");
        out.extend(json_write::to_vec(&ErrorBody { code, description }).unwrap_or_default());
    }
    out.push(b'}');
    out
}

/// A request with its options decoded, where it has some.
struct ServiceRequest<'a> {
    message: &'a ReceivedMessage<'a>,
    requester: Requester,
    server: Arc<ServerServices>,
}

impl ServiceRequest<'_> {
    /// Decodes the options, and calls `then` if the request is for this server.
    fn with(
        &self,
        name: &str,
        fields: &[Field],
        then: impl FnOnce(&Options) -> ServiceOutcome,
    ) -> ServiceOutcome {
        self.decoded(Options::decode(self.message.body, name, fields), then)
    }

    /// Like `with`, for requests that have only the server filter.
    fn filtered(&self, then: impl FnOnce(&Options) -> ServiceOutcome) -> ServiceOutcome {
        self.decoded(Options::decode_filter(self.message.body), then)
    }

    fn decoded(
        &self,
        options: Result<Options, String>,
        then: impl FnOnce(&Options) -> ServiceOutcome,
    ) -> ServiceOutcome {
        match options {
            Err(text) => ServiceOutcome::BadRequest(text),
            Ok(options) if !options.concerns(self.server.core()) => ServiceOutcome::Silent,
            Ok(options) => then(&options),
        }
    }

    /// Like [`result`], for a document that grows with the state of an account.
    fn bounded(&self, made: Result<impl Serialize, String>) -> ServiceOutcome {
        match made {
            Ok(document) if self.requester == Requester::Tenant => {
                match json_write::to_vec_within(&document, MAX_TENANT_REPLY_BYTES) {
                    Ok(json) => ServiceOutcome::Data(json),
                    Err(error) => {
                        let text = format!("response is too large: {error}");
                        ServiceOutcome::Failed { text, null: true }
                    }
                }
            }
            made => result(made),
        }
    }

    /// The account that the subject names.
    fn account(&self) -> String {
        let subject = String::from_utf8_lossy(self.message.subject);
        name_token::name(subject.split('.').nth(ACCOUNT_TOKEN).unwrap_or_default())
    }

    fn connz(&self, account: Option<String>) -> ServiceOutcome {
        self.with("ConnzEventOptions", &requests::CONNZ, |o| {
            let options = ConnzOptions {
                sort: o.text("sort"),
                auth: o.switch("auth"),
                subscriptions: o.switch("subscriptions"),
                subscriptions_detail: o.switch("subscriptions_detail"),
                offset: o.number("offset"),
                limit: o.number("limit"),
                cid: u64::try_from(o.number("cid")).unwrap_or(0),
                state: match o.number("state") {
                    0 => StateFilter::Open,
                    1 => StateFilter::Closed,
                    2 => StateFilter::All,
                    _ => StateFilter::None,
                },
                user: o.text("user"),
                account: account.unwrap_or_else(|| o.text("acc")),
                mqtt_client: o.text("mqtt_client"),
                filter_subject: o.text("filter_subject"),
                page_bytes: (self.requester == Requester::Tenant).then_some(TENANT_PAGE_BYTES),
            };
            self.bounded(connz(&self.server, &options).map_err(|error| error.to_string()))
        })
    }

    fn subsz(&self, account: Option<String>) -> ServiceOutcome {
        self.with("SubszEventOptions", &requests::SUBSZ, |o| {
            let options = SubszOptions {
                subscriptions: account.is_some() || o.switch("subscriptions"),
                offset: o.number("offset"),
                limit: o.number("limit"),
                account: account.unwrap_or_else(|| o.text("account")),
                test: o.text("test"),
            };
            self.bounded(subsz(self.server.core(), &options))
        })
    }

    fn leafz(&self, account: Option<String>) -> ServiceOutcome {
        self.with("LeafzEventOptions", &requests::LEAFZ, |o| {
            let account = account.unwrap_or_else(|| o.text("account"));
            self.bounded(Ok(links::leafz(&self.server, o.switch("subscriptions"), &account)))
        })
    }

    fn healthz(&self) -> ServiceOutcome {
        self.with("HealthzEventOptions", &requests::HEALTHZ, |o| {
            let options = HealthzOptions {
                js_enabled_only: o.switch("js-enabled-only") || o.switch("js-enabled"),
                js_server_only: o.switch("js-server-only"),
                js_meta_only: o.switch("js-meta-only"),
                account: o.text("account"),
                stream: o.text("stream"),
                consumer: o.text("consumer"),
                details: o.switch("details"),
            };
            let (status, document) = healthz(&self.server, &options);
            data(&document.with_code(status))
        })
    }

    fn account_statz(&self, account: Option<String>) -> ServiceOutcome {
        self.with("AccountStatzEventOptions", &requests::STATZ, |o| {
            // An account requests its problems through an option of `STATZ`, not through a new
            // service, because every account already imports `STATZ`, even on a Go server.
            if let Some(account) = account.as_deref()
                && o.switch("problems")
            {
                return data(&self.server.monitor.problems.latest().for_tenant(account));
            }

            let unused = o.switch("include_unused");
            let names = match account {
                Some(account) => vec![account],
                None => o.texts("accounts").to_vec(),
            };
            let document = if names.is_empty() {
                Accstatz::of(self.server.core(), self.server.core().accounts(), unused)
            } else {
                let known = names.iter().filter_map(|name| self.server.core().account(name));
                Accstatz::of(self.server.core(), known.collect(), unused)
            };
            if document.is_empty() && !unused { ServiceOutcome::Silent } else { data(&document) }
        })
    }

    /// Decodes a request that names a connection, and calls `then` if the request is for this
    /// server.
    fn about_client(&self, name: &str, then: fn(&Self, u64) -> ServiceOutcome) -> ServiceOutcome {
        match Options::decode_bare(self.message.body, name, &requests::CID) {
            Ok(o) => self.filtered(|_| then(self, u64::try_from(o.number("cid")).unwrap_or(0))),
            Err(text) => {
                let log = &self.server.core().log;
                log_error!(log, "SYSTEM - Error unmarshalling kick client request: {text}");
                ServiceOutcome::Silent
            }
        }
    }

    fn kick(&self, cid: u64) -> ServiceOutcome {
        let core = self.server.core();
        if let Some(client) = core.client(cid) {
            core.close_client(&client, ClosedState::Kicked);
        } else if let Some(link) = core.links.get(cid).filter(|link| link.kind == Kind::Leaf)
            && let Some(reactor) = self.server.connections().reactors.get(link.reactor)
        {
            reactor.send(ReactorMessage::Notice(
                link.egress.token(),
                Notice::Close(ClosedState::Kicked),
            ));
        } else {
            return ServiceOutcome::Failed {
                text: "no such client or leafnode id".to_owned(),
                null: false,
            };
        }
        ServiceOutcome::Done
    }

    fn lame_duck(&self, cid: u64) -> ServiceOutcome {
        let failed = |text: &str| ServiceOutcome::Failed { text: text.to_owned(), null: false };
        let Some(client) = self.server.core().client(cid) else {
            return failed("no such client id");
        };
        if !client.takes_async_info() {
            return failed(
                "client does not support Lame Duck Mode or is not ready to receive the notification",
            );
        }
        if let Some(reactor) = self.server.connections().reactors.get(client.reactor) {
            reactor.send(ReactorMessage::AnnounceLameDuck(client.token()));
        }
        ServiceOutcome::Done
    }

    fn outcome(&self, service: Service) -> ServiceOutcome {
        let server = &self.server;
        match service {
            Service::Varz => self.with("VarzEventOptions", &requests::VARZ, |o| {
                if o.switch("status_page") {
                    data(&statusz::extended_varz(server))
                } else {
                    data(&varz::varz(server))
                }
            }),
            Service::Subsz => self.subsz(None),
            Service::Connz => self.connz(None),
            Service::Routez => self.with("RoutezEventOptions", &requests::ROUTEZ, |o| {
                let subscriptions =
                    match (o.switch("subscriptions_detail"), o.switch("subscriptions")) {
                        (true, _) => Subscriptions::Detail,
                        (false, true) => Subscriptions::List,
                        (false, false) => Subscriptions::No,
                    };
                data(&links::routez(server, subscriptions))
            }),
            Service::Gatewayz => self.with("GatewayzEventOptions", &requests::GATEWAYZ, |o| {
                let options = links::GatewayzOptions {
                    name: o.text("name"),
                    accounts: o.switch("accounts"),
                    account: o.text("account_name"),
                    // If both are requested, the list takes precedence.
                    subscriptions: match (
                        o.switch("subscriptions"),
                        o.switch("subscriptions_detail"),
                    ) {
                        (true, _) => Subscriptions::List,
                        (false, true) => Subscriptions::Detail,
                        (false, false) => Subscriptions::No,
                    },
                };
                data(&links::gatewayz(server, &options))
            }),
            Service::Leafz => self.leafz(None),
            Service::Accountz => self.with("AccountzEventOptions", &requests::ACCOUNTZ, |o| {
                result(accountz(server, &o.text("account")))
            }),
            Service::Jsz => self.with("JszEventOptions", &requests::JSZ, |o| {
                let leader_only = o.switch("leader_only");
                match jsz(server, &JszOptions { leader_only, wanted: requested(o).into() }) {
                    // Only the leader answers.
                    Err(JszError::NotLeader) => ServiceOutcome::Silent,
                    Err(error) => ServiceOutcome::Failed { text: error.to_string(), null: true },
                    Ok(document) => data(&document),
                }
            }),
            Service::Healthz => self.healthz(),
            Service::Expvarz => self.with("ExpvarzEventOptions", &[], |_| data(&debug::expvarz())),
            Service::Ipqueuesz => self.with("IpqueueszEventOptions", &requests::IPQUEUESZ, |o| {
                data(&queues::queues(server, o.switch("all"), &o.text("filter"), true))
            }),
            Service::Raftz => self.with("RaftzEventOptions", &requests::RAFTZ, |o| {
                let groups = raftz::raftz(server, &o.text("account"), &o.text("group"));
                result(groups.map(Option::unwrap_or_default).map_err(|error| error.to_string()))
            }),
            Service::Problemz => self.with("ProblemzEventOptions", &requests::PROBLEMZ, |o| {
                data(&server.monitor.problems.latest().for_operator(&o.text("account")))
            }),
            Service::AccountSubsz => self.subsz(Some(self.account())),
            Service::AccountConnz => self.connz(Some(self.account())),
            Service::AccountLeafz => self.leafz(Some(self.account())),
            Service::AccountJsz => self.with("JszEventOptions", &requests::JSZ, |o| {
                self.bounded(jsz_of_account(server, &self.account(), requested(o)))
            }),
            Service::AccountInfo => self.with("AccInfoEventOptions", &[], |_| {
                let name = self.account();
                self.bounded(match server.core().account(&name) {
                    Some(account) => Ok(account_info(server, &account)),
                    None => Err(format!("Account {name} does not exist")),
                })
            }),
            // The wildcard for the account name also matches `PING`. The ping has its own
            // subscription, so do not reply a second time here.
            Service::AccountStatz if self.account() == "PING" => ServiceOutcome::Silent,
            Service::AccountStatz => self.account_statz(Some(self.account())),
            Service::PingStatz => self.account_statz(None),
            Service::Reload => self.filtered(|_| match server.request_reload() {
                Ok(()) => ServiceOutcome::Done,
                Err(error) => ServiceOutcome::Failed { text: error.to_string(), null: false },
            }),
            Service::Kick => self.about_client("KickClientReq", Self::kick),
            Service::Ldm => self.about_client("LDMClientReq", Self::lame_duck),
            Service::UserInfo => match self.message.client {
                Some(client) => data(&UserInfo::of(server.core(), client)),
                // Only the server that the user is connected to responds.
                None => ServiceOutcome::Silent,
            },
            // These have no envelope.
            Service::Idz
            | Service::Statsz
            | Service::Profilez
            | Service::Statusz
            | Service::AccountConns
            | Service::DebugSubscribers
            | Service::Nsubs
            | Service::ClaimsUpdate
            | Service::Answer
            | Service::AnswerOfConnections
            | Service::RemoteConnections
            | Service::RemoteStats
            | Service::RemoteShutdown
            | Service::Latency
            | Service::RemoteLeafnode => ServiceOutcome::Silent,
        }
    }
}

/// The account details that a `JSZ` request asks for.
fn requested(o: &Options) -> RequestedDetails {
    RequestedDetails {
        account: o.text("account"),
        accounts: o.switch("accounts"),
        streams: o.switch("streams"),
        consumers: o.switch("consumer"),
        direct_consumers: o.switch("direct_consumer"),
        config: o.switch("config"),
        raft: o.switch("raft"),
        stream_leader_only: o.switch("stream_leader_only"),
        offset: o.number("offset"),
        limit: o.number("limit"),
    }
}

#[derive(Serialize)]
struct Idz {
    name: String,
    host: String,
    id: String,
}

fn service_of(message: &ReceivedMessage<'_>) -> Option<Service> {
    SERVICES.get(usize::try_from(message.tag()).ok()?).copied()
}

/// The account that a request is about, if the request has come from outside the system account.
pub(super) fn tenant_of(
    server: &ServerCore,
    message: &ReceivedMessage<'_>,
) -> Option<Arc<Account>> {
    let service = service_of(message)?;
    let names_account =
        service == Service::UserInfo || ACCOUNT_SERVICES.iter().any(|(_, it)| *it == service);
    let name = match service {
        // Another server asks on behalf of its client.
        Service::Nsubs => subscribers::nsubs_options(message)?.text("acc"),
        // A request from another account has passed a service import, here or on another server,
        // and the import has replaced its reply subject with one that has `REPLY_PREFIX`.
        _ if !message.reply.starts_with(REPLY_PREFIX) => return None,
        Service::DebugSubscribers => subscribers::requestor(message.request_info()?)?,
        _ if names_account => {
            String::from_utf8_lossy(tokens(message.subject).nth(ACCOUNT_TOKEN)?).into_owned()
        }
        _ => return None,
    };
    // The accounts that this server has not loaded share one queue.
    Some(server.account(&name).unwrap_or_else(|| server.global_account().clone()))
}

/// Dispatches a message to its service.
pub(super) fn serve(
    thread: &mut SystemThread<'_>,
    message: &ReceivedMessage<'_>,
    requester: Requester,
) {
    let Some(service) = service_of(message) else { return };
    let request = ServiceRequest { message, requester, server: thread.server().clone() };
    match service {
        Service::RemoteLeafnode => {}
        Service::Answer => {
            thread.requests.handle_reply(message);
            thread.handle_subscriber_count(message);
        }
        Service::AnswerOfConnections | Service::RemoteConnections => {
            thread.handle_remote_connections(message)
        }
        Service::RemoteStats => thread.handle_remote_stats(message),
        Service::RemoteShutdown => thread.handle_remote_shutdown(message),
        Service::Latency => thread.handle_remote_latency(message),
        Service::Statsz => serve_statsz(thread, &request),
        Service::AccountConns => serve_conns(thread, &request),
        Service::Nsubs => subscribers::serve_nsubs(thread, message),
        Service::ClaimsUpdate => serve_claims(thread, message),
        _ if message.reply.is_empty() => {}
        Service::Idz => {
            let info = request.server.core().info();
            let id = Idz {
                name: info.server_name.clone(),
                host: info.host.clone(),
                id: info.server_id.clone(),
            };
            thread.send_json(Cause::Answer, message.reply, &id);
        }
        Service::DebugSubscribers => subscribers::serve_debug(thread, message),
        Service::Statusz => serve_status(thread, &request),
        Service::Profilez => serve_profile(thread, &request),
        _ => respond(thread, message.reply, message.header, request.outcome(service)),
    }
}

/// Sends the reply to a request with that reply subject and header.
fn respond(thread: &mut SystemThread<'_>, reply: &[u8], header: &[u8], outcome: ServiceOutcome) {
    let encoding = Encoding::of(header);
    let (data, error) = match &outcome {
        ServiceOutcome::Silent => return,
        ServiceOutcome::Data(data) => (Some(data.as_slice()), None),
        ServiceOutcome::Done => (None, None),
        ServiceOutcome::Failed { text, null } => {
            (null.then_some(&b"null"[..]), Some((500, text.as_str())))
        }
        ServiceOutcome::BadRequest(text) => (None, Some((400, text.as_str()))),
    };
    let body = envelope(&thread.stamp(), data, error);
    if error.is_some() {
        return thread.answer(reply, &body);
    }
    let (header, body) = encoding.encode(body);
    thread.publish(Cause::Answer, reply, b"", &header, &body);
}

fn serve_statsz(thread: &mut SystemThread<'_>, request: &ServiceRequest<'_>) {
    let message = request.message;
    let broadcast = server_subject(&request.server.core().info().server_id, "STATSZ");
    let reply = if message.reply.is_empty() {
        thread.schedule.forget_last();
        broadcast.as_bytes()
    } else {
        message.reply
    };
    match Options::decode(message.body, "StatszEventOptions", &[]) {
        Err(text) => {
            let body = envelope(&thread.stamp(), None, Some((400, &text)));
            thread.answer(reply, &body);
        }
        Ok(options) if !options.concerns(request.server.core()) => {}
        Ok(_) if message.reply.is_empty() => thread.broadcast_stats(),
        Ok(_) => thread.send_stats(Cause::Answer, reply),
    }
}

/// The number of an account's connections, without envelope.
fn serve_conns(thread: &mut SystemThread<'_>, request: &ServiceRequest<'_>) {
    let message = request.message;
    let name = request.account();
    let log = &request.server.core().log;
    if !message.body.is_empty() {
        let options = Options::decode_bare(message.body, "accNumConnsReq", &requests::CONNS);
        match options.map(|o| o.text("acc")) {
            Err(text) => {
                return log_error!(
                    log,
                    "SYSTEM - Error unmarshalling account connections request message: {text}"
                );
            }
            Ok(requested) if !requested.is_empty() && requested != name => {
                return log_error!(
                    log,
                    "SYSTEM - Error unmarshalled account does not match subject"
                );
            }
            Ok(_) => {}
        }
    }

    let account = request.server.core().account(&name).filter(|a| a.is_used());
    if let Some(account) = account
        && !message.reply.is_empty()
    {
        let event =
            ConnectionsEvent::new(thread.next_id(), thread.stamp(), AccountStat::of(&account));
        thread.send_json(Cause::Answer, message.reply, &event);
    }
}

/// Refuses a claims update on a server without operators.
fn serve_claims(thread: &mut SystemThread<'_>, message: &ReceivedMessage<'_>) {
    let Some(account) = updates::named(message.subject) else { return };
    let outcome = updates::refused(thread.server().core(), &account, message.body);
    updates::log(&thread.server().core().log, &outcome);
    if !message.reply.is_empty() {
        let body = updates::encode(thread.stamp(), &outcome);
        thread.answer(message.reply, &body);
    }
}

fn serve_status(thread: &mut SystemThread<'_>, request: &ServiceRequest<'_>) {
    let (reply, header) = (request.message.reply, request.message.header);
    let outcome = request.with("StatuszEventOptions", &requests::STATUSZ, |o| {
        let query = o.text("query");
        let queued = StatusRequest { reply: reply.to_vec(), header: header.to_vec(), query };
        match thread.status.submit(queued) {
            Ok(()) => ServiceOutcome::Silent,
            Err(text) => ServiceOutcome::Failed { text, null: false },
        }
    });
    respond(thread, reply, header, outcome);
}

/// Answers a request for the document of the status page.
pub(super) fn reply_with_status(thread: &mut SystemThread<'_>, done: StatusReply) {
    let outcome = match done.document {
        Ok(Some(json)) => ServiceOutcome::Data(json),
        Ok(None) => ServiceOutcome::Failed { text: statusz::NOT_READY.to_owned(), null: false },
        Err(text) => ServiceOutcome::BadRequest(text),
    };
    respond(thread, &done.request.reply, &done.request.header, outcome);
}

/// A profile, or the error that prevented it.
#[derive(Serialize)]
struct Profile {
    profile: Option<String>,
    error: String,
}

impl Profile {
    fn of(made: &Result<Vec<u8>, String>) -> Profile {
        match made {
            Ok(bytes) => Profile { profile: Some(BASE64.encode(bytes)), error: String::new() },
            Err(text) => Profile { profile: None, error: text.clone() },
        }
    }
}

fn serve_profile(thread: &mut SystemThread<'_>, request: &ServiceRequest<'_>) {
    let outcome = request.with("ProfilezEventOptions", &requests::PROFILEZ, |o| {
        let failed = |error: String| data(&Profile { profile: None, error });
        let name = o.text("name");
        let duration = o.number("duration");
        match name.as_str() {
            "" => failed("Profile name not specified".to_owned()),
            "cpu" if duration <= 0 || duration > 15_000_000_000 => {
                let shown = nats_base::config::text::SignedDuration::from_nanos(duration);
                failed(format!("Duration {shown} should be between 0s and 15s"))
            }
            "cpu" => {
                let duration = Duration::from_nanos(duration.unsigned_abs());
                match thread.profile(request.message, duration) {
                    // The response is sent when the profile is finished.
                    Ok(()) => ServiceOutcome::Silent,
                    Err(e) => failed(format!("Failed to start CPU profile: {}", error_text(&e))),
                }
            }
            _ => match SnapshotProfile::parse(&name).map(|named| named.make(o.number("debug"))) {
                None => {
                    failed(format!("Profile {} not found", parser::compat::quote::quoted(&name)))
                }
                Some(made) => data(&Profile::of(&made)),
            },
        }
    });
    respond(thread, request.message.reply, request.message.header, outcome);
}

/// Answers a request for a profile that was made meanwhile.
pub(super) fn reply_with_profile(thread: &mut SystemThread<'_>, done: &ProfileResult) {
    respond(thread, &done.reply, &done.header, data(&Profile::of(&done.outcome)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_service_is_listed_at_the_index_of_its_tag() {
        for (index, service) in SERVICES.into_iter().enumerate() {
            assert_eq!(service as usize, index);
        }
    }
}
