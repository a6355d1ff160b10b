//! The part of a delivery that goes to other servers: each connection gets a message once,
//! with the queue groups that were chosen for it.

use super::owned::confine_trace;
use super::{Fanout, Kind, Message, Origin, OwnedMessage, Share};
use crate::core::account::{Account, LinkTraffic, TrafficBatch};
use crate::core::message_trace::HOP;
use crate::core::peers::Link;
use crate::core::subscription::{Destination, Shadow, Subscription};
use ::sublist::Subscription as _;
use ::sublist::subject::{match_literal, subject_has_wildcard};
use cluster::links::forwarding::{Side, Target, takes};
use eventloop::Stager;
use parser::headers;
use smallvec::SmallVec;
use std::sync::Arc;

/// A connection to another server that gets the message.
pub(super) struct LinkTarget<'m> {
    link: &'m Arc<Link>,
    /// Set for a leafnode of another account, which imports the message as a stream.
    shadow: Option<&'m Shadow>,
    queues: SmallVec<[&'m [u8]; 2]>,
}

pub(super) type LinkTargets<'m> = SmallVec<[LinkTarget<'m>; 2]>;

/// The maximum number of sums in [`ForwardedTraffic`]. They are searched for each message, and a
/// thread may serve thousands of accounts between two hand-overs.
const MAX_SUMS: usize = 8;

/// What one thread has sent to other servers and not yet added to the counters that all threads
/// share.
#[derive(Default)]
pub(super) struct ForwardedTraffic {
    /// For the server's counters.
    total: TrafficBatch,
    /// For the accounts' counters: one sum for each account and kind of link.
    sums: SmallVec<[(Arc<LinkTraffic>, Kind, TrafficBatch); MAX_SUMS]>,
}

impl ForwardedTraffic {
    #[inline]
    fn count(&mut self, account: &Account, kind: Kind, bytes: usize) {
        let batch =
            TrafficBatch { out_messages: 1, out_bytes: bytes as i64, ..TrafficBatch::default() };
        self.total.add(&batch);
        for (counters, known, sum) in &mut self.sums {
            if *known == kind && Arc::ptr_eq(counters, &account.link_traffic) {
                return sum.add(&batch);
            }
        }
        if self.sums.len() == MAX_SUMS {
            self.add_to_accounts();
        }
        self.sums.push((account.link_traffic.clone(), kind, batch));
    }

    #[inline]
    fn add_to_accounts(&mut self) {
        while let Some((counters, kind, sum)) = self.sums.pop() {
            counters.of(kind).add(&sum);
        }
    }
}

pub(super) fn shadow_of(subscription: &Subscription) -> Option<&Shadow> {
    match &subscription.to {
        Destination::Shadow(shadow) => Some(shadow),
        _ => None,
    }
}

/// Adds the connection of a subscription to those that get the message.
#[inline]
pub(super) fn add_link<'m>(
    targets: &mut LinkTargets<'m>,
    subscription: &'m Subscription,
    queue: Option<&'m [u8]>,
) {
    let Some(link) = subscription.link() else { return };
    let shadow = shadow_of(subscription);
    let import = |shadow: Option<&Shadow>| shadow.map(|shadow| Arc::as_ptr(&shadow.import));
    let is_same = |target: &&mut LinkTarget<'m>| {
        Arc::ptr_eq(target.link, link) && import(target.shadow) == import(shadow)
    };
    match targets.iter_mut().find(is_same) {
        Some(target) => {
            target.queues.extend(queue);
            // The leafnode gets one copy. A literal subscription may be waiting for a delivery.
            if shadow.is_some_and(|shadow| !subject_has_wildcard(shadow.parent.subject())) {
                target.shadow = shadow;
            }
        }
        None => targets.push(LinkTarget { link, shadow, queues: queue.into_iter().collect() }),
    }
}

/// Adds a connection whose interest may still be on its way, unless it gets the message already.
pub(super) fn add_expected_link<'m>(
    targets: &mut LinkTargets<'m>,
    link: &'m Arc<Link>,
    origin: &Origin<'_>,
) {
    let to = Target {
        side: link.side(),
        cluster: &link.cluster,
        distance: 0,
        denied: false,
        is_suspect: false,
    };
    if takes(&origin.source(), &to, false) && targets.iter().all(|it| it.link.id != link.id) {
        targets.push(LinkTarget { link, shadow: None, queues: SmallVec::new() });
    }
}

/// A subscription in the form that the forwarding rules take.
#[inline]
pub(super) fn target(subscription: &Subscription) -> Target<'_> {
    let Some(link) = subscription.link() else {
        return Target {
            side: Side::Local,
            cluster: b"",
            distance: 0,
            denied: false,
            is_suspect: false,
        };
    };
    let distance = if link.kind == Kind::Gateway { link.shown.distance() } else { 0 };
    Target {
        side: link.side(),
        cluster: subscription.origin(),
        distance,
        denied: false,
        is_suspect: link.health.is_suspect(),
    }
}

/// Whether a subscriber would take a JetStream delivery that shows `subject` for a message
/// published on it.
fn mistakes_for_publish(subscription: &Subscription, subject: &[u8]) -> bool {
    match &subscription.to {
        Destination::Internal(endpoint) if endpoint.stores() => true,
        Destination::Shadow(shadow) => {
            match_literal(subject, subscription.subject())
                || mistakes_for_publish(&shadow.parent, subject)
        }
        _ => match_literal(subject, subscription.subject()),
    }
}

