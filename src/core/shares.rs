//! The queue groups of MQTT's shared subscriptions, here called *shares*.
//!
//! A NATS queue group is identified by its name alone, and a share by its name and its filter
//! (MQTT 5.0, 4.8.2). So a member of a share subscribes with an extended name:
//!
//! ```text
//! NAME  /$share/  ID  PATH
//!                 |   `1` if the member gets messages with QoS 1 and 2 from a consumer, else `0`
//!                 16 characters: a hash of the name and the filter
//! ```
//!
//! Invariant: permissions, monitoring and peers that do not announce `mqtt_shares` see only the
//! [plain name](plain_name).

use nats_base::identity::name_hash;

const SEPARATOR: &str = "/$share/";
/// The length of a [`ShareId`].
pub const ID_BYTES: usize = 16;

/// A hash of a share's name and filter.
pub type ShareId = [u8; ID_BYTES];

/// The parts of an extended name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShareName<'a> {
    /// The name after `$share/`.
    pub name: &'a [u8],
    /// Identifies the share.
    pub id: &'a ShareId,
    /// The member gets messages with QoS 1 and 2 from the share's consumer, and skips their live
    /// copies.
    pub is_stored: bool,
}

impl<'a> ShareName<'a> {
    /// Returns `None` for the name of an ordinary queue group.
    #[inline]
    pub fn parse(queue: &'a [u8]) -> Option<ShareName<'a>> {
        let (path, rest) = queue.split_last()?;
        let (rest, id) = rest.split_last_chunk()?;
        let name = rest.strip_suffix(SEPARATOR.as_bytes())?;
        let is_valid = !name.is_empty() && matches!(path, b'0' | b'1');
        is_valid.then_some(ShareName { name, id, is_stored: *path == b'1' })
    }

    /// Returns the name of the queue group.
    pub fn encode(&self) -> Vec<u8> {
        let path = if self.is_stored { b"1" } else { b"0" };
        [self.name, SEPARATOR.as_bytes(), self.id, path].concat()
    }

    /// Returns the name of the member's shadow in an account that exports a stream to `importer`.
    /// The shadow has another id, because the shares of two accounts are different shares.
    pub(crate) fn imported_by(&self, importer: &str) -> Vec<u8> {
        ShareName { id: &digest(&[importer.as_bytes(), self.id]), ..*self }.encode()
    }
}

/// Returns the value with which a stored message says that a member of a share has got the live
/// copy on a subscription to `subject`.
///
/// A NATS client can subscribe with any id. So the value also depends on the plain name and the
/// subject, which permissions have checked.
pub fn live_mark(plain_name: &[u8], id: &ShareId, subject: &[u8]) -> ShareId {
    digest(&[plain_name, id, subject])
}

/// Hashes a list of byte strings to letters and digits.
fn digest(parts: &[&[u8]]) -> ShareId {
    let mut text: String = parts.iter().map(|it| format!("{}\n", it.escape_ascii())).collect();
    let mut id = [0; ID_BYTES];
    for half in id.chunks_mut(ID_BYTES / 2) {
        half.copy_from_slice(name_hash(&text, ID_BYTES / 2).as_bytes());
        text.push('+');
    }
    id
}

/// Returns the name of a queue group without the extension of a share. A NATS client can choose a
/// name with several extensions, and must not evade a permission by that.
#[inline]
pub fn plain_name(mut queue: &[u8]) -> &[u8] {
    while let Some(share) = ShareName::parse(queue) {
        queue = share.name;
    }
    queue
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_extension_is_removed_from_a_name() {
        for is_stored in [false, true] {
            let share = ShareName { name: b"app", id: b"0123456789abcdef", is_stored };
            let once = share.encode();
            let twice = ShareName { name: &once, ..share }.encode();
            assert_eq!(ShareName::parse(&once), Some(share));
            assert_eq!([plain_name(&once), plain_name(&twice)], [b"app"; 2]);
        }
        for plain in ["", "app", "/$share/0123456789abcdef0", "app/$share/0123456789abcdef2"] {
            assert_eq!(plain_name(plain.as_bytes()), plain.as_bytes());
        }
    }
}
