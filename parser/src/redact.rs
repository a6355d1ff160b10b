//! Removes the secrets from a CONNECT before it is shown in a protocol trace.

use std::borrow::Cow;

const REDACTED: &[u8] = b"[REDACTED]";

/// The argument of a CONNECT with its secrets replaced by `[REDACTED]`.
///
/// Secrets are the values of keys that begin with `auth_token` or `pass`, and of the keys `sig`,
/// `proxy_sig`, `nkey` and `jwt`; keys match in any case, as when CONNECT is decoded. The argument
/// need not be valid JSON, so this looks for `key : value` and `key = value` anywhere; it is better
/// to redact too much than too little.
///
/// The redaction also covers keys in another case or with escapes, bearer tokens, and the rest of a
/// password after a quote or comma.
#[must_use]
pub fn redact_connect(arg: &[u8]) -> Cow<'_, [u8]> {
    let arg = redacted(plain_letters(arg), next_prefixed_secret);
    redacted(arg, next_exact_secret)
}

fn redacted(text: Cow<'_, [u8]>, next: impl Fn(&[u8], usize) -> Option<Span>) -> Cow<'_, [u8]> {
    if let Cow::Owned(redacted) = redact(&text, next) { Cow::Owned(redacted) } else { text }
}

/// The text with escaped letters, digits and underscores unescaped. Such escapes serve only to hide
/// a key.
fn plain_letters(text: &[u8]) -> Cow<'_, [u8]> {
    let mut plain: Option<Vec<u8>> = None;
    let mut at = 0;
    while let Some(byte) = text.get(at) {
        let escaped = text.get(at..at + 6).and_then(escaped_letter);
        if let Some(letter) = escaped {
            plain.get_or_insert_with(|| text.get(..at).unwrap_or_default().to_vec()).push(letter);
            at += 6;
            continue;
        }
        // The byte after a backslash cannot start another escape.
        let len = if *byte == b'\\' { 2 } else { 1 };
        if let Some(plain) = &mut plain {
            plain.extend(text.iter().skip(at).take(len));
        }
        at += len;
    }
    plain.map_or(Cow::Borrowed(text), Cow::Owned)
}

/// The letter that is written as `\u00` with two digits.
fn escaped_letter(escape: &[u8]) -> Option<u8> {
    let digits = std::str::from_utf8(escape.strip_prefix(b"\\u00")?).ok()?;
    u8::from_str_radix(digits, 16).ok().filter(|letter| is_word(*letter))
}

/// Where a secret begins and ends.
type Span = (usize, usize);

/// Replaces every span that `next` finds; `next` gets the text and the offset to continue at.
fn redact(text: &[u8], next: impl Fn(&[u8], usize) -> Option<Span>) -> Cow<'_, [u8]> {
    let mut redacted: Option<Vec<u8>> = None;
    let mut copied = 0;
    while let Some((start, end)) = next(text, copied) {
        let out = redacted.get_or_insert_with(|| Vec::with_capacity(text.len()));
        out.extend_from_slice(text.get(copied..start).unwrap_or_default());
        out.extend_from_slice(REDACTED);
        copied = end;
    }
    match redacted {
        None => Cow::Borrowed(text),
        Some(mut out) => {
            out.extend_from_slice(text.get(copied..).unwrap_or_default());
            Cow::Owned(out)
        }
    }
}

/// The value of the next key that begins with `auth_token` or `pass`.
fn next_prefixed_secret(text: &[u8], from: usize) -> Option<Span> {
    let mut at = from;
    while at < text.len() {
        let rest = text.get(at..)?;
        let Some(key_len) = [&b"auth_token"[..], b"pass"]
            .into_iter()
            .find_map(|key| begins_with(rest, key).then_some(key.len()))
        else {
            at += 1;
            continue;
        };
        at += key_len;

        // The key may be longer than the prefix. Advance until `:` or `=` and a value follow.
        loop {
            if let Some(span) = value_after_key(text, at) {
                return Some(span);
            }
            match text.get(at) {
                Some(byte) if !is_space(*byte) => at += 1,
                // This word has no value, so a later key prefix in the same word has none either.
                // Continue the search after the word.
                _ => break,
            }
        }
    }
    None
}

