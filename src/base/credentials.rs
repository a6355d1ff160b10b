//! Credentials files, which hold the JWT and the seed of a user.

/// Extracts the JWT and the seed from a credentials file.
pub fn credentials(content: &str) -> Option<(&str, &str)> {
    let mut found = content.lines().scan(false, |behind_title, line| {
        let was =
            std::mem::replace(behind_title, line.starts_with("---") && line.contains("BEGIN"));
        Some((was, line.trim()))
    });
    let mut next = || {
        found.find(|(was, line)| *was && !line.is_empty() && !line.starts_with("---")).map(|f| f.1)
    };
    Some((next()?, next()?))
}

#[cfg(test)]
mod tests {
    use super::*;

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
