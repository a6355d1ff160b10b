//! Topics of MQTT and subjects of NATS.
//!
//! Topic levels become tokens. Text that a NATS token cannot hold is escaped with `/`: an empty
//! level becomes `/`, and a dot becomes `//`. Unlike in the Go server, a space becomes `/%20`, and
//! the levels `*` and `>` become `/%2A` and `/%3E`. These escapes are unambiguous, because a single
//! `/` otherwise ends its token.

use super::error::{PacketError, Reason};
use crate::compat::quote::quote;
use std::borrow::Cow;

/// The escape for a space in a subject or a queue name.
pub const SPACE: &str = "/%20";
const STAR: &str = "/%2A";
const GREATER: &str = "/%3E";
/// Each escape, and its character in a topic.
const ESCAPES: [(&str, char); 5] =
    [("/.", '/'), ("//", '.'), (SPACE, ' '), (STAR, '*'), (GREATER, '>')];

/// The subject on which messages of a topic are published.
///
/// # Errors
/// The topic has wildcards, or a control character that [`filter_to_subject`] refuses.
pub fn to_subject(topic: &str) -> Result<Cow<'_, str>, PacketError> {
    if topic.contains(['+', '#']) {
        let text = format!("wildcards not allowed in publish's topic: {}", quote(topic));
        return Err(PacketError::new(Reason::TopicNameInvalid, text));
    }
    convert(topic, Reason::TopicNameInvalid)
}

/// The subject that matches what a topic filter matches. A filter that ends in `/#` also matches
/// the level above: see [`level_above`].
///
/// # Errors
/// The filter contains a tab, a line end, a form feed or DEL. The standard lets a server refuse
/// control characters.
pub fn filter_to_subject(filter: &str) -> Result<Cow<'_, str>, PacketError> {
    convert(filter, Reason::TopicFilterInvalid)
}

/// Returns the second subject that a filter `levels/#` needs, which is the parent level `levels`.
#[must_use]
pub fn level_above(filter_subject: &str) -> Option<&str> {
    filter_subject.strip_suffix(".>").filter(|above| !above.is_empty())
}

/// The topic under which clients see messages of a subject. A `/` within a token that is not an
/// escape is left out.
#[must_use]
pub fn from_subject(subject: &str) -> Cow<'_, str> {
    if !subject.bytes().any(|byte| matches!(byte, b'.' | b'/')) {
        return Cow::Borrowed(subject);
    }
    let mut topic = String::with_capacity(subject.len());
    let mut rest = subject;
    while let Some((plain, special)) = rest.find(['.', '/']).map(|at| rest.split_at(at)) {
        topic.push_str(plain);
        let len = match ESCAPES.iter().find(|(escape, _)| special.starts_with(escape)) {
            Some((escape, character)) => {
                topic.push(*character);
                escape.len()
            }
            None if special.starts_with('.') => {
                topic.push('/');
                1
            }
            None => 1,
        };
        rest = special.get(len..).unwrap_or_default();
    }
    topic.push_str(rest);
    Cow::Owned(topic)
}

fn convert(topic: &str, reason: Reason) -> Result<Cow<'_, str>, PacketError> {
    let plain = !topic.bytes().any(|byte| {
        matches!(byte, b'/' | b'.' | b'+' | b'#' | b' ' | b'\t' | b'\n' | b'\r' | 0x0c | 0x7f)
    });
    if plain && !matches!(topic, "*" | ">") {
        return Ok(Cow::Borrowed(topic));
    }

    let mut subject = String::with_capacity(topic.len() + 10);
    let mut rest = topic.chars().peekable();
    while let Some(character) = rest.next() {
        let begins_level = subject.is_empty() || subject.ends_with('.');
        let ends_level = matches!(rest.peek(), None | Some('/'));
        match character {
            '/' if begins_level => subject.push_str("/."),
            '/' if ends_level => subject.push_str("./"),
            '/' => subject.push('.'),
            '.' => subject.push_str("//"),
            '+' => subject.push('*'),
            '#' => subject.push('>'),
            '*' if begins_level && ends_level => subject.push_str(STAR),
            '>' if begins_level && ends_level => subject.push_str(GREATER),
            ' ' => subject.push_str(SPACE),
            '\t' | '\n' | '\r' | '\x0c' | '\x7f' => {
                let text = "character not supported for MQTT topics";
                return Err(PacketError::new(reason, text));
            }
            other => subject.push(other),
        }
    }

    if subject.ends_with('.') {
        subject.push('/');
    }
    Ok(Cow::Owned(subject))
}
