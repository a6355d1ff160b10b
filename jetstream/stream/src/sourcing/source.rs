//! Deliveries of sources.

use super::delivery::{Delivery, source_header};
use crate::Stream;
use crate::apply::StorePosition;
use crate::message::{Inbound, Origin, Published};
use crate::rules::MAX_HEADER_LEN;
use bytes::Bytes;
use jetstream_api::error::ErrorKind;
use jetstream_api::headers;
use jetstream_util::time::Timestamp;

impl Stream {
    /// Handles a message of a source. The message gets a new sequence and timestamp.
    pub(super) fn source_delivered(&mut self, number: usize, message: Inbound, now: Timestamp) {
        let Some(link) = self.sourcing.link_mut(number) else { return };
        let Some(delivery) = Delivery::of_reply(&message.reply) else { return };
        if link.consumer != delivery.consumer || delivery.deliveries > 1 {
            return;
        }
        if link.counts_anew(&delivery) {
            link.next_sequence = link.origin_sequence.saturating_add(1);
            return self.retry(number, now);
        }
        if link.is_draining() {
            return;
        }

        let origin_sequence = link.origin_sequence;
        let taken = link.taken;
        let taken_time = link.taken_time;
        let delivered = link.delivered;
        let is_next = delivery.consumer_sequence == delivered.saturating_add(1);
        if link.has_seen(&delivery) {
            if is_next {
                link.delivered = delivery.consumer_sequence;
            }
            return;
        }
        if !is_next {
            // Deliveries were lost, or the consumer has restarted its sequence. Waiting until it
            // reaches the old sequence would skip messages.
            link.next_sequence = origin_sequence.saturating_add(1);
            return self.retry(number, now);
        }

        link.delivered = delivery.consumer_sequence;
        link.origin_sequence = delivery.stream_sequence;
        link.taken = delivery.stream_sequence;
        link.taken_time = Some(delivery.timestamp);
        link.set_pending(delivery.pending);
        self.incidents.not_copied(&link.source.name, link.gaps.delivered(delivery.stream_sequence));
        if link.was_copied_before(&delivery, &message.subject) {
            return;
        }

        let mut header = headers::without_conditions(&message.header).to_vec();
        headers::remove(&mut header, headers::STREAM_SOURCE);
        let (name, identity) = (&link.index_name, &link.identity);
        let value = source_header(name, delivery.stream_sequence, &message.subject, identity);
        headers::append(&mut header, headers::STREAM_SOURCE, &value);
        // A log entry cannot hold a longer header, and one message must not stop its source
        // permanently. Only counters need the field.
        if header.len() > MAX_HEADER_LEN && !self.config.allow_msg_counter {
            headers::remove(&mut header, headers::STREAM_SOURCE);
        }

        let random = &mut self.random;
        let Some(link) = self.sourcing.link(number) else { return };
        let inbound = Inbound {
            subject: link.transformed(&message.subject, || random.bits()),
            reply: Bytes::new(),
            header: header.into(),
            payload: message.payload,
            from: Origin::Source,
        };

        match self.store_delivered(number, inbound, StorePosition::Next, now) {
            Published::Refused(error) => {
                // A full stream is not an error: its source waits until there is room.
                if !error.is(ErrorKind::StreamStoreFailed) {
                    let name = self.sourcing.link(number).map(|link| link.index_name.as_str());
                    self.warn(format!(
                        "Error processing inbound source {} for '{}' > '{}': {error}",
                        parser::compat::quote::quote(name.unwrap_or_default()),
                        self.context.account,
                        self.config.name
                    ));
                }
                if let Some(link) = self.sourcing.link_mut(number) {
                    link.delivered = delivered;
                    link.origin_sequence = origin_sequence;
                    link.taken = taken;
                    link.taken_time = taken_time;
                    link.next_sequence = delivery.stream_sequence;
                    link.start_draining(now);
                    if link.is_draining() {
                        return;
                    }
                }
                self.retry(number, now);
            }
            Published::Failed(_) => self.disconnect(number),
            _ => {
                let last = self.expected_last();
                if let Some(link) = self.sourcing.link_mut(number) {
                    link.proposed_through = last;
                }
            }
        }
    }
}