/// Finds the value of the next key that must match exactly.
fn next_exact_secret(text: &[u8], from: usize) -> Option<Span> {
    (from..text.len()).find_map(|at| {
        let begins_word = match at.checked_sub(1) {
            None => true,
            // A key must begin a word, and must not directly follow the previous secret.
            Some(before) => before >= from && !is_word(*text.get(before)?),
        };
        if !begins_word {
            return None;
        }
        let rest = text.get(at..)?;
        [&b"proxy_sig"[..], b"nkey", b"sig", b"jwt"]
            .into_iter()
            .filter(|key| begins_with(rest, key))
            .find_map(|key| value_after_key(text, at + key.len()))
    })
}

fn begins_with(text: &[u8], key: &[u8]) -> bool {
    text.get(..key.len()).is_some_and(|start| start.eq_ignore_ascii_case(key))
}

/// The value after a key that ends at `at`: an optional quote, a colon or an equals sign, all with
/// optional space around, then a quoted text, or everything up to a quote, comma, line end or
/// closing brace. These keys never have a list or an object as value; if one follows, the whole
/// rest is treated as secret.
fn value_after_key(text: &[u8], at: usize) -> Option<Span> {
    let at = skip_space(text, skip_quote(text, at));
    if !matches!(text.get(at)?, b':' | b'=') {
        return None;
    }
    let value = skip_space(text, at + 1);
    let start = skip_quote(text, value);
    let rest = text.get(start..)?;
    let len = match text.get(value) {
        Some(b'"') => quoted_len(rest),
        Some(b'[' | b'{') => rest.len(),
        _ => rest
            .iter()
            .position(|byte| matches!(byte, b'"' | b',' | b'\r' | b'\n' | b'}'))
            .unwrap_or(rest.len()),
    };
    Some((start, start + len))
}

/// Returns the length of the text before the closing quote.
fn quoted_len(text: &[u8]) -> usize {
    let mut escaped = false;
    let ends = |byte: &u8| {
        let ends = !escaped && matches!(byte, b'"' | b'\r' | b'\n');
        escaped = !escaped && *byte == b'\\';
        ends
    };
    text.iter().position(ends).unwrap_or(text.len())
}

fn skip_quote(text: &[u8], at: usize) -> usize {
    at + usize::from(text.get(at) == Some(&b'"'))
}

fn skip_space(text: &[u8], at: usize) -> usize {
    let rest = text.get(at..).unwrap_or_default();
    at + rest.iter().position(|byte| !is_space(*byte)).unwrap_or(rest.len())
}

const fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\n' | b'\x0c' | b'\r')
}

