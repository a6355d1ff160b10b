//! Mirrors and sources. A copy takes each message of its origin before the next request comes.

use super::stream::{ANY_IDENTITY, SOURCE};
use super::{Body, Model, Predicted, Stream, Unpredictable, Window, unpredictable_if};
use crate::Time;
use crate::ledger::rules::{Origin, Retention, StreamRules, limit, matches};
use serde_json::Value;
use std::rc::Rc;
use std::time::Duration;

/// How much later than its origin a source may store a message. A source gives a message its own
/// timestamp. If the source must reconnect first, the source waits up to 2.2 s, and then for the reply.
/// That also happens without a fault: the first message of an origin's leader begins an epoch, which
/// a durable consumer on another server could not tell the source in advance.
pub(crate) const SOURCE_LAG: Duration = Duration::from_millis(2_500);

impl Model {
    /// Each copy with each of its origins.
    fn links(&self) -> Vec<(String, Origin)> {
        let mut links = Vec::new();
        for (name, copy) in &self.streams {
            links.extend(copy.rules.limits.origins.iter().map(|it| (name.clone(), it.clone())));
        }
        links
    }

    /// Returns the error code if a mirror or source has a smaller `max_msg_size` than an origin.
    pub(super) fn origin_error(&self, config: &Value) -> Option<u64> {
        let rules = StreamRules::new(config);
        let origins = rules.limits.origins.iter().filter_map(|it| self.streams.get(&it.name));
        let mut sizes = origins.map(|origin| limit(&origin.config["max_msg_size"]));
        let is_smaller = sizes.any(|size| size < u64::MAX && limit(&config["max_msg_size"]) < size);
        is_smaller.then_some(if rules.is_mirror { 10030 } else { 10046 })
    }

    pub(super) fn assume_copies_are_current(&mut self) -> Predicted {
        for (name, link) in self.links() {
            let origin = self.origin(&link)?;
            let (last, offered) =
                (origin.last_sequence, Vec::from_iter(origin.messages.keys().copied()));
            let copy = self.streams.get_mut(&name).expect("a link has its copy");
            unpredictable_if(copy.rules.may_refuse(), "a copy may be full")?;
            if copy.rules.limits.retention == Retention::Interest && !copy.rules.is_mirror {
                copy.unwanted
                    .extend(offered.into_iter().map(|at| (link.name.clone(), at, Time::ZERO)));
            }
            copy.positions.insert(link.name, last);
        }
        Ok(())
    }

    /// Records that all sources have reached their origins again by the end of an outage.
    pub(crate) fn resume_sources(&mut self, outage: Window, has_crashed: bool) -> Predicted {
        // No stored message records these positions. See `docs/limitations.md`.
        // An origin may not have heard yet that a message of this outage was copied.
        let may_read_again =
            self.streams.values().flat_map(|it| &it.unwanted).any(|(name, at, sent)| {
                *sent >= outage.earliest
                    || self.streams.get(name).is_some_and(|origin| origin.messages.contains_key(at))
            });
        unpredictable_if(
            has_crashed && may_read_again,
            "a source may read unwanted messages again",
        )?;

        for entry in self.streams.values_mut().flat_map(|it| it.messages.values_mut()) {
            if entry.stored.earliest >= outage.earliest && entry.body.headers.contains_key(SOURCE) {
                entry.stored.latest = outage.latest + self.slack + SOURCE_LAG;
            }
        }
        Ok(())
    }

    fn origin(&self, link: &Origin) -> Predicted<&Stream> {
        self.streams.get(&link.name).ok_or(Unpredictable("a copy has no origin"))
    }

    /// Gives all copies the new messages of their origins.
    pub(super) fn copy(&mut self, when: Window) -> Predicted {
        let links = self.links();
        for (name, stream) in &mut self.streams {
            let own = links.iter().filter(|(_, link)| link.name == *name);
            stream.readers = own.map(|(_, link)| link.filter.clone()).collect();
            stream.has_had_reader |= !stream.readers.is_empty();
        }

        // A copy of a copy needs a further round.
        let mut fed = Vec::new();
        for (name, link) in links.iter().cycle().take(links.len() * links.len()) {
            if self.follow(name, link, when)? {
                unpredictable_if(fed.contains(&name), "two origins feed a copy at once")?;
                fed.push(name);
            }
        }
        Ok(())
    }

    /// Returns whether the origin had messages for the copy.
    fn follow(&mut self, name: &str, link: &Origin, when: Window) -> Predicted<bool> {
        let origin = self.origin(link)?;
        let position = self.streams[name].positions.get(&link.name).copied().unwrap_or(0);
        let is_due = |sequence: u64, body: &Body| {
            sequence > position && matches(&link.filter, &body.subject)
        };
        let is_overtaken = origin.removed.iter().any(|(sequence, body)| is_due(*sequence, body));
        unpredictable_if(is_overtaken, "a limit may overtake a copy")?;
        let has_rival = origin.rules.limits.retention == Retention::WorkQueue
            && origin.readers.len() + origin.consumers.len() > 1;
        unpredictable_if(has_rival, "a copy competes for the jobs of a work queue")?;

        let later = origin.messages.range(position + 1..);
        let due = later.filter(|(sequence, it)| is_due(**sequence, &it.body));
        let due = Vec::from_iter(due.map(|(at, it)| (*at, it.body.clone(), it.stored)));
        let (last, reach) = (origin.last_sequence, origin.highest_sequence());

        let copy = self.streams.get_mut(name).expect("a link has its copy");
        copy.positions.insert(link.name.clone(), last);
        if copy.rules.is_mirror {
            copy.may_skip_to = reach;
        }
        for (sequence, body, stored) in &due {
            let mut body = Body::clone(body);
            let is_instruction = |name: &str| {
                ["Nats-Expected-", "Nats-Batch-"].iter().any(|it| name.starts_with(it))
            };
            body.headers.retain(|name, _| !is_instruction(name));
            if copy.rules.is_mirror {
                copy.last_sequence = sequence - 1;
                copy.store_copied(Rc::new(body), *stored, when)?;
            } else {
                let filter = if link.filter.is_empty() { ">" } else { &link.filter };
                let source =
                    format!("{} {sequence} {filter} > {} {ANY_IDENTITY}", link.name, body.subject);
                body.headers.insert(SOURCE.to_owned(), source);
                if copy.wants(&body.subject) {
                    copy.unwanted.retain(|(origin, ..)| *origin != link.name);
                } else {
                    copy.unwanted.push((link.name.clone(), *sequence, when.earliest));
                }
                copy.store_copied(Rc::new(body), when.extended_by(self.slack + SOURCE_LAG), when)?;
            }
        }
        Ok(!due.is_empty())
    }
}
