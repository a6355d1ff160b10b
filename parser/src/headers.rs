//! Header blocks of messages: lookup, iteration and the edits the server makes.
//!
//! ```text
//! NATS/1.0[ <code>[ <description>]] CR LF
//! <key>:<value> CR LF          any number of these
//! CR LF
//! ```
//!
//! A block that a client sends is opaque: the server does not check that the block has this form.
//! Every function in this module therefore accepts arbitrary bytes, parses what it can and leaves
//! the rest unchanged. Keys are case-sensitive unless a function says otherwise.
//!
//! Invariant: every reader and every edit splits a block with [`lines`], so only `CR LF` ends a
//! line, and no edit turns other bytes into a field. The result of a check therefore stays valid
//! after an edit.
//!
//! An edit that leaves no field leaves an empty block; the message then has no headers.

/// The version line that begins a header block.
pub const VERSION_LINE: &[u8] = b"NATS/1.0\r\n";
/// A header block without any field.
pub const EMPTY: &[u8] = b"NATS/1.0\r\n\r\n";

const VERSION: &[u8] = b"NATS/1.0";
const CR_LF: &[u8] = b"\r\n";

/// One line of a header block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Line<'a> {
    /// The line's bytes without the line end. They may contain a bare CR or LF.
    pub text: &'a [u8],
    /// Whether `CR LF` follows, which only the last line can lack.
    pub is_finished: bool,
    start: usize,
}

impl<'a> Line<'a> {
    /// The line that begins at `start`; `None` at the end of the block.
    #[inline]
    fn at(header: &'a [u8], start: usize) -> Option<Line<'a>> {
        let rest = header.get(start..).filter(|rest| !rest.is_empty())?;
        let finished =
            memchr::memchr_iter(b'\n', rest).find_map(|end| rest.get(..end)?.strip_suffix(b"\r"));
        Some(Line { text: finished.unwrap_or(rest), is_finished: finished.is_some(), start })
    }

    /// The offset of the next line.
    #[inline]
    fn end(&self) -> usize {
        self.start + self.text.len() + if self.is_finished { CR_LF.len() } else { 0 }
    }

    /// The key before the first colon, and the value after it without leading spaces.
    #[must_use]
    #[inline]
    pub fn field(&self) -> Option<(&'a [u8], &'a [u8])> {
        let (key, rest) = self.text.split_at_checked(memchr::memchr(b':', self.text)?)?;
        let mut value = rest.get(1..)?;
        while let [b' ', rest @ ..] = value {
            value = rest;
        }
        Some((key, value))
    }
}

/// The lines after the version line, empty ones included.
#[inline]
pub fn lines(header: &[u8]) -> impl Iterator<Item = Line<'_>> {
    let mut next = fields_start(header);
    std::iter::from_fn(move || {
        let line = Line::at(header, next)?;
        next = line.end();
        Some(line)
    })
}

/// The offset of the line after the version line.
#[inline]
fn fields_start(header: &[u8]) -> usize {
    if header.starts_with(VERSION_LINE) {
        return VERSION_LINE.len();
    }
    Line::at(header, 0).map_or(0, |version| version.end())
}

/// Offset of the first field with this key.
#[must_use]
pub fn key_index(header: &[u8], key: &[u8]) -> Option<usize> {
    find_key(header, key, <[u8]>::eq).map(|line| line.start)
}

/// The value of the first field with this key: what follows the colon, without
/// leading spaces, up to `CR LF` or the end of the block.
#[must_use]
pub fn get<'a>(header: &'a [u8], key: &[u8]) -> Option<&'a [u8]> {
    Some(find_key(header, key, <[u8]>::eq)?.field()?.1)
}

/// Like [`get`], ignoring the case of ASCII letters in the key.
#[must_use]
pub fn get_ignore_case<'a>(header: &'a [u8], key: &[u8]) -> Option<&'a [u8]> {
    Some(find_key(header, key, <[u8]>::eq_ignore_ascii_case)?.field()?.1)
}