const fn is_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_redacted_whatever_the_notation() {
        for (arg, shown) in [
            (r#"{"user":"a","pass":"b"}"#, r#"{"user":"a","pass":"[REDACTED]"}"#),
            (r#"{"pass":   "b"}"#, r#"{"pass":   "[REDACTED]"}"#),
            (r#"{"pass":""}"#, r#"{"pass":"[REDACTED]"}"#),
            (r#"{"pass":"    "}"#, r#"{"pass":"[REDACTED]"}"#),
            (r#"{"pass":    "b"     }"#, r#"{"pass":    "[REDACTED]"     }"#),
            (r#"{"pass":"with blanks in it",}"#, r#"{"pass":"[REDACTED]",}"#),
            (r#"{"password":"b"}"#, r#"{"password":"[REDACTED]"}"#),
            ("{pass:b ,   password =  c}", "{pass:[REDACTED],   password =  [REDACTED]}"),
            ("{pass:b ,   password=  c}", "{pass:[REDACTED],   password=  [REDACTED]}"),
            ("{user = a, password =  b}", "{user = a, password =  [REDACTED]}"),
            ("{pass:b\r\n", "{pass:[REDACTED]\r\n"),
            (
                r#"{"pass":"a","pass":"b","password":"c"}"#,
                r#"{"pass":"[REDACTED]","pass":"[REDACTED]","password":"[REDACTED]"}"#,
            ),
            (
                r#"{pass = "a",pass= "b",password ="c"}"#,
                r#"{pass = "[REDACTED]",pass= "[REDACTED]",password ="[REDACTED]"}"#,
            ),
            (
                r#"{"user":"s","pass":"s","tls_required":false,"name":"s"}"#,
                r#"{"user":"s","pass":"[REDACTED]","tls_required":false,"name":"s"}"#,
            ),
            (r#"{"auth_token":"t"}"#, r#"{"auth_token":"[REDACTED]"}"#),
            ("{auth_token:t ,  password =  b}", "{auth_token:[REDACTED],  password =  [REDACTED]}"),
            ("{user = a, auth_token =  t}", "{user = a, auth_token =  [REDACTED]}"),
            (
                r#"{"auth_token":"a","auth_token":"b","pass":"c"}"#,
                r#"{"auth_token":"[REDACTED]","auth_token":"[REDACTED]","pass":"[REDACTED]"}"#,
            ),
            (
                r#"{"PASS":"b","Auth_Token":"t"}"#,
                r#"{"PASS":"[REDACTED]","Auth_Token":"[REDACTED]"}"#,
            ),
            (r#"{"p\u0061ss":"b","name":"\u0026"}"#, r#"{"pass":"[REDACTED]","name":"\u0026"}"#),
            (r#"{"pass":"b\"c,d}e\\","user":"a"}"#, r#"{"pass":"[REDACTED]","user":"a"}"#),
            (r#"{"jwt":"ey.J","user":"a"}"#, r#"{"jwt":"[REDACTED]","user":"a"}"#),
            (r#"{"pass":["b","c"],"user":"a"}"#, r#"{"pass":[REDACTED]"#),
            (r#"{"sig":"s","user":"a"}"#, r#"{"sig":"[REDACTED]","user":"a"}"#),
            (r#"{"nkey":"nkey"}"#, r#"{"nkey":"[REDACTED]"}"#),
            (r#"{"proxy_sig":"p","sig":"s"}"#, r#"{"proxy_sig":"[REDACTED]","sig":"[REDACTED]"}"#),
            (
                r#"{"name":"foo sig:bar","sig":"s"}"#,
                r#"{"name":"foo sig:[REDACTED]","sig":"[REDACTED]"}"#,
            ),
            ("sig=abc", "sig=[REDACTED]"),
            (
                r#"{"name":"unterminated,"sig":"abc"}"#,
                r#"{"name":"unterminated,"sig":"[REDACTED]"}"#,
            ),
        ] {
            assert_eq!(
                String::from_utf8_lossy(&redact_connect(arg.as_bytes())),
                shown,
                "argument {arg}"
            );
        }
    }

    #[test]
    fn values_that_are_not_secret_are_unchanged() {
        for arg in [
            r#"{"verbose":false,"user":"a","lang":"go"}"#,
            r#"{"design":"x","unsig":1,"my_sig":2,"nkeys":3}"#,
            "{pass}",
            "pass word",
            "",
        ] {
            assert!(matches!(redact_connect(arg.as_bytes()), Cow::Borrowed(_)), "{arg}");
        }
    }

    #[test]
    fn a_secret_key_prefix_matches_any_longer_key_up_to_the_separator() {
        let shown = redact_connect(br#"{"passphrase" : "x", "compass=y"}"#);
        assert_eq!(&*shown, &br#"{"passphrase" : "[REDACTED]", "compass=[REDACTED]"}"#[..]);
    }
}
