//! The part of a delivery that goes to other servers: each link gets one copy of a message, with
//! the queue groups that were chosen for that link.

use super::imports::through_stream_import;
use super::owned::confine_trace;
use super::sender::stamp_imported;
use super::subjects::Listener;
use super::{Fanout, Kind, Message, Origin, OwnedMessage, Share};
use crate::account::{Account, LinkTraffic, TrafficBatch};
use crate::message_trace::HOP;
use crate::peers::Link;
use crate::subscription::{Destination, Shadow, Subscription};
use ::sublist::Subscription as _;
use ::sublist::subject::subject_has_wildcard;
use cluster_links::forwarding::{Side, Target, takes};
use eventloop::Stager;
use parser::headers;
use smallvec::SmallVec;
use std::sync::Arc;

/// A connection to another server that gets the message.
pub(super) struct LinkTarget<'m> {
    link: &'m Arc<Link>,
    /// Set for a leafnode of another account, which imports the message as a stream.
    shadow: Option<&'m Shadow>,
    /// A matching subscription behind the link. For a message that [shows a forbidden
    /// subject](Origin::shows_forbidden), a literal subscription is preferred.
    subscription: Option<&'m Subscription>,
    queues: SmallVec<&'m [u8], 2>,
}

pub(super) type LinkTargets<'m> = SmallVec<LinkTarget<'m>, 2>;

/// The maximum number of sums in [`ForwardedTraffic`]. The limit is needed because the sums are
/// searched for each message, and a thread may serve thousands of accounts between two hand-overs.
const MAX_SUMS: usize = 8;

/// The traffic that one thread has sent to other servers and not yet added to the shared counters.
#[derive(Default)]
pub(super) struct ForwardedTraffic {
    /// For the server's counters.
    total: TrafficBatch,
    /// For the accounts' counters: one sum for each account and kind of link.
    sums: SmallVec<(Arc<LinkTraffic>, Kind, TrafficBatch), MAX_SUMS>,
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

/// Adds a subscription's link to the targets of the message.
#[inline]
pub(super) fn add_link<'m>(
    targets: &mut LinkTargets<'m>,
    subscription: &'m Subscription,
    queue: Option<&'m [u8]>,
    origin: &Origin<'_>,
) {
    let Some(link) = subscription.link() else { return };
    let shadow = shadow_of(subscription);
    // The leafnode knows a share by its name in the importing account.
    let queue = match (queue, shadow) {
        (Some(_), Some(shadow)) => shadow.parent.queue(),
        _ => queue,
    };
    let import = |shadow: Option<&Shadow>| shadow.map(|shadow| Arc::as_ptr(&shadow.import));
    let is_same = |target: &&mut LinkTarget<'m>| {
        Arc::ptr_eq(target.link, link) && import(target.shadow) == import(shadow)
    };
    match targets.iter_mut().find(is_same) {
        Some(target) => {
            target.queues.extend(queue);
            // The link gets only one copy. Prefer a literal subscription, because its subscriber
            // may be waiting for a delivery.
            if origin.shows_forbidden && !subject_has_wildcard(filter_of(subscription)) {
                target.subscription = Some(subscription);
            }
        }
        None => {
            let queues = queue.into_iter().collect();
            targets.push(LinkTarget { link, shadow, subscription: Some(subscription), queues });
        }
    }
}

/// Returns the subject to which the other server has subscribed, even if an import has renamed the
/// subject here.
fn filter_of(subscription: &Subscription) -> &[u8] {
    shadow_of(subscription).map_or(subscription, |shadow| &shadow.parent).subject()
}

/// Adds a link whose interest may not have arrived yet, unless the link is already a target.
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
        targets.push(LinkTarget {
            link,
            shadow: None,
            subscription: None,
            queues: SmallVec::new(),
        });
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

impl LinkTarget<'_> {
    /// See [`Message::concealed_from`]. Servers of this implementation get the mark instead, and
    /// then decide separately for each of their receivers.
    #[inline]
    fn concealed<'a>(
        &self,
        account: &Account,
        origin: &Origin<'_>,
        message: &Message<'a>,
    ) -> Option<Message<'a>> {
        if !origin.shows_forbidden || self.link.has_extensions {
            return None;
        }
        message.concealed_from(Listener::Filter(filter_of(self.subscription?)), account, origin)
    }
}

impl Fanout {
    /// Adds the traffic sent to other servers since the last call to the counters of the accounts.
    #[inline]
    pub fn count_forwarded(&mut self) {
        self.forwarded.add_to_accounts();
    }

    /// Like [`Fanout::count_forwarded`]; also takes the total for the server's counters.
    pub fn take_forwarded(&mut self) -> TrafficBatch {
        self.count_forwarded();
        std::mem::take(&mut self.forwarded.total)
    }

    /// Sends the message on these connections. Returns whether any connection accepted the message.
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
            // Forward to gateways last, so that they get the highest hop numbers in the trace.
            links.sort_by_key(|target| target.link.kind == Kind::Gateway);
        }
        let mut any = false;
        for target in &*links {
            any |= match target.shadow {
                None if origin.shows_forbidden => {
                    self.forward_concealed(stager, account, origin, message, target, &mut *share)
                }
                None => {
                    let is_twin = |route: &&Arc<Link>| {
                        route.kind == target.link.kind && route.name_hash == target.link.name_hash
                    };
                    let twin = self.preferred_routes.iter().find(is_twin).cloned();
                    let to = (twin.as_ref().unwrap_or(target.link), target.queues.as_slice());
                    self.forward_to(stager, account, origin, message, to, &mut *share)
                }
                Some(shadow) => {
                    self.forward_imported(stager, shadow, origin, message, target, &mut *share)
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

    /// Sends a delivery that [shows a forbidden subject](Origin::shows_forbidden).
    #[cold]
    fn forward_concealed(
        &mut self,
        stager: &mut Stager,
        account: &Account,
        origin: &Origin<'_>,
        message: &Message<'_>,
        target: &LinkTarget<'_>,
        share: Share<'_>,
    ) -> bool {
        let concealed = target.concealed(account, origin, message);
        let message = concealed.as_ref().unwrap_or(message);
        self.forward_to(stager, account, origin, message, (target.link, &target.queues), share)
    }

    /// Sends a message of an exported stream to a leafnode of the importing account, under the
    /// subject that the message has in that account.
    #[cold]
    fn forward_imported(
        &mut self,
        stager: &mut Stager,
        shadow: &Shadow,
        origin: &Origin<'_>,
        message: &Message<'_>,
        target: &LinkTarget<'_>,
        share: Share<'_>,
    ) -> bool {
        let subject = shadow.import.delivered_subject(message.routed_by());
        let Some((origin, message)) = through_stream_import(shadow, origin, message, &subject)
        else {
            return false;
        };
        let importer = &shadow.importer;
        let message = target.concealed(importer, &origin, &message).unwrap_or(message);

        // The trace ends here even with `allow_trace`: the leafnode would publish its part in the
        // importer's account, on a subject that the exporter has chosen.
        let tracer = self.tracer.take();
        let to = (target.link, target.queues.as_slice());
        let sent = tracer.as_ref().is_some_and(|tracer| tracer.only)
            || confine_trace(importer, false, &message, share, |message, share| {
                stamp_imported(
                    &shadow.import.exporter,
                    importer,
                    message,
                    share,
                    |message, share| self.forward_to(stager, importer, &origin, message, to, share),
                )
            });
        self.tracer = tracer;

        if sent
            && shadow.import.wanted.allow_trace
            && let Some(tracer) = &mut self.tracer
        {
            tracer.forwarded(target.link, importer, String::new(), "");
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