fn find_key<'a>(
    header: &'a [u8],
    key: &[u8],
    same: impl Fn(&[u8], &[u8]) -> bool,
) -> Option<Line<'a>> {
    if key.is_empty() {
        return None;
    }
    lines(header).find(|line| {
        matches!(line.text.split_at_checked(key.len()), Some((name, [b':', ..])) if same(name, key))
    })
}

/// The well-formed fields of a header block in order.
///
/// Keys are given as written, values without spaces and tabs around them. Fields with an empty key
/// or value, or without a line end, are left out. A block without [`VERSION_LINE`] has no fields.
#[inline]
pub fn fields(header: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let header = if header.starts_with(VERSION_LINE) { header } else { &[] };
    lines(header).filter_map(|line| {
        let (key, value) = line.field()?;
        let value = trim_end_blanks(trim_start_blanks(value));
        (line.is_finished && !key.is_empty() && !value.is_empty()).then_some((key, value))
    })
}

/// Status of a message that carries one in its version line, such as
/// `NATS/1.0 503` or `NATS/1.0 100 Idle Heartbeat`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Status<'a> {
    /// The code, three digits.
    pub code: u16,
    /// The description, possibly empty.
    pub description: &'a [u8],
}

/// The status in the version line, if there is one.
#[must_use]
pub fn status(header: &[u8]) -> Option<Status<'_>> {
    let line = Line::at(header, 0).filter(|line| line.is_finished)?.text;
    let text = trim_start_blanks(line.strip_prefix(VERSION)?.strip_prefix(b" ")?);
    let (code, description) = text.split_at_checked(3)?;
    if !description.is_empty() && !description.starts_with(b" ") {
        return None;
    }
    let code = u16::try_from(crate::line::parse_size(code)?).ok()?;
    Some(Status { code, description: trim_end_blanks(trim_start_blanks(description)) })
}

/// Replaces the value of the first field with this key, or else appends the
/// field.
///
/// A single space after the colon stays. Line ends in the value become spaces.
#[must_use]
pub fn set(header: &[u8], key: &[u8], value: &[u8]) -> Vec<u8> {
    let mut block = header.to_vec();
    match find_key(header, key, <[u8]>::eq) {
        Some(line) => {
            let has_space = line.text.get(key.len() + 1) == Some(&b' ');
            let start = line.start + key.len() + 1 + usize::from(has_space);
            block.splice(start..line.start + line.text.len(), on_one_line(value));
        }
        None => append(&mut block, key, value),
    }
    block
}

/// Like [`set`], but leaves no second field with this key for another reader to find.
#[must_use]
pub fn set_unique(header: &[u8], key: &[u8], value: &[u8]) -> Vec<u8> {
    let is_repeated = memchr::memmem::find_iter(header, key).nth(1).is_some();
    if is_repeated { replace(header, key, value) } else { set(header, key, value) }
}

/// Removes every field with this key, in any case, and appends one with the new value.
///
/// Servers use this function to record a requester's identity, so every reader must find the new
/// field and no other field with that key, even if the block was malformed. Some client libraries
/// end a line at a bare LF, so a bare LF or CR becomes a space. Empty lines and an unfinished last
/// line are dropped.
#[must_use]
pub fn replace(header: &[u8], key: &[u8], value: &[u8]) -> Vec<u8> {
    let is_kept = |line: &Line<'_>| {
        let name = line.field().map_or(line.text, |(name, _)| name);
        line.is_finished && !line.text.is_empty() && !name.trim_ascii().eq_ignore_ascii_case(key)
    };
    let version = Line::at(header, 0).filter(is_kept).map_or(VERSION, |line| line.text);

    let mut open = Vec::with_capacity(header.len() + EMPTY.len() + key.len() + value.len() + 4);
    for text in std::iter::once(version).chain(lines(header).filter(is_kept).map(|line| line.text))
    {
        open.extend(on_one_line(text));
        open.extend_from_slice(CR_LF);
    }
    open.extend_from_slice(CR_LF);
    append(&mut open, key, value);
    open
}

