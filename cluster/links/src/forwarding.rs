//! Which connections a message is forwarded to.
//!
//! Local subscriptions always get the message. For other servers: a message crosses at most one
//! route, never returns to the leaf cluster it came from, and reaches one member of each queue
//! group, preferring nearer members. Only a message whose queue member has left crosses further
//! routes; see [`Detours`].

/// A mark that is appended to the queue groups of a message once for each of its [`Detours`]. The
/// mark is the same name twice. A message lists each real queue group only once, so no subscriber
/// can forge the mark.
const GROUPS_ONLY_MARK: [&[u8]; 2] = [b"$GROUPS", b"$GROUPS"];
/// The maximum number of detours. Without a limit, members that stay subscribed but refuse a
/// message, for example because of their permissions, would make the message circulate forever.
/// Members that leave cause only a few detours, because interest updates travel ahead of the
/// message.
const MAX_DETOURS: u8 = 16;

/// The number of times that a message was forwarded since it failed to reach a queue member. After
/// the first detour, the message is only for the named groups, because all other receivers have
/// already received it from its origin.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Detours(u8);

impl Detours {
    /// Removes the marks from the queue groups of a received message, and counts them.
    #[inline]
    #[must_use]
    pub fn take(queues: &mut &[&[u8]]) -> Detours {
        let mut count = 0_u8;
        while let Some(rest) = queues.strip_suffix(GROUPS_ONLY_MARK.as_slice()) {
            *queues = rest;
            count = count.saturating_add(1);
        }
        Detours(count)
    }

    /// Whether the message is for its queue groups only.
    #[inline]
    #[must_use]
    pub fn is_groups_only(self) -> bool {
        self.0 > 0
    }

    /// Returns whether the message has reached the maximum number of detours.
    #[must_use]
    pub fn is_exhausted(self) -> bool {
        self.0 >= MAX_DETOURS
    }

    /// Whether sending the message to a queue member behind `to` is a detour.
    #[inline]
    #[must_use]
    pub fn needs_mark(self, source: &Source<'_>, to: Side) -> bool {
        self.is_groups_only()
            || (source.side == Side::Route && to == Side::Route && !source.any_route)
    }

    /// Returns the queue groups to name on the next detour.
    #[cold]
    #[must_use]
    pub fn mark<'a>(self, queues: &[&'a [u8]]) -> Vec<&'a [u8]> {
        let mut marked = queues.to_vec();
        for _ in 0..=self.0 {
            marked.extend(GROUPS_ONLY_MARK);
        }
        marked
    }
}

/// The kind of connection that a message comes from or goes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// A client or a part of this server.
    Local,
    /// A route.
    Route,
    /// A gateway.
    Gateway,
    /// A leafnode connection.
    Leaf {
        /// The id of the connection.
        id: u64,
        /// Whether this server is the hub of the connection.
        hub: bool,
    },
}

/// Where a message comes from.
#[derive(Clone, Copy, Debug)]
pub struct Source<'a> {
    /// The connection.
    pub side: Side,
    /// The leaf cluster that the message comes from, or empty.
    pub cluster: &'a [u8],
    /// The message is a reply whose real subject was restored here (from a `_GR_.` prefix or
    /// another account), so it may cross another route or gateway.
    pub any_route: bool,
}

/// A subscription of another server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target<'a> {
    /// The connection.
    pub side: Side,
    /// The subscription's leaf cluster, or empty: the remote cluster of a leafnode connection, or
    /// the origin announced over a route.
    pub cluster: &'a [u8],
    /// The distance to a gateway, in any unit.
    pub distance: u64,
    /// The connection's permissions deny this message to this subscription.
    pub denied: bool,
    /// Whether the connection has fallen silent, in which case a queue group prefers every other
    /// member.
    pub is_suspect: bool,
}

impl Source<'_> {
    fn is_from(&self, cluster: &[u8]) -> bool {
        !self.cluster.is_empty() && self.cluster == cluster
    }

    fn is_local_or_leaf(&self) -> bool {
        matches!(self.side, Side::Local | Side::Leaf { .. })
    }

    fn is_spoke(&self) -> bool {
        matches!(self.side, Side::Leaf { hub: false, .. })
    }
}