impl Fanout {
    /// Adds what was sent to other servers since the last call to the counters of the accounts.
    #[inline]
    pub fn count_forwarded(&mut self) {
        self.forwarded.add_to_accounts();
    }

    /// Like [`Fanout::count_forwarded`]; also takes the total for the server's counters.
    pub fn take_forwarded(&mut self) -> TrafficBatch {
        self.count_forwarded();
        std::mem::take(&mut self.forwarded.total)
    }

    /// Delivers a JetStream delivery whose sender may publish on the deliver subject, but not on
    /// the subject shown.
    ///
    /// That is normal for a stream on a restricted leafnode, so the consumer's subscriber gets the
    /// message. But the leafnode can make the shown subject up, so streams, and subscriptions that
    /// match the shown subject, do not get it. The Go server delivers to all of them.
    pub fn deliver_with_forbidden_subject(
        &mut self,
        stager: &mut Stager,
        account: &Account,
        origin: &Origin<'_>,
        message: &Message<'_>,
        share: Share<'_>,
    ) {
        stager.charge(message.routed_by().len() + message.shown_as().len());
        let mut matches = std::mem::take(&mut self.scratch);
        account.sublist().match_into(message.routed_by(), &mut matches);
        matches.retain(|subscription| !mistakes_for_publish(subscription, message.shown_as()));
        self.deliver_to(stager, account, &matches, origin, message, share);
        matches.clear();
        self.scratch = matches;
    }

    /// Sends the message on these connections. Returns whether any of them took it.
    #[inline]
    pub(super) fn forward(
        &mut self,
        stager: &mut Stager,
        account: &Account,
        origin: &Origin<'_>,
        message: &Message<'_>,
        links: &mut LinkTargets<'_>,
        share: Share<'_>,
    ) -> bool {
        if self.tracer.is_some() {
            // Hops are numbered with gateways last.
            links.sort_by_key(|target| target.link.kind == Kind::Gateway);
        }
        let mut any = false;
        for LinkTarget { link, shadow, queues } in &*links {
            let to = (*link, queues.as_slice());
            any |= match shadow {
                None => self.forward_to(stager, account, origin, message, to, &mut *share),
                Some(shadow) => {
                    self.forward_imported(stager, shadow, origin, message, to, &mut *share)
                }
            };
        }
        any
    }

    /// Sends the message on one connection, for these queue groups, and counts it. Returns whether
    /// it was sent.
    #[inline]
    pub fn forward_to(
        &mut self,
        stager: &mut Stager,
        account: &Account,
        origin: &Origin<'_>,
        message: &Message<'_>,
        (link, queues): (&Arc<Link>, &[&[u8]]),
        share: Share<'_>,
    ) -> bool {
        let sent = if self.tracer.is_some() {
            self.forward_traced(stager, account, origin, message, (link, queues), share)
        } else {
            link.send(stager, account, origin, message, queues, share)
        };
        let Some(bytes) = sent else { return false };
        self.forwarded.count(account, link.kind, bytes);
        true
    }

    /// Sends a message of a stream to a leafnode of the account that imports it, under the subject
    /// there.
    #[cold]
    fn forward_imported(
        &mut self,
        stager: &mut Stager,
        shadow: &Shadow,
        origin: &Origin<'_>,
        message: &Message<'_>,
        to: (&Arc<Link>, &[&[u8]]),
        share: Share<'_>,
    ) -> bool {
        let subject = shadow.import.delivered_subject(message.routed_by());
        let Some(message) = message.imported(shadow, &subject) else { return false };
        let hidden = self.tracer.take_if(|_| !shadow.import.wanted.allow_trace);
        let sent = hidden.as_ref().is_some_and(|tracer| tracer.only)
            || confine_trace(
                shadow.import.wanted.allow_trace,
                &message,
                share,
                |message, share| {
                    self.forward_to(stager, &shadow.importer, origin, message, to, share)
                },
            );
        if hidden.is_some() {
            self.tracer = hidden;
        }
        sent
    }

    /// Sends a traced message to another server, with its hop number in a header.
    #[cold]
    fn forward_traced(
        &mut self,
        stager: &mut Stager,
        account: &Account,
        origin: &Origin<'_>,
        message: &Message<'_>,
        (link, queues): (&Arc<Link>, &[&[u8]]),
        share: Share<'_>,
    ) -> Option<usize> {
        const NOT_SENT: &str = "Not delivered because remote does not support message tracing";
        const NO_TRACE: &str = "Message delivered but remote does not support message tracing so \
                                no trace event generated from there";
        const DENIED: &str = "Not delivered because publish denied for this subject";

        let mut tracer = self.tracer.take()?;
        let (sent, hop, error) = if link.traces {
            let hop = tracer.next_hop();
            let (header, rest) = message.payload_crlf.split_at(message.header_len);
            let header = headers::set(header, HOP.as_bytes(), hop.as_bytes());
            let owned = OwnedMessage::with_rest(&header, rest);
            let message = Message { far_reply: message.far_reply, ..owned.instead_of(message) };
            let mut share = || owned.payload();
            let sent = link.send(stager, account, origin, &message, queues, &mut share);
            (sent, hop, if sent.is_some() { "" } else { DENIED })
        } else if tracer.only {
            (None, String::new(), NOT_SENT)
        } else {
            let sent = link.send(stager, account, origin, message, queues, share);
            (sent, String::new(), if sent.is_some() { NO_TRACE } else { DENIED })
        };

        tracer.forwarded(link, account, hop, error);
        self.tracer = Some(tracer);
        sent
    }
}