/// A well-formed block with only the first field of each of these keys; empty if there is none.
#[must_use]
pub fn select(header: &[u8], keys: &[&str]) -> Vec<u8> {
    let mut block = Vec::new();
    for key in keys.iter().map(|key| key.as_bytes()) {
        if let Some(value) = get(header, key) {
            append(&mut block, key, value);
        }
    }
    block
}

/// Prepares a block for more lines: removes the last line if it is empty or unfinished, and adds
/// the version line to an empty block. The caller must end the block with `CR LF`.
pub fn reopen(header: &mut Vec<u8>) {
    let kept = if header.ends_with(b"\r\n\r\n") {
        header.len() - CR_LF.len()
    } else {
        lines(header)
            .last()
            .map_or(0, |last| if last.is_finished { last.end() } else { last.start })
    };
    header.truncate(kept);
    if header.is_empty() {
        header.extend_from_slice(VERSION_LINE);
    }
}

/// Adds a field at the end, whether or not the key is there already. An empty block first gets the
/// version line.
///
/// The value cannot break out of its line: it is trimmed, and line ends in it become spaces.
pub fn append(header: &mut Vec<u8>, key: &[u8], mut value: &[u8]) {
    reopen(header);
    while let [b' ' | b'\t' | b'\r' | b'\n', rest @ ..]
    | [rest @ .., b' ' | b'\t' | b'\r' | b'\n'] = value
    {
        value = rest;
    }
    header.extend_from_slice(key);
    header.extend_from_slice(b": ");
    header.extend(on_one_line(value));
    header.extend_from_slice(b"\r\n\r\n");
}

/// Returns the bytes of a value, with each CR and LF replaced by a space.
fn on_one_line(value: &[u8]) -> impl Iterator<Item = u8> {
    value.iter().map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { *byte })
}

/// Removes every field with this key; see [`remove_prefixed`].
pub fn remove(header: &mut Vec<u8>, key: &[u8]) -> usize {
    remove_prefixed(header, &[key, b":"].concat())
}

/// Removes every line that begins with this prefix, in one pass. Returns the number of bytes
/// between the removed lines that had to be moved.
pub fn remove_prefixed(header: &mut Vec<u8>, prefix: &[u8]) -> usize {
    if prefix.is_empty() {
        return 0;
    }

    // Bytes before `kept` are final, and bytes from `rest` on are not moved yet.
    let mut kept = 0;
    let mut rest = 0;
    let mut next = fields_start(header);
    while let Some(line) = Line::at(header, next) {
        let start = line.start;
        next = line.end();
        if line.text.starts_with(prefix) {
            header.copy_within(rest..start, kept);
            kept += start - rest;
            rest = next;
        }
    }

    if rest > 0 {
        header.drain(kept..rest);
        if EMPTY.starts_with(header) {
            header.clear();
        }
    }
    kept
}

/// The block without status and description in its version line. `None` when there is no status.
#[must_use]
pub fn without_status(header: &[u8]) -> Option<Vec<u8>> {
    if !header.starts_with(VERSION) || header.starts_with(VERSION_LINE) {
        return None;
    }
    let version = Line::at(header, 0).filter(|line| line.is_finished)?;
    let rest = header.get(version.end()..)?;
    Some(if CR_LF.starts_with(rest) { Vec::new() } else { [VERSION_LINE, rest].concat() })
}

fn trim_start_blanks(mut bytes: &[u8]) -> &[u8] {
    while let [b' ' | b'\t', rest @ ..] = bytes {
        bytes = rest;
    }
    bytes
}