/// Returns whether a subscription without a queue group gets the message. `is_response` means that
/// the message is a response from another account's service.
#[must_use]
pub fn takes(source: &Source<'_>, target: &Target<'_>, is_response: bool) -> bool {
    match target.side {
        Side::Local => true,
        Side::Route => source.any_route || (source.side != Side::Route && !source.is_spoke()),
        // Each server has its own gateway connections.
        Side::Gateway => source.is_local_or_leaf() || (source.any_route && !is_response),
        Side::Leaf { hub, .. } => {
            source.side != target.side
                && (source.side != Side::Route || hub || is_response)
                && !source.is_from(target.cluster)
        }
    }
}

/// How to treat one member while searching a queue group for a receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Deliver locally. If that succeeds, the group is served.
    Deliver,
    /// Forward to this member. The group is served.
    Choose,
    /// Use this member if no other member takes the message.
    Fallback,
    /// A fallback that takes precedence over a route.
    BetterFallback,
    /// Use this member if no member in this cluster takes the message. The nearest such member is
    /// chosen.
    LastResort,
    /// Skip this member.
    Skip,
}

/// Decides how to treat the queue member `target`.
#[must_use]
pub(crate) fn validate_member(source: &Source<'_>, target: &Target<'_>) -> Verdict {
    let leaf = matches!(target.side, Side::Leaf { .. });
    if target.side == Side::Local {
        return Verdict::Deliver;
    }
    if target.denied || (leaf && target.side == source.side) {
        return Verdict::Skip;
    }
    if target.side == Side::Gateway {
        let from_here = source.is_local_or_leaf() || source.any_route;
        return if from_here { Verdict::LastResort } else { Verdict::Skip };
    }

    if source.side == Side::Route {
        // The sending server chose this server: prefer local members, then a leafnode, then another
        // route.
        return match leaf {
            true if source.is_from(target.cluster) => Verdict::Skip,
            true => Verdict::BetterFallback,
            false => Verdict::Fallback,
        };
    }

    if !leaf && source.is_spoke() {
        // Every server of a leaf cluster has its own connection to the hub.
        return Verdict::Skip;
    }
    let from_leaf = matches!(source.side, Side::Leaf { .. });
    if leaf && (from_leaf || source.side == Side::Local) {
        return if from_leaf && source.is_from(target.cluster) {
            Verdict::Skip
        } else {
            Verdict::Fallback
        };
    }
    match target.cluster.is_empty() {
        true => Verdict::Choose,
        false if source.is_from(target.cluster) => Verdict::Skip,
        false => Verdict::Fallback,
    }
}

/// The receiver of a queue group's message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueReceiver<M> {
    /// A local member has received the message.
    Here,
    /// A member on another server.
    There(M),
    /// No member receives the message.
    Nobody,
}

