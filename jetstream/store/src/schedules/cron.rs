//! Cron patterns of six fields: second, minute, hour, day of month, month, day of week.
//!
//! A field is a comma list of `*`, `?`, `a`, `a-b`, each optionally with `/step`;
//! months and days of the week also have names. When neither day field is a star, either may
//! match; otherwise both must.

use jetstream_util::work_counter;
use jiff::civil;
use jiff::tz::TimeZone;

/// Years searched before a pattern counts as never matching.
const SEARCH_YEARS: i16 = 5;

/// A time zone lookup costs as much as checking this many dates.
const STEPS_OF_A_ZONE: usize = 10;

const MONTHS: [&str; 12] =
    ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

/// The values one field allows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Field {
    /// Bit n is set when value n matches; values are below 60.
    values: u64,
    /// Whether a star with step 1 was given.
    star: bool,
}

/// The range of a field's values, and the names of the values in ascending order.
struct Bounds {
    min: u32,
    max: u32,
    names: &'static [&'static str],
}

/// A parsed pattern.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Cron {
    second: Field,
    minute: Field,
    hour: Field,
    day_of_month: Field,
    month: Field,
    day_of_week: Field,
}

impl Field {
    fn parse(text: &str, bounds: &Bounds) -> Option<Field> {
        let mut field = Field { values: 0, star: false };
        for part in text.split(',').filter(|part| !part.is_empty()) {
            let part = Field::parse_range(part, bounds)?;
            field.values |= part.values;
            field.star |= part.star;
        }
        Some(field)
    }

    fn parse_range(text: &str, bounds: &Bounds) -> Option<Field> {
        let (range, step) = match text.split_once('/') {
            None => (text, None),
            Some((range, step)) => (range, Some(number(step)?)),
        };
        let (low, high) = match range.split_once('-') {
            None => (range, None),
            Some((low, high)) => (low, Some(high)),
        };

        let any = low == "*" || low == "?";
        let (start, mut end) = if any {
            // As in the Go server, the text after a star and a hyphen is ignored. A numeric range,
            // however, must not contain a second hyphen.
            (bounds.min, bounds.max)
        } else {
            let start = bounds.value(low)?;
            (start, high.map_or(Some(start), |high| bounds.value(high))?)
        };
        if step.is_some() && high.is_none() {
            end = bounds.max;
        }

        let step = step.unwrap_or(1);
        if start < bounds.min || end > bounds.max || start > end || step == 0 {
            return None;
        }
        let values = (start..=end)
            .step_by(usize::try_from(step).ok()?)
            .fold(0, |values, value| values | 1 << value);
        Some(Field { values, star: any && step == 1 })
    }

    /// Returns whether no value matches, which happens if the field consists only of commas.
    fn is_empty(self) -> bool {
        self.values == 0
    }

    fn allows(self, value: i8) -> bool {
        u32::try_from(value).is_ok_and(|value| value < 64 && self.values & (1 << value) != 0)
    }
}

impl Bounds {
    fn value(&self, text: &str) -> Option<u32> {
        let named = self.names.iter().position(|name| name.eq_ignore_ascii_case(text));
        match named {
            Some(index) => Some(self.min + u32::try_from(index).ok()?),
            None => number(text),
        }
    }
}

/// A decimal number, optionally with a plus sign.
fn number(text: &str) -> Option<u32> {
    text.parse().ok()
}

impl Cron {
    /// Reads a pattern.
    pub(super) fn parse(pattern: &str) -> Option<Cron> {
        let bounds = |min, max, names| Bounds { min, max, names };
        let fields: Vec<&str> = pattern.split_whitespace().collect();
        let [second, minute, hour, day_of_month, month, day_of_week] = fields.as_slice() else {
            return None;
        };
        Some(Cron {
            second: Field::parse(second, &bounds(0, 59, &[]))?,
            minute: Field::parse(minute, &bounds(0, 59, &[]))?,
            hour: Field::parse(hour, &bounds(0, 23, &[]))?,
            day_of_month: Field::parse(day_of_month, &bounds(1, 31, &[]))?,
            month: Field::parse(month, &bounds(1, 12, &MONTHS))?,
            day_of_week: Field::parse(day_of_week, &bounds(0, 6, &WEEKDAYS))?,
        })
    }