fn trim_end_blanks(mut bytes: &[u8]) -> &[u8] {
    while let [rest @ .., b' ' | b'\t'] = bytes {
        bytes = rest;
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(bytes: impl AsRef<[u8]>) -> String {
        String::from_utf8_lossy(bytes.as_ref()).into_owned()
    }

    /// Returns the block after an edit, or `None` if the block is then empty.
    fn edited<T>(header: &str, edit: impl FnOnce(&mut Vec<u8>) -> T) -> Option<String> {
        let mut block = header.as_bytes().to_vec();
        edit(&mut block);
        (!block.is_empty()).then(|| text(block))
    }

    #[test]
    fn lookup_needs_line_start_exact_case_and_colon() {
        let header =
            b"NATS/1.0\r\nfoobar: 1\r\nfoo : 2\r\nFoo: 3\r\nxfoo: 4\r\nfoo: 5\r\nfoo: 6\r\n\r\n";
        assert_eq!(get(header, b"foo"), Some(&b"5"[..]), "first exact key wins");
        assert_eq!(key_index(header, b"foo"), Some(47));
        assert_eq!(get(header, b"Foo"), Some(&b"3"[..]));
        assert_eq!(get(header, b"foobar"), Some(&b"1"[..]));
        assert_eq!(get(header, b"bar"), None);
        assert_eq!(get(header, b"NATS/1.0"), None);
        assert_eq!(get(header, b""), None);
        assert_eq!(get(b"", b"foo"), None);
    }

    #[test]
    fn lookup_finds_a_key_after_a_longer_key_that_ends_with_the_same_text() {
        // A candidate directly after a failed candidate must not end the search.
        assert_eq!(get(b"NATS/1.0\r\nAA: 1\r\nA: 2\r\n\r\n", b"A"), Some(&b"2"[..]));
    }

    #[test]
    fn lookup_needs_cr_lf_before_the_key() {
        assert_eq!(get(b"NATS/1.0\nfoo: 1\r\n\r\n", b"foo"), None);
        assert_eq!(get(b"foo: 1\r\n\r\n", b"foo"), None);
        assert_eq!(get(b"\r\nfoo: 1\r\n\r\n", b"foo"), Some(&b"1"[..]));
    }

    #[test]
    fn value_is_stripped_of_leading_spaces_only() {
        let header = b"NATS/1.0\r\na:1\r\nb:   2  \r\nc:\t3\r\nd:\r\ne: x:y\rz\r\nf: end";
        for (key, value) in [
            (&b"a"[..], &b"1"[..]),
            (b"b", b"2  "),
            (b"c", b"\t3"),
            (b"d", b""),
            (b"e", b"x:y\rz"),
            (b"f", b"end"),
        ] {
            assert_eq!(get(header, key), Some(value), "{}", text(key));
        }
    }

    #[test]
    fn lookup_can_ignore_case() {
        let header = b"NATS/1.0\r\nTraceParent: 00-a-b-01\r\ntraceparent: 2\r\n\r\n";
        assert_eq!(get_ignore_case(header, b"traceparent"), Some(&b"00-a-b-01"[..]));
        assert_eq!(get(header, b"traceparent"), Some(&b"2"[..]));
        assert_eq!(get_ignore_case(header, b"trace"), None);
        assert_eq!(get_ignore_case(b"NATS/1.0\r\nab", b"abc"), None);
    }

    #[test]
    fn fields_are_trimmed_and_empty_ones_left_out() {
        let header = b"NATS/1.0\r\nA: 1 \r\nb:\t 2\t\r\nempty: \r\n: nokey\r\nA:3\r\n\r\n";
        let found: Vec<_> = fields(header).map(|(key, value)| (text(key), text(value))).collect();
        let expected = [("A", "1"), ("b", "2"), ("A", "3")];
        assert_eq!(found, expected.map(|(key, value)| (key.to_owned(), value.to_owned())));
    }

    #[test]
    fn fields_require_the_version_line_and_omit_lines_that_do_not_parse() {
        assert_eq!(fields(b"A: 1\r\n\r\n").count(), 0);
        assert_eq!(fields(b"NATS/1.0 503\r\nA: 1\r\n\r\n").count(), 0);
        assert_eq!(fields(b"NATS/1.0\r\nA: 1\r\nB: unfinished").count(), 1);
        assert_eq!(fields(b"NATS/1.0\r\nno colon\r\n\r\n").count(), 0);
        assert_eq!(fields(b"").count(), 0);
    }

    #[test]
    fn status_is_read_from_the_version_line() {
        let of = |header: &'static [u8]| status(header).map(|s| (s.code, text(s.description)));
        assert_eq!(of(b"NATS/1.0 503\r\n\r\n"), Some((503, String::new())));
        assert_eq!(
            of(b"NATS/1.0 100 Idle Heartbeat\r\nA: 1\r\n\r\n"),
            Some((100, "Idle Heartbeat".to_owned()))
        );
        assert_eq!(of(b"NATS/1.0\r\n\r\n"), None);
        assert_eq!(of(b"NATS/1.0 50\r\n\r\n"), None);
        assert_eq!(of(b"NATS/1.0 5030\r\n\r\n"), None);
        assert_eq!(of(b"NATS/1.0 x03\r\n\r\n"), None);
        assert_eq!(of(b"NATS/1.0 503"), None);
        assert_eq!(of(b"HTTP/1.0 503\r\n\r\n"), None);
    }

    #[test]
    fn set_replaces_the_first_value_or_appends() {
        for (header, expected) in [
            ("NATS/1.0\r\n\r\n", "NATS/1.0\r\nk: new\r\n\r\n"),
            ("NATS/1.0\r\na: 1\r\n\r\n", "NATS/1.0\r\na: 1\r\nk: new\r\n\r\n"),
            ("NATS/1.0\r\nk: 1\r\n\r\n", "NATS/1.0\r\nk: new\r\n\r\n"),
            ("NATS/1.0\r\nk:1\r\nb: 2\r\n\r\n", "NATS/1.0\r\nk:new\r\nb: 2\r\n\r\n"),
            ("NATS/1.0\r\nk:  1\r\n\r\n", "NATS/1.0\r\nk: new\r\n\r\n"),
            ("NATS/1.0\r\nk: longer value\r\n\r\n", "NATS/1.0\r\nk: new\r\n\r\n"),
            ("NATS/1.0\r\nk: 1\r\nk: 2\r\n\r\n", "NATS/1.0\r\nk: new\r\nk: 2\r\n\r\n"),
            ("NATS/1.0\r\nkk: 1\r\n\r\n", "NATS/1.0\r\nkk: 1\r\nk: new\r\n\r\n"),
            ("NATS/1.0\r\nk: no end", "NATS/1.0\r\nk: new"),
            ("NATS/1.0\r\nk: 1\r2\r\n\r\n", "NATS/1.0\r\nk: new\r\n\r\n"),
            ("", "NATS/1.0\r\nk: new\r\n\r\n"),
        ] {
            assert_eq!(text(set(header.as_bytes(), b"k", b"new")), expected, "{header:?}");
        }
    }

    #[test]
    fn replace_removes_all_and_appends_at_the_end() {
        for (header, expected) in [
            ("", "NATS/1.0\r\nk: v\r\n\r\n"),
            ("NATS/1.0\r\n\r\n", "NATS/1.0\r\nk: v\r\n\r\n"),
            ("NATS/1.0\r\nk: 1\r\n\r\n", "NATS/1.0\r\nk: v\r\n\r\n"),
            ("NATS/1.0\r\na: no end", "NATS/1.0\r\nk: v\r\n\r\n"),
            ("NATS/1.0\r\na: 1\nK : 2\r\n\r\n\r\n", "NATS/1.0\r\na: 1 K : 2\r\nk: v\r\n\r\n"),
            ("NATS/1.0\r\nk: 1\r\na: 2\r\nk: 3\r\n\r\n", "NATS/1.0\r\na: 2\r\nk: v\r\n\r\n"),
        ] {
            assert_eq!(text(replace(header.as_bytes(), b"k", b"v")), expected, "{header:?}");
        }
    }

    #[test]
    fn append_keeps_existing_fields() {
        let mut twice = Vec::new();
        append(&mut twice, b"k", b"1");
        append(&mut twice, b"k", b"2");
        assert_eq!(text(twice), "NATS/1.0\r\nk: 1\r\nk: 2\r\n\r\n");
    }

    #[test]
    fn an_appended_value_stays_on_its_line() {
        let mut block = Vec::new();
        append(&mut block, b"k", b" a\r\nb: c\t");
        assert_eq!(text(block), "NATS/1.0\r\nk: a  b: c\r\n\r\n");
    }

    #[test]
    fn remove_deletes_every_field_with_the_key() {
        for (header, expected) in [
            ("NATS/1.0\r\na: 1\r\n\r\n", None),
            ("NATS/1.0\r\na: 1\r\nb: 2\r\n\r\n", Some("NATS/1.0\r\nb: 2\r\n\r\n")),
            ("NATS/1.0\r\na: 1\r\nb: 2\r\na: 3\r\n\r\n", Some("NATS/1.0\r\nb: 2\r\n\r\n")),
            ("NATS/1.0\r\nab: 1\r\nba: 2\r\n\r\n", Some("NATS/1.0\r\nab: 1\r\nba: 2\r\n\r\n")),
            ("NATS/1.0\r\nb: 2\r\na: no end", Some("NATS/1.0\r\nb: 2\r\n")),
            ("NATS/1.0\r\n\r\n", Some("NATS/1.0\r\n\r\n")),
        ] {
            let left = edited(header, |block| remove(block, b"a"));
            assert_eq!(left.as_deref(), expected, "{header:?}");
        }
    }

    #[test]
    fn remove_prefixed_deletes_every_line_with_the_prefix() {
        for (header, expected) in [
            ("NATS/1.0\r\nX-a: 1\r\nX-b: 2\r\n\r\n", None),
            ("NATS/1.0\r\nX-a: 1\r\nY: 2\r\nX-b: 3\r\n\r\n", Some("NATS/1.0\r\nY: 2\r\n\r\n")),
            ("NATS/1.0\r\nY: X-\r\nZX-: 1\r\n\r\n", Some("NATS/1.0\r\nY: X-\r\nZX-: 1\r\n\r\n")),
            ("NATS/1.0\r\nY: 1\r\nX-no end", Some("NATS/1.0\r\nY: 1\r\n")),
        ] {
            let left = edited(header, |block| remove_prefixed(block, b"X-"));
            assert_eq!(left.as_deref(), expected, "{header:?}");
        }
        assert_eq!(edited("A\nB", |block| remove_prefixed(block, b"")).as_deref(), Some("A\nB"));
    }

    #[test]
    fn remove_status_keeps_the_fields() {
        for (header, expected) in [
            ("NATS/1.0 503\r\n\r\n", None),
            ("NATS/1.0 100 Idle\r\nA: 1\r\n\r\n", Some("NATS/1.0\r\nA: 1\r\n\r\n")),
            ("NATS/1.0\r\nA: 1\r\n\r\n", Some("NATS/1.0\r\nA: 1\r\n\r\n")),
            ("NATS/1.0\r\n\r\n", Some("NATS/1.0\r\n\r\n")),
            ("whatever\r\n", Some("whatever\r\n")),
            ("NATS/1.0 503", Some("NATS/1.0 503")),
        ] {
            let left = edited(header, |block| without_status(block).map(|rest| *block = rest));
            assert_eq!(left.as_deref(), expected, "{header:?}");
        }
    }
}
