//! Removes secrets from the command line before it is displayed.

/// The replacement text for a secret.
const REDACTED: &str = "[REDACTED]";

/// Replaces passwords, tokens and the credentials in URLs by `[REDACTED]`.
pub fn redact_arguments(arguments: &mut [String]) {
    for index in 0..arguments.len() {
        let Some(argument) = arguments.get(index) else { return };
        let Some(flag) = argument.strip_prefix("--").or_else(|| argument.strip_prefix('-')) else {
            continue;
        };
        let (name, value) = match flag.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (flag, None),
        };

        let redact: fn(&str) -> String = match name {
            "user" | "pass" | "auth" => |_| REDACTED.to_owned(),
            "routes" => |list| list.split(',').map(redact_url).collect::<Vec<_>>().join(","),
            "cluster" | "cluster_listen" => redact_url,
            _ => continue,
        };

        if let Some(value) = value {
            let end = argument.len() - value.len();
            let redacted = format!("{}{}", argument.get(..end).unwrap_or(""), redact(value));
            if let Some(argument) = arguments.get_mut(index) {
                *argument = redacted;
            }
        } else if let Some(value) = arguments.get_mut(index + 1) {
            *value = redact(value);
        }
    }
}

/// Hides everything between the scheme and the last `@`. The URL is not parsed: an unescaped
/// character in a password makes it invalid, or moves the password into another part.
fn redact_url(text: &str) -> String {
    let Some((before, host)) = text.trim().rsplit_once('@') else { return text.to_owned() };
    match before.split_once("://") {
        Some((scheme, _)) => format!("{scheme}://{REDACTED}@{host}"),
        None => format!("{REDACTED}@{host}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_redacted_in_every_form() {
        for (line, redacted) in [
            ("--pass secret -p 1", "--pass [REDACTED] -p 1"),
            ("-user=me -auth=tok", "-user=[REDACTED] -auth=[REDACTED]"),
            ("--routes=nats://a:b@h:1,nats://h:2", "--routes=nats://[REDACTED]@h:1,nats://h:2"),
            ("-cluster nats://a:b@0.0.0.0:-1", "-cluster nats://[REDACTED]@0.0.0.0:-1"),
            ("--cluster=nats://a,b:c@h:1", "--cluster=nats://[REDACTED]@h:1"),
            ("-cluster_listen nats://a,b:c@h:1", "-cluster_listen nats://[REDACTED]@h:1"),
            ("--cluster_listen=nats://a:b@h:-1", "--cluster_listen=nats://[REDACTED]@h:-1"),
            ("-routes nats://h:1", "-routes nats://h:1"),
            ("-cluster_listen nats://h:1", "-cluster_listen nats://h:1"),
            ("-routes a:b@h:1", "-routes [REDACTED]@h:1"),
            ("-routes nats://a:b%zz@h:1", "-routes nats://[REDACTED]@h:1"),
            ("-routes nats://a:1/b@c@h:1", "-routes nats://[REDACTED]@h:1"),
            ("---pass x", "---pass x"),
            ("-pass", "-pass"),
            ("--username x", "--username x"),
        ] {
            let mut arguments: Vec<String> = line.split(' ').map(str::to_owned).collect();
            redact_arguments(&mut arguments);
            assert_eq!(arguments.join(" "), redacted);
        }
    }

    #[test]
    fn redacting_a_route_list_removes_credentials_and_surrounding_blanks() {
        let mut arguments = vec!["-routes".to_owned(), "nats://u@h:1, nats://u:p@h:2".to_owned()];
        redact_arguments(&mut arguments);
        assert_eq!(
            arguments.last().map(String::as_str),
            Some("nats://[REDACTED]@h:1,nats://[REDACTED]@h:2")
        );
    }
}