    /// Returns whether some date has an allowed month and day. The other fields match on every day,
    /// except for local times that a change to daylight saving time skips.
    fn can_match(&self) -> bool {
        if [self.second, self.minute, self.hour].into_iter().any(Field::is_empty) {
            return false;
        }
        let longest = (1..=12).filter(|month| self.month.allows(*month)).map(|month| match month {
            2 => 29,
            4 | 6 | 9 | 11 => 30,
            _ => 31,
        });
        let Some(longest) = longest.max() else { return false };
        let month_day = (1..=longest).any(|day| self.day_of_month.allows(day));
        let week_day = !self.day_of_week.is_empty();
        if self.day_of_month.star || self.day_of_week.star {
            month_day && week_day
        } else {
            month_day || week_day
        }
    }

    fn day_matches(&self, date: civil::Date) -> bool {
        let month_day = self.day_of_month.allows(date.day());
        let week_day = self.day_of_week.allows(date.weekday().to_sunday_zero_offset());
        if self.day_of_month.star || self.day_of_week.star {
            month_day && week_day
        } else {
            month_day || week_day
        }
    }

    /// Returns the first whole second after `after` (seconds since the Unix epoch) whose local time
    /// in `zone` matches. Returns `None` if there is no match within five years.
    ///
    /// Local times that a change to daylight saving time skips do not match. Local times that the
    /// change back repeats match twice.
    pub(super) fn next_after(&self, after: i64, zone: &TimeZone) -> Option<i64> {
        if !self.can_match() {
            return None;
        }

        let mut at = jiff::Timestamp::from_second(after.checked_add(1)?).ok()?;
        let last_year = zone.to_datetime(at).year().checked_add(SEARCH_YEARS)?;
        loop {
            work_counter::count(STEPS_OF_A_ZONE);
            let local = zone.to_datetime(at);
            if local.year() > last_year {
                return None;
            }

            let day = self.next_day(local.date(), last_year)?;
            at = if day != local.date() {
                start_of_day(day, zone)?
            } else if !self.hour.allows(local.hour()) {
                // Zone offsets change only on the quarter hour, so this step cannot jump over a
                // change.
                let into = i64::from(local.minute() % 15) * 60 + i64::from(local.second());
                later(at, 900 - into)?
            } else if !self.minute.allows(local.minute()) {
                later(at, 60 - i64::from(local.second()))?
            } else if !self.second.allows(local.second()) {
                later(at, 1)?
            } else {
                return Some(at.as_second());
            };
        }
    }

    /// The first day from `date` on that matches, up to the end of `last_year`.
    fn next_day(&self, mut date: civil::Date, last_year: i16) -> Option<civil::Date> {
        while date.year() <= last_year {
            work_counter::count(1);
            if !self.month.allows(date.month()) {
                date = date.last_of_month().tomorrow().ok()?;
            } else if !self.day_matches(date) {
                date = date.tomorrow().ok()?;
            } else {
                return Some(date);
            }
        }
        None
    }
}

fn later(at: jiff::Timestamp, seconds: i64) -> Option<jiff::Timestamp> {
    jiff::Timestamp::from_second(at.as_second().checked_add(seconds)?).ok()
}

