//! The help texts of the metric families.
//!
//! Each line of `help.txt` is a name with its default prefix, a space, and the text. A counter's
//! name has no `_total`.

use std::collections::HashMap;
use std::sync::LazyLock;

const TEXTS: &str = include_str!("help.txt");
/// The families of all monitoring endpoints share this family's help text.
const HTTP_REQUESTS: &str = "varz_http_req_stats";

/// The text of the family `prefix_rest`.
pub(super) fn of(prefix: &str, rest: &str) -> Option<&'static str> {
    static BY_NAME: LazyLock<HashMap<&str, &str>> =
        LazyLock::new(|| TEXTS.lines().filter_map(|line| line.split_once(' ')).collect());
    let rest = if rest.starts_with(HTTP_REQUESTS) { HTTP_REQUESTS } else { rest };
    BY_NAME.get(format!("{prefix}_{rest}").as_str()).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_texts_are_sorted_end_with_a_period_and_need_no_escaping() {
        let lines: Vec<(&str, &str)> =
            TEXTS.lines().map(|line| line.split_once(' ').expect(line)).collect();
        for pair in lines.windows(2) {
            assert!(pair[0].0 < pair[1].0, "{pair:?}");
        }
        for (name, text) in lines {
            assert!(text.ends_with('.') && !text.contains(['\\', '"']), "{name}");
        }
    }
}
