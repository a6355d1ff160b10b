//! Deliveries of a mirror's origin.

use super::delivery::Delivery;
use super::origin_gets::is_backfilling;
use crate::Stream;
use crate::apply::StorePosition;
use crate::message::{Inbound, Origin, Published, StreamEffect};
use bytes::Bytes;
use jetstream_api::headers;
use jetstream_api::types::StreamSequence;
use jetstream_store::Access;
use jetstream_store::error::StoreResult;
use jetstream_util::time::Timestamp;

/// A mirror that is fewer than this many messages behind may answer direct gets for its origin.
const CAUGHT_UP: u64 = 10;

impl Stream {
    /// Handles a message of the mirrored stream. The message keeps its sequence and timestamp.
    pub(super) fn mirror_delivered(&mut self, number: usize, message: Inbound, now: Timestamp) {
        let Some(link) = self.sourcing.link_mut(number) else { return };
        let Some(delivery) = Delivery::of_reply(&message.reply) else { return };
        if link.consumer != delivery.consumer || delivery.deliveries > 1 {
            return;
        }
        if link.counts_anew(&delivery) {
            return self.retry(number, now);
        }
        if link.is_draining() {
            return;
        }

        let lag = link.lag;
        let origin_sequence = link.origin_sequence;
        let delivered = link.delivered;
        if delivery.stream_sequence <= origin_sequence {
            if delivery.consumer_sequence == delivered.saturating_add(1) {
                link.delivered = delivery.consumer_sequence;
            }
            return self.check_repeated(number, &delivery, now);
        }
        if delivery.stream_sequence > origin_sequence.saturating_add(1) {
            if delivery.consumer_sequence != delivered.saturating_add(1) {
                // Deliveries got lost.
                return self.retry(number, now);
            }
            // The origin no longer has the messages in between.
            let last = StreamSequence::new(delivery.stream_sequence).previous();
            if self.skip_to(last, now).is_err() {
                return self.retry(number, now);
            }
        }

        let Some(link) = self.sourcing.link_mut(number) else { return };
        link.delivered = delivery.consumer_sequence;
        link.origin_sequence = delivery.stream_sequence;
        link.set_pending(delivery.pending);
        self.incidents.not_copied(&link.source.name, link.gaps.delivered(delivery.stream_sequence));
        if self.config.mirror_direct && !link.has_caught_up && delivery.pending < CAUGHT_UP {
            link.has_caught_up = true;
            self.outbox.push(StreamEffect::OriginGetsChanged);
        } else if self.config.mirror_direct && is_backfilling(link) {
            self.review_withdrawal(now);
        }

        let Some(link) = self.sourcing.link(number) else { return };
        let random = &mut self.random;
        let inbound = Inbound {
            subject: link.transformed(&message.subject, || random.bits()),
            reply: Bytes::new(),
            header: headers::without_conditions(&message.header),
            payload: message.payload,
            from: Origin::Mirror,
        };
        let place = StorePosition::At {
            sequence: StreamSequence::new(delivery.stream_sequence),
            timestamp: delivery.timestamp,
        };

        match self.store_delivered(number, inbound, place, now) {
            Published::Refused(error) => {
                self.warn(format!(
                    "Error processing inbound mirror message for '{}' > '{}': {error}",
                    self.context.account, self.config.name
                ));
                // Flow control must not acknowledge the message, and no later gap may cover it.
                if let Some(link) = self.sourcing.link_mut(number) {
                    link.delivered = delivered;
                    link.origin_sequence = origin_sequence;
                    link.start_draining(now);
                }
            }
            Published::OutOfSequence => {
                let last = self.expected_last();
                if let Some(link) = self.sourcing.link_mut(number) {
                    link.lag = lag;
                    link.delivered = delivered;
                    link.origin_sequence =
                        if delivery.stream_sequence <= last { last } else { origin_sequence };
                }
                self.retry(number, now);
            }
            Published::Failed(_) => self.disconnect(number),
            _ => {}
        }
    }

    /// Returns the store access by which an unreplicated mirror skips to the delivery with this
    /// reply subject.
    pub fn skip_before(&self, reply: &[u8]) -> Option<Access<'static>> {
        if self.config.mirror.is_none() || self.is_replicated() {
            return None;
        }
        let next = self.last_sequence.next().get();
        let count = Delivery::of_reply(reply)?.stream_sequence.saturating_sub(next);
        (count > 0).then_some(Access::Skip(count))
    }

    /// Uses up all sequences up to `last` without messages.
    pub(crate) fn skip_to(&mut self, last: StreamSequence, now: Timestamp) -> StoreResult<()> {
        let count = last.get().saturating_sub(self.last_sequence.get());
        if count == 0 {
            return Ok(());
        }
        if self.is_replicated() {
            self.propose_gap(last);
            return Ok(());
        }
        self.store.with(|store| store.skip_many(self.last_sequence.next(), count, now))?;
        self.drain_store();
        self.last_sequence = last;
        Ok(())
    }
}
