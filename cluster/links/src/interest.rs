//! Interest propagation to other servers.
//!
//! The driver reads an account's changes from its `sublist::tally`. These methods return whether
//! the peer knows of each subscription, and the driver stores that result in the tally.

use super::leafnodes::UNNAMED_ORIGIN;
use super::permissions::Permissions;
use super::routes::{Registration, RouteSlot};
use parser::link::encode::InterestLine;
use std::collections::HashMap;

/// The key under which subscriptions are combined for propagation: subject, queue group and origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InterestKey<'a> {
    /// The subject.
    pub subject: &'a [u8],
    /// The queue group, if any.
    pub queue: Option<&'a [u8]>,
    /// The leaf cluster that the subscriptions are on, or empty.
    pub origin: &'a [u8],
}

/// The subject, followed by a space and the queue group if there is one.
type Key = Box<[u8]>;

fn key(what: &InterestKey<'_>) -> Key {
    match what.queue {
        None => what.subject.into(),
        Some(queue) => [what.subject, b" ", queue].concat().into(),
    }
}

/// The interest of all origins in one subject or queue group.
#[derive(Clone, Debug, Default)]
struct MergedEntry {
    /// The number of origins with this interest.
    parts: u32,
    /// Members of the queue group.
    weight: u32,
}

/// The interest sent to a peer that does not distinguish origins: subscriptions that differ only in
/// origin are merged.
#[derive(Clone, Debug, Default)]
pub struct MergedInterest {
    told: HashMap<Key, MergedEntry>,
    /// The weight that each origin adds to a queue group.
    weights: HashMap<(Key, Box<[u8]>), u32>,
}

/// The update to send after a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InterestUpdate {
    /// No update is needed.
    None,
    /// The interest is new. Carries the weight of a queue group.
    Begins(u32),
    /// The weight of a queue group has changed.
    Weighs(u32),
    /// The interest is gone.
    Ends,
}

impl MergedInterest {
    /// Whether the peer knows of no interest.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.told.is_empty() && self.weights.is_empty()
    }

    /// Records the new `count` of `what`; `known` means that the previous count was not zero.
    pub fn change(&mut self, what: &InterestKey<'_>, count: u32, known: bool) -> InterestUpdate {
        if count == 0 && !known {
            return InterestUpdate::None;
        }

        let key = key(what);
        let before = if what.queue.is_some() {
            let place = (key.clone(), what.origin.into());
            if count == 0 { self.weights.remove(&place) } else { self.weights.insert(place, count) }
        } else {
            None
        };

        let one = self.told.entry(key.clone()).or_default();
        let is_new = one.parts == 0;
        one.parts = (one.parts + u32::from(count > 0)).saturating_sub(u32::from(known));
        let weight = one.weight;
        if what.queue.is_some() {
            one.weight = weight.saturating_sub(before.unwrap_or(0)).saturating_add(count);
        }

        let now = one.weight;
        if one.parts == 0 {
            self.told.remove(&key);
            InterestUpdate::Ends
        } else if is_new {
            InterestUpdate::Begins(now)
        } else if now != weight {
            InterestUpdate::Weighs(now)
        } else {
            InterestUpdate::None
        }
    }
}

/// Encodes interest updates for one route.
#[derive(Clone, Debug, Default)]
pub struct RouteInterestEncoder {
    names_account: bool,
    takes_origins: bool,
    takes_origins_at_the_end: bool,
    /// The merged interest by account, for a peer before 2.15. Such a peer treats the interest of
    /// some leafnodes as this server's own interest, so the peer must not be sent an unsubscribe
    /// until both have ended.
    merged: Option<HashMap<String, MergedInterest>>,
    permissions: Permissions,
}

impl RouteInterestEncoder {
    /// Creates the encoder for a route that was registered.
    #[must_use]
    pub fn new(registration: &Registration, permissions: Permissions) -> RouteInterestEncoder {
        RouteInterestEncoder {
            names_account: !matches!(registration.slot, RouteSlot::Account(_)),
            takes_origins: registration.takes_origins,
            takes_origins_at_the_end: registration.takes_origins_at_the_end,
            merged: (!registration.takes_unnamed_origin).then(HashMap::new),
            permissions,
        }
    }

    /// Replaces the permissions. The caller must then go through all interest again.
    pub fn set_permissions(&mut self, permissions: Permissions) {
        self.permissions = permissions;
    }

    /// Forgets the interest that was sent for an earlier account with the same name.
    pub fn begin(&mut self, account: &str) {
        if let Some(accounts) = &mut self.merged {
            accounts.remove(account);
        }
    }

    /// Like [`RouteInterestEncoder::notify`], but also resends interest that the peer already
    /// knows.
    pub fn repeat(
        &mut self,
        out: &mut Vec<u8>,
        account: &str,
        what: &InterestKey<'_>,
        count: u32,
        known: bool,
    ) -> bool {
        let start = out.len();
        let knows = self.notify(out, account, what, count, known);
        if knows && out.len() == start {
            let line = self.line(account, what);
            let merged = self.merged(account, &line).and_then(|merged| merged.told.get(&key(what)));
            line.subscribe(out, !line.origin.is_empty(), merged.map_or(count, |one| one.weight));
        }
        knows
    }

