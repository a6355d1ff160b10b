//! Writes a message for a client as `MSG` or `HMSG`. [`Fanout`](super::Fanout) has decided that the
//! client gets it.

use super::{Message, SHARE_ABOVE_BYTES, Share};
use crate::peers::{ClientShared, Traits};
use crate::subscription::Subscription;
use eventloop::Stager;

/// A request with a longer reply subject triggers a round-trip time measurement for a client whose
/// round-trip time is not known yet, because service latency tracking needs that time.
const MEASURED_REPLY_BYTES: usize = 15;

/// Appends the message to the client's stage. Returns the size that the client receives, which
/// excludes the headers if the client does not support headers.
#[inline(always)]
pub(super) fn stage_message(
    stager: &mut Stager,
    sub: &Subscription,
    client: &ClientShared,
    traits: Traits,
    message: &Message<'_>,
    share: Share<'_>,
) -> usize {
    let headers = traits.takes_headers();
    let size = if message.header_len > 0 && !headers {
        message.len() - message.header_len
    } else {
        message.len()
    };

    let (stage, pool) = stager.stage(&client.egress);
    stage.count(size);
    let out = stage.buffer();
    if !traits.knows_rtt() && message.reply.len() > MEASURED_REPLY_BYTES {
        client.ping_for_rtt(out);
    }

    let before = out.len();
    let subject = message.shown_as();
    let framed_sid = sub.framed_sid();
    out.reserve(subject.len() + framed_sid.len() + message.reply.len() + size.min(4096) + 64);
    let with_headers = message.header_len > 0 && headers;
    out.extend_from_slice(if with_headers { b"HMSG " } else { b"MSG " });
    out.extend_from_slice(subject);
    out.extend_from_slice(framed_sid);

    let large = message.payload_crlf.len() > SHARE_ABOVE_BYTES;
    if let Some(tail) = message.tail
        && !large
        && (headers || message.header_len == 0)
    {
        out.extend_from_slice(tail);
        let staged = out.len() - before;
        stager.account(staged);
    } else {
        if !message.reply.is_empty() {
            out.extend_from_slice(message.reply);
            out.push(b' ');
        }
        message.write_sizes(out, with_headers);
        let skip = if with_headers { 0 } else { message.header_len };
        out.extend_from_slice(b"\r\n");
        if large {
            stage.append_shared(share().slice(skip..), pool);
        } else {
            out.extend_from_slice(&message.payload_crlf[skip..]);
        }
        let line_bytes = subject.len() + framed_sid.len() + message.reply.len();
        stager.account(line_bytes + message.payload_crlf.len());
    }
    size
}