/// Picks the receiver in a queue group, visiting each member once from `start`. `deliver` delivers
/// to a local member and returns whether it succeeded. With a random `start` and `seed`, members of
/// equal rank get equal shares.
///
/// If a routed message arrives after the local members have left, the message is forwarded to a
/// member on another server, unless `bars_detour` returns `true` for that member. A server that
/// does not support [`Detours`] would deliver a duplicate to its plain subscriptions. With
/// [`Source::any_route`], this server is the message's origin, so one copy serves both the queue
/// group and the plain subscriptions.
#[inline]
pub fn serve_group<'m, M>(
    source: &Source<'_>,
    members: &'m [M],
    start: usize,
    seed: u64,
    describe: impl Fn(&'m M) -> Target<'m>,
    mut deliver: impl FnMut(&'m M) -> bool,
    bars_detour: impl Fn(&'m M) -> bool,
) -> QueueReceiver<&'m M> {
    let rank = |target: &Target<'_>| match validate_member(source, target) {
        Verdict::Skip => None,
        // Members behind another route get no rank. They are considered below, and only if they are
        // needed.
        Verdict::Fallback if source.side == Side::Route => None,
        _ if target.is_suspect => Some(Rank::Suspect),
        Verdict::Deliver | Verdict::Choose => Some(Rank::Preferred),
        Verdict::Fallback | Verdict::BetterFallback => Some(Rank::Fallback),
        Verdict::LastResort => Some(Rank::Gateway { distance: target.distance }),
    };
    // If the search skips members, the next eligible member would get their share of the messages
    // as well as its own. To avoid that, draw a random member of the same rank.
    let redraw =
        |wanted| draws(members, seed).find(|member| rank(&describe(member)) == Some(wanted));
    let mut serve = |member, side| match side {
        Side::Local => deliver(member).then_some(QueueReceiver::Here),
        _ => Some(QueueReceiver::There(member)),
    };

    let mut best: Option<(Rank, usize, &'m M)> = None;
    let mut has_redrawn = false;
    let (before, after) = members.split_at(start.min(members.len()));
    for (skipped, member) in after.iter().chain(before).enumerate() {
        let target = describe(member);
        match rank(&target) {
            Some(Rank::Preferred) => {
                if skipped > 0
                    && !std::mem::replace(&mut has_redrawn, true)
                    && let Some(drawn) =
                        redraw(Rank::Preferred).filter(|drawn| !std::ptr::eq(*drawn, member))
                    && let Some(served) = serve(drawn, describe(drawn).side)
                {
                    return served;
                }
                if let Some(served) = serve(member, target.side) {
                    return served;
                }
            }
            Some(rank) if best.is_none_or(|(best, ..)| rank < best) => {
                best = Some((rank, skipped, member))
            }
            _ => {}
        }
    }

    let is_other_route = |member: &&'m M| {
        validate_member(source, &describe(member)) == Verdict::Fallback
            && (source.any_route || !bars_detour(member))
    };
    let found = best.map(|(.., member)| member);
    let chosen = match best {
        Some((Rank::Fallback, 0, _)) => found,
        Some((Rank::Fallback, ..)) => redraw(Rank::Fallback).or(found),
        _ if source.side == Side::Route => {
            let mut detours = after.iter().chain(before).filter(is_other_route);
            let responsive = detours.clone().find(|member| !describe(member).is_suspect);
            responsive.or(found).or_else(|| detours.next())
        }
        _ => found,
    };
    chosen.map_or(QueueReceiver::Nobody, QueueReceiver::There)
}

/// The order in which members of a queue group are considered.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Preferred,
    Fallback,
    Gateway { distance: u64 },
    Suspect,
}