/// Returns the first moment of a day. That is midnight, unless a clock change skips midnight; then
/// it is the end of the gap.
fn start_of_day(date: civil::Date, zone: &TimeZone) -> Option<jiff::Timestamp> {
    zone.to_timestamp(date.to_datetime(civil::Time::midnight())).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use jetstream_util::time::DateTime;

    fn seconds(text: &str) -> i64 {
        DateTime::parse(text).expect(text).seconds()
    }

    fn next(pattern: &str, after: &str, zone: &TimeZone) -> Option<i64> {
        Cron::parse(pattern).expect(pattern).next_after(seconds(after), zone)
    }

    #[test]
    fn patterns_yield_the_expected_next_time_in_utc() {
        for (pattern, after, expected) in [
            ("* * * * * *", "2024-01-01T00:00:00Z", "2024-01-01T00:00:01Z"),
            ("0 * * * * *", "2024-01-01T00:00:00Z", "2024-01-01T00:01:00Z"),
            ("0 0 * * * *", "2024-01-01T00:30:00Z", "2024-01-01T01:00:00Z"),
            ("0 0 0 * * *", "2024-01-01T00:00:00Z", "2024-01-02T00:00:00Z"),
            ("0 0 0 1 * *", "2024-01-31T10:00:00Z", "2024-02-01T00:00:00Z"),
            ("0 0 0 1 1 *", "2024-01-01T00:00:00Z", "2025-01-01T00:00:00Z"),
            ("0 0 0 * * 0", "2024-01-01T00:00:00Z", "2024-01-07T00:00:00Z"),
            ("0 0 0 * * sun", "2024-01-01T00:00:00Z", "2024-01-07T00:00:00Z"),
            ("0 0 0 29 feb *", "2024-03-01T00:00:00Z", "2028-02-29T00:00:00Z"),
            ("0/15 * * * * *", "2024-01-01T00:00:15Z", "2024-01-01T00:00:30Z"),
            ("5-20/5 * * * * ?", "2024-01-01T00:00:20Z", "2024-01-01T00:01:05Z"),
            ("0 0 9-17 * * MON-FRI", "2024-01-05T17:00:00Z", "2024-01-08T09:00:00Z"),
            ("0 0 0 13 * fri", "2024-01-01T00:00:00Z", "2024-01-05T00:00:00Z"),
            ("0 0 0 13 * *", "2024-01-13T00:00:00Z", "2024-02-13T00:00:00Z"),
            ("0 0 0 */2 * fri", "2024-01-01T00:00:00Z", "2024-01-03T00:00:00Z"),
            ("59 59 23 31 dec *", "2024-12-31T23:59:58Z", "2024-12-31T23:59:59Z"),
        ] {
            assert_eq!(
                next(pattern, after, &TimeZone::UTC),
                Some(seconds(expected)),
                "{pattern} after {after}"
            );
        }
    }

    #[test]
    fn pattern_with_an_impossible_date_has_no_next_time() {
        assert_eq!(next("0 0 0 30 feb *", "2024-01-01T00:00:00Z", &TimeZone::UTC), None);
        // A field that consists only of commas matches no value.
        assert_eq!(next(", 0 0 * * *", "2024-01-01T00:00:00Z", &TimeZone::UTC), None);
    }

    /// Regression test: one small message with such a pattern blocked JetStream for seconds,
    /// because five years were searched second by second.
    #[test]
    fn search_for_the_next_time_takes_bounded_work_for_extreme_patterns() {
        let zone = TimeZone::get("America/New_York").expect("bundled");
        for pattern in [
            ", * * * * *",
            "* , * * * *",
            "* * , * * *",
            "* * * , * *",
            "* * * * , *",
            "* * * * * ,",
            "0 0 0 31 feb,apr,jun,sep,nov *",
            "59 59 23 29 feb *",
            "59 59 23 31 dec *",
            // The change to daylight saving time skips this time in one of the years, but not in
            // the others.
            "0 30 2 10 mar *",
        ] {
            let cron = Cron::parse(pattern).expect(pattern);
            let after = seconds("2024-03-01T00:00:00Z");
            let (taken, _) = work_counter::of(|| cron.next_after(after, &zone));
            assert!(taken < 5_000, "{pattern}: {taken}");
        }
    }

    #[test]
    fn malformed_patterns_are_refused() {
        for pattern in [
            "",
            "* * * * *",
            "* * * * * * *",
            "60 * * * * *",
            "* 60 * * * *",
            "* * 24 * * *",
            "* * * 0 * *",
            "* * * 32 * *",
            "* * * * 0 *",
            "* * * * 13 *",
            "* * * * * 7",
            "* * * * * xyz",
            "*/0 * * * * *",
            "5-1 * * * * *",
            "1-2-3 * * * * *",
            "1/2/3 * * * * *",
            "-1 * * * * *",
            "a * * * * *",
            "1- * * * * *",
            "99999999999 * * * * *",
        ] {
            assert_eq!(Cron::parse(pattern), None, "{pattern:?}");
        }
    }

    #[test]
    fn patterns_match_the_local_time_of_the_zone() {
        let zone = TimeZone::get("America/New_York").expect("bundled");
        for (pattern, after, expected) in [
            ("0 0 9 * * *", "2024-01-15T00:00:00Z", "2024-01-15T14:00:00Z"),
            ("0 0 9 * * *", "2024-07-15T00:00:00Z", "2024-07-15T13:00:00Z"),
            // Clocks go from 02:00 to 03:00 on 10 March, so the next 02:30 is on the following day.
            ("0 30 2 * * *", "2024-03-10T05:00:00Z", "2024-03-11T06:30:00Z"),
            // Clocks go back from 02:00 to 01:00 on 3 November, so 01:30 occurs twice.
            ("0 30 1 * * *", "2024-11-03T04:00:00Z", "2024-11-03T05:30:00Z"),
            ("0 30 1 * * *", "2024-11-03T05:30:00Z", "2024-11-03T06:30:00Z"),
        ] {
            assert_eq!(next(pattern, after, &zone), Some(seconds(expected)), "{pattern} {after}");
        }
    }
}
