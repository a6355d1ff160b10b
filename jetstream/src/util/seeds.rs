//! Which seeds a simulation runs.

/// The seeds that the environment variable `variable` names, or else `usual`. Its value is a list
/// of ranges without their ends, and of single seeds: `200..300,2274`.
///
/// # Panics
///
/// If the value is malformed or names no seed, so that a typing error does not pass for a sweep.
pub fn chosen(variable: &str, usual: impl IntoIterator<Item = u64>) -> Vec<u64> {
    let Some(value) = std::env::var_os(variable) else { return usual.into_iter().collect() };
    let seeds = value.to_str().and_then(parse);
    seeds.unwrap_or_else(|| panic!("{variable} must be like 200..300,2274"))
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
    fn a_list_has_ranges_and_single_seeds_and_is_not_empty() {
        assert_eq!(parse("3..6,40"), Some(vec![3, 4, 5, 40]));
        for malformed in ["", "3..", "3-6", "6..3", "3,"] {
            assert_eq!(parse(malformed), None, "{malformed}");
        }
    }
}
