//! Comparison of versions.

/// Returns whether `version`, a strict semantic version, is at least the given version. A
/// pre-release counts as its release, and an unparsable version gives `false`.
pub(crate) fn version_at_least(version: &str, major: u64, minor: u64, patch: u64) -> bool {
    components(version).is_some_and(|components| components >= (major, minor, patch))
}

fn components(version: &str) -> Option<(u64, u64, u64)> {
    let (version, build) = match version.split_once('+') {
        Some((version, build)) => (version, Some(build)),
        None => (version, None),
    };
    let (core, pre_release) = match version.split_once('-') {
        Some((core, pre_release)) => (core, Some(pre_release)),
        None => (version, None),
    };

    let word = |part: &str| {
        !part.is_empty() && part.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
    };
    let pre_release_word = |part: &str| {
        let numeric = part.bytes().all(|b| b.is_ascii_digit());
        word(part) && (!numeric || number(part).is_some())
    };
    let labels_are_valid = build.is_none_or(|build| build.split('.').all(word))
        && pre_release.is_none_or(|label| label.split('.').all(pre_release_word));
    if !labels_are_valid {
        return None;
    }

    let mut parts = core.split('.');
    let major = parse(parts.next()?)?;
    let minor = parse(parts.next()?)?;
    let patch = parse(parts.next()?)?;
    parts.next().is_none().then_some((major, minor, patch))
}

/// Digits without a leading zero.
fn number(part: &str) -> Option<&str> {
    let digits = !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
    (digits && (part == "0" || !part.starts_with('0'))).then_some(part)
}

fn parse(part: &str) -> Option<u64> {
    number(part)?.parse().ok().filter(|number| i64::try_from(*number).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_compare_part_by_part() {
        let table = [
            ("2.10.7", (2, 10, 7), true),
            ("2.10.7", (2, 10, 6), true),
            ("2.10.7", (2, 10, 8), false),
            ("2.10.7", (2, 9, 30), true),
            ("2.10.7", (2, 11, 0), false),
            ("2.10.7", (1, 40, 40), true),
            ("2.10.7", (10, 0, 0), false),
            ("2.10.7-RC.1", (2, 9, 0), true),
            ("latest", (0, 0, 1), false),
            ("2.2.2+build.7-x", (2, 2, 2), true),
        ];
        for (version, (major, minor, patch), expected) in table {
            assert_eq!(version_at_least(version, major, minor, patch), expected, "{version}");
        }
    }

    #[test]
    fn an_invalid_semantic_version_never_satisfies_a_minimum() {
        let bad = [
            "",
            "v2.2.2",
            "2.2",
            "2.2.2.2",
            "02.2.2",
            "2.2.2-",
            "2.2.2-01",
            "2.2.2+",
            "2.2.2-a..b",
            "99999999999999999999.0.0",
            "2.2.2 ",
        ];
        for version in bad {
            assert!(!version_at_least(version, 0, 0, 0), "{version}");
        }
    }
}
