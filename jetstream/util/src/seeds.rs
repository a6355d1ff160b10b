//! Selecting the seeds that a simulation runs.
//!
//! Every simulation reads the environment variable `SEEDS`. The name of the test selects the
//! simulation. Without the variable, a plain `cargo test` runs only the first seeds, and a run that
//! includes the long tests has all usual seeds.

const VARIABLE: &str = "SEEDS";
/// The seeds of each simulation in a plain `cargo test`.
const QUICK_SEEDS: usize = 2;

/// The seeds that `SEEDS` names, or else `usual`. The value is a list of half-open ranges and
/// single seeds: `200..300,2274`.
///
/// # Panics
///
/// If the value is malformed or names no seed, so that a typing error is not mistaken for a
/// successful sweep.
pub fn chosen(usual: impl IntoIterator<Item = u64>) -> Vec<u64> {
    let Some(value) = std::env::var_os(VARIABLE) else {
        let count = if includes_long_tests() { usize::MAX } else { QUICK_SEEDS };
        return usual.into_iter().take(count).collect();
    };
    let seeds = value.to_str().and_then(parse);
    seeds.unwrap_or_else(|| panic!("{VARIABLE} must be like 200..300,2274"))
}

/// Whether `SEEDS` replaces the usual seeds.
pub fn are_chosen() -> bool {
    std::env::var_os(VARIABLE).is_some()
}

/// Whether the test program runs its long tests, and therefore all usual seeds.
pub fn includes_long_tests() -> bool {
    std::env::args_os().any(|argument| argument == "--include-ignored" || argument == "--ignored")
}

fn parse(list: &str) -> Option<Vec<u64>> {
    let mut seeds = Vec::new();
    for item in list.split(',') {
        match item.split_once("..") {
            Some((first, end)) => seeds.extend(first.parse::<u64>().ok()?..end.parse().ok()?),
            None => seeds.push(item.parse().ok()?),
        }
    }
    (!seeds.is_empty()).then_some(seeds)
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn seed_list_accepts_ranges_and_single_seeds_and_rejects_malformed_input() {
        assert_eq!(parse("3..6,40"), Some(vec![3, 4, 5, 40]));
        for malformed in ["", "3..", "3-6", "6..3", "3,"] {
            assert_eq!(parse(malformed), None, "{malformed}");
        }
    }
}
