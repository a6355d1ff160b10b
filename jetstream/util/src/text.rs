//! Numbers and long texts, formatted for people.

/// The units above the byte. Each unit is 1024 times the previous unit.
const UNITS: [char; 6] = ['K', 'M', 'G', 'T', 'P', 'E'];

/// Replaces the characters with which a name could control a terminal, or reorder the text around it.
/// Every output for people passes users' text through this function.
pub fn printable(text: impl std::fmt::Display) -> String {
    text.to_string().replace(is_unprintable, "\u{fffd}")
}

/// Whether [`printable`] replaces a character: a control character, a line or paragraph separator, or
/// a change of the text's direction.
pub fn is_unprintable(letter: char) -> bool {
    letter.is_control() || matches!(letter, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// A size in bytes as log lines show it: `512 B`, `8.00 MB`. Units are powers of 1024.
pub fn friendly_bytes(bytes: i64) -> String {
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    // Use floating point, so that a value just below a unit is rounded up to that unit.
    let value = bytes as f64;
    let exponent = ((value.ln() / 1024f64.ln()) as usize).clamp(1, UNITS.len());
    let unit = UNITS.get(exponent - 1).copied().unwrap_or('E');
    let mut scaled = value;
    for _ in 0..exponent {
        scaled /= 1024.0;
    }
    format!("{scaled:.2} {unit}B")
}

/// A number with commas between groups of three digits.
pub fn comma(number: i64) -> String {
    let digits = number.unsigned_abs().to_string();
    let mut out = String::with_capacity(digits.len() + digits.len() / 3 + 1);
    if number < 0 {
        out.push('-');
    }
    for (at, digit) in digits.char_indices() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// Returns the longest prefix of `text` that fits into `max_bytes` and consists of whole
/// characters.
pub fn shortened(text: &str, max_bytes: usize) -> String {
    let fits = |(at, c): &(usize, char)| at + c.len_utf8() <= max_bytes;
    text.char_indices().take_while(fits).map(|(_, c)| c).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_formatted_with_binary_units() {
        let table = [
            (0, "0 B"),
            (-1, "-1 B"),
            (1023, "1023 B"),
            (1024, "1.00 KB"),
            (1536, "1.50 KB"),
            (8 * 1024 * 1024, "8.00 MB"),
            (1024 * 1024 * 1024, "1.00 GB"),
            (5_368_709_120, "5.00 GB"),
            (1 << 40, "1.00 TB"),
            (1 << 50, "1.00 PB"),
            (1 << 60, "1.00 EB"),
            (i64::MAX, "8.00 EB"),
        ];
        for (bytes, expected) in table {
            assert_eq!(friendly_bytes(bytes), expected, "{bytes}");
        }
    }

    #[test]
    fn commas_separate_groups_of_three_digits() {
        let table = [
            (0, "0"),
            (7, "7"),
            (-64, "-64"),
            (999, "999"),
            (-999, "-999"),
            (1_000, "1,000"),
            (-4_096, "-4,096"),
            (65_536, "65,536"),
            (-262_144, "-262,144"),
            (5_000_020, "5,000,020"),
            (-70_003_000, "-70,003,000"),
            (4_294_967_296, "4,294,967,296"),
            (i64::MAX, "9,223,372,036,854,775,807"),
            (i64::MIN, "-9,223,372,036,854,775,808"),
        ];
        for (number, expected) in table {
            assert_eq!(comma(number), expected);
        }
    }
}
