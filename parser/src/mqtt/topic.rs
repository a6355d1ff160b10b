//! Topics of MQTT and subjects of NATS.
//!
//! Topic levels become tokens. A `/` escapes what NATS cannot have in a token: an empty level is `/`, a dot is `//`.

use super::error::{PacketError, Reason};
use crate::compat::quote::quote;
use std::borrow::Cow;

/// The subject on which messages of a topic are published.
///
/// # Errors
/// When the topic has wildcards, which are not allowed, or blanks or DEL, which a subject cannot contain.
pub fn to_subject(topic: &str) -> Result<Cow<'_, str>, PacketError> {
    if topic.contains(['+', '#']) {
        let text = format!("wildcards not allowed in publish's topic: {}", quote(topic.as_bytes()));
        return Err(PacketError::new(Reason::TopicNameInvalid, text));
    }
    convert(topic, Reason::TopicNameInvalid)
}

/// The subject that matches what a topic filter matches. A filter that ends in `/#` also matches the
/// level above: see [`level_above`].
///
/// # Errors
/// Blanks and DEL, which cannot be in a subject.
pub fn filter_to_subject(filter: &str) -> Result<Cow<'_, str>, PacketError> {
    convert(filter, Reason::TopicFilterInvalid)
}

/// The second subject that the subject of a filter `levels/#` needs: `levels`.
#[must_use]
pub fn level_above(filter_subject: &str) -> Option<&str> {
    filter_subject.strip_suffix(".>").filter(|above| !above.is_empty())
}

/// The topic under which clients see messages of a subject. A `/` within a token that is not an escape is left out.
#[must_use]
pub fn from_subject(subject: &str) -> Cow<'_, str> {
    if !subject.bytes().any(|byte| matches!(byte, b'.' | b'/')) {
        return Cow::Borrowed(subject);
    }
    let mut topic = String::with_capacity(subject.len());
    let mut rest = subject.chars().peekable();
    while let Some(character) = rest.next() {
        match character {
            '.' => topic.push('/'),
            '/' => match rest.peek() {
                Some('.') => {
                    rest.next();
                    topic.push('/');
                }
                Some('/') => {
                    rest.next();
                    topic.push('.');
                }
                _ => {}
            },
            other => topic.push(other),
        }
    }
    Cow::Owned(topic)
}

fn convert(topic: &str, reason: Reason) -> Result<Cow<'_, str>, PacketError> {
    let plain = !topic.bytes().any(|byte| {
        matches!(byte, b'/' | b'.' | b'+' | b'#' | b' ' | b'\t' | b'\n' | b'\r' | 0x0c | 0x7f)
    });
    if plain {
        return Ok(Cow::Borrowed(topic));
    }
    let mut subject = String::with_capacity(topic.len() + 10);
    let mut rest = topic.chars().peekable();
    while let Some(character) = rest.next() {
        match character {
            '/' if subject.is_empty() || subject.ends_with('.') => subject.push_str("/."),
            '/' if matches!(rest.peek(), None | Some('/')) => subject.push_str("./"),
            '/' => subject.push('.'),
            '.' => subject.push_str("//"),
            '+' => subject.push('*'),
            '#' => subject.push('>'),
            ' ' | '\t' | '\n' | '\r' | '\x0c' | '\x7f' => {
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
