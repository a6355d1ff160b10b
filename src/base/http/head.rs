//! The head of a request or response: where it ends, and its fields. `httparse` parses it.

/// Returns the length of the head at the front of `bytes`, including its empty line, once it is
/// complete. Lines may end with LF alone. The first `searched` bytes were already searched, and are
/// skipped.
pub fn head_len(bytes: &[u8], searched: usize) -> Option<usize> {
    // The end of the head may begin in the bytes that were already searched.
    let from = searched.saturating_sub(2);
    let mut line_starts = memchr::memchr_iter(b'\n', bytes.get(from..)?).map(|at| from + at + 1);
    line_starts.find_map(|start| match bytes.get(start..)? {
        [b'\n', ..] => Some(start + 1),
        [b'\r', b'\n', ..] => Some(start + 2),
        _ => None,
    })
}

/// The fields of a head, looked up by their names in any case.
#[derive(Clone, Copy)]
pub struct Headers<'a>(pub &'a [httparse::Header<'a>]);

impl<'a> Headers<'a> {
    /// The values of all fields of that name, trimmed.
    pub fn raw(self, name: &'static str) -> impl Iterator<Item = &'a [u8]> {
        let named = self.0.iter().filter(move |header| header.name.eq_ignore_ascii_case(name));
        named.map(|header| header.value.trim_ascii())
    }

    /// The trimmed values of all fields of that name, without those that are not UTF-8.
    pub fn all(self, name: &'static str) -> impl Iterator<Item = &'a str> {
        self.raw(name).filter_map(|value| std::str::from_utf8(value).ok())
    }

    /// The first UTF-8 value of the fields of that name, trimmed.
    pub fn get(self, name: &'static str) -> Option<&'a str> {
        self.all(name).next()
    }

    /// Whether a comma-separated field contains that word, in any case.
    pub fn lists(self, name: &'static str, word: &str) -> bool {
        let mut words = self.raw(name).flat_map(|value| value.split(|byte| *byte == b','));
        words.any(|found| found.trim_ascii().eq_ignore_ascii_case(word.as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_an_http_head_is_found_when_the_search_resumes_at_any_offset() {
        for head in ["GET /\r\nA: b\r\n\r\n", "GET /\nA: b\n\n", "GET /\nA: b\n\r\n"] {
            let input = format!("{head}body\r\n\r\n").into_bytes();
            for searched in 0..head.len() {
                assert_eq!(head_len(&input[..searched], 0), None, "{head:?}");
                assert_eq!(head_len(&input, searched), Some(head.len()), "{head:?}");
            }
        }
    }
}
