//! Splitting message lines, whose forms differ in the fields before the subject and in the number
//! of sizes at the end:
//!
//! ```text
//! [origin] [account] subject                        [header size] size
//! [origin] [account] subject reply                  [header size] size
//! [origin] [account] subject | queue ...            [header size] size
//! [origin] [account] subject + reply queue ...      [header size] size
//! ```

use super::{LinkKind, Message, ParseError, Queues, Rules};
use crate::line::{is_separator, parse_size, word_end};

/// The form of a line, which its verb decides: the number of sizes and the leading fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// `RMSG`, or `LMSG` of a leafnode: one size.
    Plain,
    /// `HMSG`: two sizes.
    Headers,
    /// `LMSG` of a route: a leaf cluster, and two sizes.
    Origin,
}

/// The maximum number of words before the queue group names: origin, account, subject, `+`, reply.
const FRONT: usize = 5;

/// The first and the last words of a line.
struct Words<'a> {
    arg: &'a [u8],
    front: [(usize, usize); FRONT],
    /// The second-to-last word and the last word.
    back: [(usize, usize); 2],
    count: usize,
}

impl<'a> Words<'a> {
    #[inline]
    fn new(arg: &'a [u8]) -> Self {
        let mut words = Self { arg, front: [(0, 0); FRONT], back: [(0, 0); 2], count: 0 };
        let mut at = 0;
        loop {
            while arg.get(at).is_some_and(|byte| is_separator(*byte)) {
                at += 1;
            }
            if at >= arg.len() {
                return words;
            }

            let start = at;
            // Other bytes below a space are part of a word.
            loop {
                at = word_end(arg, at).unwrap_or(arg.len());
                match arg.get(at) {
                    Some(byte) if !is_separator(*byte) => at += 1,
                    _ => break,
                }
            }

            if let Some(place) = words.front.get_mut(words.count) {
                *place = (start, at);
            }
            words.back = [words.back[1], (start, at)];
            words.count += 1;
        }
    }

    #[inline]
    fn slice(&self, (start, end): (usize, usize)) -> &'a [u8] {
        self.arg.get(start..end).unwrap_or_default()
    }

    #[inline]
    fn front(&self, index: usize) -> &'a [u8] {
        self.front.get(index).map_or(&[], |place| self.slice(*place))
    }
}

/// Parses a message line; also returns the size of its payload.
#[inline]
pub(super) fn message<'a>(
    arg: &'a [u8],
    form: Form,
    rules: &Rules,
) -> Result<(Message<'a>, u32), ParseError> {
    let words = Words::new(arg);
    let has_origin = form == Form::Origin;
    let has_account = rules.kind != LinkKind::Leaf && !rules.one_account;
    let subject_at = usize::from(has_origin) + usize::from(has_account);
    let sizes = if form == Form::Plain { 1 } else { 2 };
    let refused = |what: &str| ParseError::arguments(&format!("{} {what}", name(form, rules)), arg);

    let mut message = Message {
        verb: match form {
            Form::Plain if rules.kind != LinkKind::Leaf => "RMSG",
            Form::Plain | Form::Origin => "LMSG",
            Form::Headers => "HMSG",
        },
        origin: if has_origin { words.front(0) } else { &[] },
        account: if has_account { words.front(usize::from(has_origin)) } else { &[] },
        subject: words.front(subject_at),
        reply: &[],
        queues: Queues::default(),
        header_len: 0,
        header_digits: &[],
        size_digits: words.slice(words.back[1]),
        payload: &[],
        payload_crlf: &[],
        payload_start: 0,
        arg,
    };

    let marker = words.front(subject_at + 1);
    match words.count.checked_sub(subject_at + 1 + sizes) {
        None => return Err(refused("Parse Error")),
        Some(0) => {}
        Some(1) => message.reply = marker,
        Some(_) => {
            let before_queues = match marker {
                b"+" => {
                    message.reply = words.front(subject_at + 2);
                    subject_at + 2
                }
                b"|" => subject_at + 1,
                _ => return Err(refused("Bad or Missing Reply Indicator")),
            };
            let start = words.front.get(before_queues).map_or(0, |place| place.1);
            let end = words.back.get(2 - sizes).map_or(0, |place| place.0);
            message.queues = Queues(arg.get(start..end).unwrap_or_default().trim_ascii());
        }
    }

    let size = parse_size(message.size_digits);
    if sizes == 2 {
        message.header_digits = words.slice(words.back[0]);
        let header_len = parse_size(message.header_digits);
        message.header_len = header_len.ok_or_else(|| refused("Bad or Missing Header Size"))?;
    }
    let size = size.ok_or_else(|| refused("Bad or Missing Size"))?;
    if message.header_len > size {
        return Err(refused("Header Size larger then TotalSize"));
    }
    Ok((message, size))
}

/// The name of that form in log messages.
fn name(form: Form, rules: &Rules) -> &'static str {
    match (form, rules.kind) {
        (Form::Plain, LinkKind::Leaf) => "processLeafMsgArgs",
        (Form::Headers, LinkKind::Leaf) => "processLeafHeaderMsgArgs",
        (Form::Plain, _) => "processRoutedMsgArgs",
        (Form::Headers, _) => "processRoutedHeaderMsgArgs",
        (Form::Origin, _) => "processRoutedOriginClusterMsgArgs",
    }
}
