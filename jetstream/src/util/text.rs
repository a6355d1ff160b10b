//! Texts whose length a peer chooses.

/// The beginning of a text that fits into `max_bytes`, in whole characters.
pub(crate) fn shortened(text: &str, max_bytes: usize) -> String {
    let fits = |(at, c): &(usize, char)| at + c.len_utf8() <= max_bytes;
    text.char_indices().take_while(fits).map(|(_, c)| c).collect()
}