/// Returns members from random slots. The number of draws is large enough that two given slots are
/// both missed in only one of 3,000 calls.
fn draws<M>(members: &[M], mut state: u64) -> impl Iterator<Item = &M> {
    (0..members.len().saturating_mul(4)).filter_map(move |_| {
        // Knuth's linear congruential generator. Its high bits are the most random.
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        members.get((((state >> 32) * members.len() as u64) >> 32) as usize)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL: Side = Side::Local;
    const ROUTE: Side = Side::Route;
    const GATEWAY: Side = Side::Gateway;
    const HUB: Side = Side::Leaf { id: 1, hub: true };
    const SPOKE: Side = Side::Leaf { id: 2, hub: false };

    impl<M> QueueReceiver<M> {
        /// Maps the remote member.
        fn map<T>(self, f: impl FnOnce(M) -> T) -> QueueReceiver<T> {
            match self {
                QueueReceiver::Here => QueueReceiver::Here,
                QueueReceiver::There(member) => QueueReceiver::There(f(member)),
                QueueReceiver::Nobody => QueueReceiver::Nobody,
            }
        }
    }

    fn source(side: Side, cluster: &'static str) -> Source<'static> {
        Source { side, cluster: cluster.as_bytes(), any_route: false }
    }

    fn to_cluster(side: Side, cluster: &'static [u8]) -> Target<'static> {
        Target { side, cluster, distance: 0, denied: false, is_suspect: false }
    }

    /// Other clusters get only the messages that no member in this cluster takes, and the nearest
    /// cluster is chosen.
    #[test]
    fn queue_member_behind_a_gateway_is_the_last_choice() {
        let far = |distance| Target { distance, ..to_cluster(GATEWAY, b"") };
        let (leaf, members) = (to_cluster(HUB, b"edge"), [far(7), far(3), far(5)]);
        let serve = |from: Side, members: &[Target<'static>]| {
            serve_group(&source(from, ""), members, 0, 0, |m| *m, |_| false, |_| false).map(|m| *m)
        };
        assert_eq!(serve(LOCAL, &members), QueueReceiver::There(far(3)));
        assert_eq!(serve(LOCAL, &[far(1), leaf]), QueueReceiver::There(leaf));
        assert_eq!(serve(ROUTE, &members), QueueReceiver::Nobody);
        assert_eq!(serve(GATEWAY, &members), QueueReceiver::Nobody);
    }

    #[test]
    fn queue_member_behind_a_suspect_link_is_the_last_choice() {
        let sides = [ROUTE, GATEWAY, HUB, SPOKE];
        for from in [LOCAL, ROUTE, GATEWAY, HUB, SPOKE] {
            let serve = |members: &[Target<'static>], start| {
                serve_group(&source(from, ""), members, start, 0, |m| *m, |_| true, |_| false)
                    .map(|member| *member)
            };
            let eligible = sides.map(|side| to_cluster(side, b"")).into_iter();
            let eligible: Vec<_> =
                eligible.filter(|it| serve(&[*it], 0) != QueueReceiver::Nobody).collect();
            for member in &eligible {
                let suspect = Target { is_suspect: true, ..*member };
                assert_eq!(serve(&[suspect], 0), QueueReceiver::There(suspect), "{from:?}");
                for other in &eligible {
                    let served = [0, 1].map(|start| serve(&[suspect, *other], start));
                    assert_eq!(served, [QueueReceiver::There(*other); 2], "{from:?}, {suspect:?}");
                }
            }
        }
    }

    #[test]
    fn forwarding_to_plain_subscriptions_depends_on_the_source_and_target_connection() {
        // Each row has the source, and whether its message goes to a route, to a leafnode of which
        // this server is the hub, to a leafnode of which this server is the spoke, and to a
        // gateway.
        let table = [
            (LOCAL, true, true, true, true),
            (ROUTE, false, true, false, false),
            (GATEWAY, true, true, true, false),
            (HUB, true, false, true, true),
            (SPOKE, false, true, false, true),
        ];
        for (from, route, hub, spoke, gateway) in table {
            for (to, expected) in [(ROUTE, route), (HUB, hub), (SPOKE, spoke), (GATEWAY, gateway)] {
                let to = to_cluster(to, b"");
                assert_eq!(takes(&source(from, ""), &to, false), expected, "{from:?} to {to:?}");
            }
        }
        let spoke = to_cluster(SPOKE, b"");
        assert!(takes(&source(ROUTE, ""), &spoke, true), "an answer of a service finds its way");
    }

    /// Regression test: a reply from another cluster did not reach an inbox that was subscribed in
    /// a queue group, if the inbox's server also had a wildcard subscriber.
    #[test]
    fn routes_that_already_carry_a_message_filter_queue_members_like_plain_subscriptions() {
        let members = [to_cluster(ROUTE, b"")];
        for side in [LOCAL, ROUTE, GATEWAY, HUB] {
            for any_route in [false, true] {
                let from = Source { any_route, ..source(side, "") };
                let served = serve_group(&from, &members, 0, 0, |m| *m, |_| false, |_| true);
                assert_eq!(
                    served != QueueReceiver::Nobody,
                    takes(&from, &members[0], false),
                    "{from:?}"
                );
            }
        }
    }

    #[test]
    fn the_groups_only_marker_counts_reroutes_and_is_not_confused_with_a_queue_name() {
        let groups = [GROUPS_ONLY_MARK[0]];
        let mut detours = Detours::take(&mut groups.as_slice());
        assert!(!detours.is_groups_only());
        for _ in 0..MAX_DETOURS {
            assert!(!detours.is_exhausted());
            let marked = detours.mark(&groups);
            let mut queues = marked.as_slice();
            detours = Detours::take(&mut queues);
            assert!(detours.is_groups_only());
            assert_eq!(queues, groups);
        }
        assert!(detours.is_exhausted());
    }

    #[test]
    fn message_is_not_forwarded_back_to_its_origin_leaf_cluster() {
        let other = to_cluster(Side::Leaf { id: 3, hub: true }, b"edge");
        assert!(!takes(&source(HUB, "edge"), &other, false));
        assert!(!takes(&source(ROUTE, "edge"), &other, false));
        assert!(takes(&source(HUB, "other"), &other, false));
        assert_eq!(validate_member(&source(HUB, "edge"), &other), Verdict::Skip);
        assert_eq!(validate_member(&source(ROUTE, "edge"), &other), Verdict::Skip);
    }

    #[test]
    fn nearer_members_of_a_queue_group_come_first() {
        let route = to_cluster(ROUTE, b"");
        let for_leaf = to_cluster(ROUTE, b"edge");
        let leaf = to_cluster(Side::Leaf { id: 3, hub: true }, b"edge");
        for (from, to, expected) in [
            (LOCAL, route, Verdict::Choose),
            (LOCAL, for_leaf, Verdict::Fallback),
            (LOCAL, leaf, Verdict::Fallback),
            (ROUTE, route, Verdict::Fallback),
            (ROUTE, leaf, Verdict::BetterFallback),
            (GATEWAY, route, Verdict::Choose),
            (GATEWAY, leaf, Verdict::Fallback),
            (HUB, route, Verdict::Choose),
            (HUB, leaf, Verdict::Fallback),
            (SPOKE, route, Verdict::Skip),
            (SPOKE, leaf, Verdict::Fallback),
        ] {
            assert_eq!(validate_member(&source(from, ""), &to), expected, "{from:?} to {to:?}");
        }
        assert_eq!(validate_member(&source(HUB, "edge"), &for_leaf), Verdict::Skip);
    }

    #[test]
    fn a_queue_group_is_served_once_by_its_nearest_member() {
        let leaf = to_cluster(HUB, b"edge");
        let route = to_cluster(ROUTE, b"");
        let local = to_cluster(LOCAL, b"");
        let serve = |from: Side, members: &[Target<'static>], start, works: bool| {
            serve_group(&source(from, ""), members, start, 0, |m| *m, |_| works, |_| false)
                .map(|m| m.side)
        };
        assert_eq!(serve(ROUTE, &[route, leaf, local], 0, true), QueueReceiver::Here);
        assert_eq!(serve(ROUTE, &[route, leaf, local], 0, false), QueueReceiver::There(HUB));
        assert_eq!(serve(ROUTE, &[leaf, route], 0, false), QueueReceiver::There(HUB));
        assert_eq!(serve(LOCAL, &[leaf, route], 0, true), QueueReceiver::There(ROUTE));
        assert_eq!(serve(LOCAL, &[leaf, route, local], 1, true), QueueReceiver::There(ROUTE));
        assert_eq!(serve(LOCAL, &[leaf, route, local], 2, true), QueueReceiver::Here);
        assert_eq!(serve(LOCAL, &[leaf, local], 1, false), QueueReceiver::There(HUB));
        assert_eq!(serve(LOCAL, &[], 0, false), QueueReceiver::Nobody);
        assert_eq!(serve(ROUTE, &[route], 0, false), QueueReceiver::There(ROUTE));
        let alone = [route];
        let doubled = serve_group(&source(ROUTE, ""), &alone, 0, 0, |m| *m, |_| false, |_| true);
        assert_eq!(doubled, QueueReceiver::Nobody);
    }
}
