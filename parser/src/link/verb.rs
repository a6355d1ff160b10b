//! The verbs of links, and the grammar states through which a parser passes while it reads them.

use super::LinkKind;
use super::arguments::Form;
use crate::state::{State, VerbStep, Walk, walk};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verb {
    Message(Form),
    /// The flag is `true` for `LS+`, and `false` for `RS+`.
    Subscribe(bool),
    /// The flag is `true` for `LS-`, and `false` for `RS-`.
    Unsubscribe(bool),
    AccountInterest,
    NoAccountInterest,
    Connect,
    Info,
    Err,
    Ping,
    Pong,
    Ok,
}

/// Recognises the frequent verbs. Returns `None` if the verb must be walked byte by byte.
#[inline]
pub(super) fn common_verb(bytes: &[u8]) -> Option<(Verb, usize)> {
    let verb = match bytes.get(..5)? {
        b"RMSG " => Verb::Message(Form::Plain),
        b"HMSG " => Verb::Message(Form::Headers),
        [b'R', b'S', b'+', b' ', _] => return Some((Verb::Subscribe(false), 4)),
        [b'R', b'S', b'-', b' ', _] => return Some((Verb::Unsubscribe(false), 4)),
        _ => return None,
    };
    Some((verb, 5))
}

/// Walks a verb from the first byte of `bytes`.
pub(super) fn walk_verb(bytes: &[u8], kind: LinkKind) -> Walk<Verb> {
    match walk(bytes, |state, byte| step(state, byte, kind)) {
        Walk::Verb(verb, len) => Walk::Verb(complete(verb, bytes, kind), len),
        unfinished => unfinished,
    }
}

/// Determines the exact verb from its first letter. The grammar uses the same states for `RMSG` and
/// `LMSG`, and for `RS` and `LS`.
fn complete(verb: Verb, bytes: &[u8], kind: LinkKind) -> Verb {
    let leaf = matches!(bytes.first(), Some(b'L' | b'l'));
    match verb {
        Verb::Message(Form::Plain) if leaf && kind != LinkKind::Leaf => Verb::Message(Form::Origin),
        Verb::Subscribe(_) => Verb::Subscribe(leaf),
        Verb::Unsubscribe(_) => Verb::Unsubscribe(leaf),
        verb => verb,
    }
}

/// Advances the link grammar by one byte. Returns `None` if the byte is not valid in this state.
fn step(state: State, byte: u8, kind: LinkKind) -> Option<VerbStep<Verb>> {
    use VerbStep::{Done, To};
    let to = |number| Some(To(State::numbered(number)));
    let blank = matches!(byte, b' ' | b'\t');
    match (state.number(), byte.to_ascii_lowercase()) {
        (0, b'+') => to(1),
        (1, b'o') => to(2),
        (2, b'k') => Some(Done(Verb::Ok)),

        (0, b'-') => to(4),
        (4, b'e') => to(5),
        (5, b'r') => to(6),
        (6, b'r') => to(7),
        (7, _) if blank => Some(Done(Verb::Err)),

        (0, b'c') => to(10),
        (10, b'o') => to(11),
        (11, b'n') => to(12),
        (12, b'n') => to(13),
        (13, b'e') => to(14),
        (14, b'c') => to(15),
        (15, b't') => Some(Done(Verb::Connect)),

        (0, b'h') => to(18),
        (18, b'm') => to(24),
        (24, b's') => to(25),
        (25, b'g') => to(26),
        (26, _) if blank => Some(Done(Verb::Message(Form::Headers))),

        (0, b'p') => to(29),
        (29, b'i') => to(34),
        (34, b'n') => to(35),
        (35, b'g') => Some(Done(Verb::Ping)),
        (29, b'o') => to(37),
        (37, b'n') => to(38),
        (38, b'g') => Some(Done(Verb::Pong)),

        (0, b'a') => to(48),
        (48, b'+') => to(49),
        (49, _) if blank => Some(Done(Verb::AccountInterest)),
        (48, b'-') => to(52),
        (52, _) if blank => Some(Done(Verb::NoAccountInterest)),

        (0, b'l') if kind != LinkKind::Gateway => to(55),
        (55, b's') => to(56),
        (0, b'r') => to(57),
        (57, b's') => to(58),
        (56 | 58, b'+') => to(45),
        (45, _) if blank => Some(Done(Verb::Subscribe(false))),
        (56 | 58, b'-') => to(63),
        (63, _) if blank => Some(Done(Verb::Unsubscribe(false))),
        (55 | 57, b'm') => to(66),
        (66, b's') => to(67),
        (67, b'g') => to(68),
        (68, _) if blank => Some(Done(Verb::Message(Form::Plain))),

        (0, b'i') => to(71),
        (71, b'n') => to(72),
        (72, b'f') => to(73),
        (73, b'o') => Some(Done(Verb::Info)),

        _ => None,
    }
}