    /// Appends the interest update, if any, for the new `count` of `what`. Returns whether the peer
    /// now knows of this interest.
    pub fn notify(
        &mut self,
        out: &mut Vec<u8>,
        account: &str,
        what: &InterestKey<'_>,
        count: u32,
        known: bool,
    ) -> bool {
        let mut line = self.line(account, what);
        let leaf = !line.origin.is_empty();
        let count = if self.permissions.imports(what.subject) { count } else { 0 };
        let update = match (self.merged(account, &line), count, known) {
            (Some(merged), ..) => merged.change(what, count, known),
            (None, 0, true) => InterestUpdate::Ends,
            (None, 1.., false) => InterestUpdate::Begins(count),
            (None, 1.., true) if what.queue.is_some() => InterestUpdate::Weighs(count),
            (None, ..) => InterestUpdate::None,
        };

        match update {
            InterestUpdate::None => {}
            InterestUpdate::Begins(weight) | InterestUpdate::Weighs(weight) => {
                line.subscribe(out, leaf, weight)
            }
            InterestUpdate::Ends => {
                if !self.takes_origins_at_the_end {
                    line.origin = b"";
                }
                line.unsubscribe(out, leaf);
            }
        }
        count > 0
    }

    fn line<'a>(&self, account: &'a str, what: &InterestKey<'a>) -> InterestLine<'a> {
        let knows_origin =
            self.takes_origins && (self.merged.is_none() || what.origin != UNNAMED_ORIGIN);
        InterestLine {
            origin: if knows_origin { what.origin } else { b"" },
            account: if self.names_account { account.as_bytes() } else { b"" },
            subject: what.subject,
            queue: what.queue,
        }
    }

    /// Returns the table that sums the interest of all origins which share this protocol line, or
    /// `None` if the line cannot be shared.
    fn merged(&mut self, account: &str, line: &InterestLine<'_>) -> Option<&mut MergedInterest> {
        if !line.origin.is_empty() {
            return None;
        }
        let accounts = self.merged.as_mut()?;
        Some(accounts.entry(account.to_owned()).or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: InterestKey<'_> = InterestKey { subject: b"foo", queue: None, origin: b"" };

    fn told(
        encoder: &RouteInterestEncoder,
        what: InterestKey<'_>,
        count: u32,
        known: bool,
    ) -> (String, bool) {
        let mut out = Vec::new();
        let knows = encoder.clone().notify(&mut out, "A", &what, count, known);
        (String::from_utf8(out).expect("text").replace("\r\n", ";"), knows)
    }

    #[test]
    fn interest_updates_on_a_route_have_the_expected_lines() {
        let all = RouteInterestEncoder {
            names_account: true,
            takes_origins: true,
            takes_origins_at_the_end: true,
            merged: None,
            permissions: Permissions::default(),
        };
        let for_one = RouteInterestEncoder { names_account: false, ..all.clone() };
        let older = RouteInterestEncoder { takes_origins_at_the_end: false, ..all.clone() };
        let oldest = RouteInterestEncoder { takes_origins: false, ..older.clone() };
        let group = InterestKey { queue: Some(b"q"), ..PLAIN };
        let edge = InterestKey { origin: b"edge", ..PLAIN };
        let table = [
            (&all, PLAIN, 2, false, "RS+ A foo;", true),
            (&all, PLAIN, 2, true, "", true),
            (&all, PLAIN, 0, true, "RS- A foo;", false),
            (&all, PLAIN, 0, false, "", false),
            (&all, group, 2, true, "RS+ A foo q 2;", true),
            (&all, group, 0, true, "RS- A foo q;", false),
            (&all, edge, 1, false, "LS+ edge A foo;", true),
            (&all, edge, 0, true, "LS- edge A foo;", false),
            (&older, edge, 0, true, "LS- A foo;", false),
            (&oldest, edge, 1, false, "RS+ A foo;", true),
            (&oldest, edge, 0, true, "RS- A foo;", false),
            (&for_one, group, 1, false, "RS+ foo q 1;", true),
        ];
        for (encoder, what, count, known, line, knows) in table {
            assert_eq!(told(encoder, what, count, known), (line.to_owned(), knows), "{line}");
        }
    }

    #[test]
    fn interest_that_is_no_longer_imported_is_withdrawn() {
        let mut encoder =
            RouteInterestEncoder { names_account: true, ..RouteInterestEncoder::default() };
        let deny =
            parser::compat::json_read::SubjectLists { allow: vec![], deny: vec!["foo".into()] };
        encoder.set_permissions(Permissions { import: Some(deny), export: None });
        assert_eq!(told(&encoder, PLAIN, 1, true), ("RS- A foo;".to_owned(), false));
        assert_eq!(told(&encoder, PLAIN, 1, false), (String::new(), false));
    }
}
