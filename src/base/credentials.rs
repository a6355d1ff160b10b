//! Files that hold a JWT, or the JWT and the seed of a user.

use crate::files::trimmed_lines;

/// Extracts the JWT and the seed from a credentials file.
pub fn credentials(content: &str) -> Option<(&str, &str)> {
    let mut found = armoured(content);
    Some((found.next()?, found.next()?)).filter(|(jwt, seed)| jwt.is_ascii() && seed.is_ascii())
}

/// Extracts the JWT from a file that has it alone, or between two lines of dashes.
#[must_use]
pub fn jwt(content: &str) -> &str {
    armoured(content).next().unwrap_or(content.trim())
}

/// Returns the first line of each block. A line of dashes opens a block, unless it closes one.
fn armoured(content: &str) -> impl Iterator<Item = &str> {
    let is_rule = |line: &str| line.starts_with("---");
    let pairs = trimmed_lines(content).zip(trimmed_lines(content).skip(1));
    let followers = trimmed_lines(content).skip(2).map(Some).chain([None]);
    pairs.zip(followers).filter_map(move |((before, line), after)| {
        let is_enclosed = after.is_some_and(is_rule) && !before.contains("END");
        let is_token = || line.chars().all(|c| c.is_alphanumeric() || "_-.=".contains(c));
        let is_opened = before.contains("BEGIN") || (is_enclosed && is_token());
        (is_rule(before) && is_opened && !is_rule(line)).then_some(line)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_jwt_is_read_with_or_without_armour_and_padding() {
        for content in [
            "eyJ0.a-_.b=",
            "\n eyJ0.a-_.b= \r\n",
            "---\neyJ0.a-_.b=\n---",
            "# note\r  -----BEGIN NATS ACCOUNT JWT-----\r\r  eyJ0.a-_.b= \r------END------",
        ] {
            assert_eq!(jwt(content), "eyJ0.a-_.b=", "{content:?}");
        }
        assert_eq!(jwt("---\n---\n---"), "---\n---\n---");
    }

    #[test]
    fn the_jwt_and_seed_are_read_between_their_begin_and_end_markers() {
        let file = "-----BEGIN NATS USER JWT-----\r\neyJ0.a.b\r\n------END NATS USER JWT------\r\n\r\n\
                    *** IMPORTANT ***\n\n-----BEGIN USER NKEY SEED-----\nSUAX\n\
                    ------END USER NKEY SEED------\n";
        assert_eq!(credentials(file), Some(("eyJ0.a.b", "SUAX")));
        assert_eq!(credentials("eyJ0.a.b"), None);
        assert_eq!(credentials("-----BEGIN NATS USER JWT-----\neyJ\n------END------\n"), None);
    }
}
