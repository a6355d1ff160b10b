//! Checks the result of each edit of a header block with a parser that shares no code with the
//! edits. The fuzz target `headers` uses this module too.

use parser::headers;

type Fields = Vec<(String, String)>;

/// One character for each byte.
fn text(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

fn field(key: &str, value: &str) -> (String, String) {
    (key.to_owned(), value.trim_start_matches(' ').to_owned())
}

fn parse(header: &[u8]) -> Fields {
    let header = text(header);
    let fields = header.split("\r\n").skip(1).filter_map(|line| line.split_once(':'));
    fields.map(|(key, value)| field(key, value)).collect()
}

fn without(fields: &Fields, is_removed: impl Fn(&str) -> bool) -> Fields {
    fields.iter().filter(|(key, _)| !is_removed(key)).cloned().collect()
}

fn on_one_line(text: &str) -> String {
    text.replace(['\r', '\n'], " ")
}

/// Panics if a reader disagrees with [`parse`], or an edit changes more or less than it promises.
/// `key` must consist of letters, digits and hyphens.
pub fn check(header: &[u8], key: &[u8], value: &[u8]) {
    let (before, name) = (parse(header), text(key));
    let first = before.iter().position(|(key, _)| *key == name);
    let read = headers::lines(header).filter_map(|line| line.field());
    assert_eq!(read.map(|(key, value)| (text(key), text(value))).collect::<Fields>(), before);
    assert_eq!(headers::get(header, key).map(text), first.map(|at| before[at].1.clone()));
    for (key, _) in headers::fields(header) {
        assert!(before.iter().any(|(known, _)| *known == text(key)), "fields");
    }

    let mut block = header.to_vec();
    headers::remove(&mut block, key);
    assert_eq!(parse(&block), without(&before, |key| key == name), "remove");
    headers::remove_prefixed(&mut block, key);
    assert_eq!(parse(&block), without(&before, |key| key.starts_with(&name)), "remove_prefixed");
    if let Some(block) = headers::without_status(header) {
        assert_eq!(parse(&block), before, "without_status");
    }

    let last_line_end = header.windows(2).rposition(|pair| pair == b"\r\n");
    let finished = parse(&header[..last_line_end.unwrap_or(0)]);
    let flat = on_one_line(&text(value));
    let added = vec![field(&name, flat.trim_matches([' ', '\t']))];
    let mut expected = [finished.clone(), added.clone()].concat();
    let mut block = header.to_vec();
    headers::append(&mut block, key, value);
    assert_eq!(parse(&block), expected, "append");

    if let Some(at) = first {
        expected = before;
        expected[at] = field(&name, &flat);
    }
    assert_eq!(parse(&headers::set(header, key, value)), expected, "set");
    let unique = parse(&headers::set_unique(header, key, value));
    assert_eq!(without(&unique, |key| key != name).len(), 1, "set_unique");

    let others = without(&finished, |key| key.trim_ascii().eq_ignore_ascii_case(&name));
    let others = others.iter().map(|(key, value)| field(&on_one_line(key), &on_one_line(value)));
    let block = headers::replace(header, key, value);
    assert_eq!(parse(&block), others.chain(added).collect::<Fields>(), "replace");
    assert!(block.ends_with(b"\r\n\r\n"));
    assert!(!text(&block).replace("\r\n", "").contains(['\r', '\n']), "a bare line end");
}
