//! Computing when a schedule fires.

use super::cron::Cron;
use jetstream_api::headers;
use jetstream_util::time::{DateTime, Timestamp};
use jiff::tz::{TimeZone, TimeZoneDatabase};
use parser::compat::duration;
use std::time::Duration;

const SECOND: i64 = 1_000_000_000;

/// When a schedule fires, and whether it does so again after that.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Firing {
    /// Once.
    Once(Timestamp),
    /// At this time, and then again.
    Repeating(Timestamp),
}

impl Firing {
    /// The time.
    pub fn at(self) -> Timestamp {
        match self {
            Firing::Once(at) | Firing::Repeating(at) => at,
        }
    }
}

/// The reason why a message is not a valid schedule.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidSchedule {
    /// The pattern cannot be read or never matches.
    #[error("message schedules pattern is invalid")]
    Pattern,
    /// The time zone is empty or unknown.
    #[error("message schedules time zone is invalid")]
    TimeZone,
}

/// The zone a header block names; `None` without the field.
fn zone_of(header: &[u8]) -> Result<Option<TimeZone>, InvalidSchedule> {
    let Some(name) = headers::value(header, headers::SCHEDULE_TIME_ZONE) else { return Ok(None) };
    let name = std::str::from_utf8(name).map_err(|_| InvalidSchedule::TimeZone)?;
    match name {
        "" => Err(InvalidSchedule::TimeZone),
        "UTC" => Ok(Some(TimeZone::UTC)),
        "Local" => Ok(Some(TimeZone::system())),
        _ => {
            let zone = TimeZoneDatabase::bundled().get(name).ok();
            // Names are compared exactly, as on systems that store the zones as files.
            let zone = zone.filter(|zone| zone.iana_name() == Some(name));
            zone.map(Some).ok_or(InvalidSchedule::TimeZone)
        }
    }
}

/// Returns whether a header block requests a schedule, even an invalid schedule.
pub fn is_schedule(header: &[u8]) -> bool {
    !header.is_empty()
        && (headers::has_value(header, headers::SCHEDULE) || zone_of(header).is_err())
}

/// Returns when the schedule in a header block fires next after `from`, which is the time of the
/// message or of the last firing. All times missed before `now` result in a single firing. Returns
/// `Ok(None)` if the block holds no schedule.
pub fn next_firing(
    header: &[u8],
    from: Timestamp,
    now: Timestamp,
) -> Result<Option<Firing>, InvalidSchedule> {
    if header.is_empty() {
        return Ok(None);
    }
    let zone = zone_of(header)?;
    let pattern = match headers::value(header, headers::SCHEDULE) {
        None | Some([]) => return Ok(None),
        Some(pattern) => std::str::from_utf8(pattern).map_err(|_| InvalidSchedule::Pattern)?,
    };
    parse(pattern, zone, from, now).map(Some).ok_or(InvalidSchedule::Pattern)
}

fn parse(pattern: &str, zone: Option<TimeZone>, from: Timestamp, now: Timestamp) -> Option<Firing> {
    if let Some(time) = pattern.strip_prefix("@at ") {
        return match zone {
            None => DateTime::parse(time).ok().map(|time| Firing::Once(time.to_timestamp())),
            Some(_) => None,
        };
    }

    if let Some(interval) = pattern.strip_prefix("@every ") {
        let nanos = duration::parse(interval.as_bytes()).ok().filter(|nanos| *nanos >= SECOND)?;
        if zone.is_some() {
            return None;
        }
        let interval = Duration::from_nanos(u64::try_from(nanos).ok()?);
        // Whole seconds fire on the second, as on the Go server. Rounding any other interval would
        // change it at each firing.
        let after = |time| {
            let start = if nanos % SECOND == 0 { rounded(time) } else { time };
            start.saturating_add(interval)
        };
        let next = if after(from) < now { after(now) } else { after(from) };
        return Some(Firing::Repeating(next));
    }

    let pattern = match pattern {
        "@yearly" | "@annually" => "0 0 0 1 1 *",
        "@monthly" => "0 0 0 1 * *",
        "@weekly" => "0 0 0 * * 0",
        "@daily" | "@midnight" => "0 0 0 * * *",
        "@hourly" => "0 0 * * * *",
        other => other,
    };

    let cron = Cron::parse(pattern)?;
    let zone = zone.unwrap_or(TimeZone::UTC);
    let next_after = |time: Timestamp| {
        let seconds = time.nanos().div_euclid(SECOND);
        cron.next_after(seconds, &zone).map(Timestamp::from_seconds)
    };
    let next = next_after(from)?;
    let next = if next < now { next_after(rounded(now))? } else { next };
    Some(Firing::Repeating(next))
}

/// Rounds to the nearest whole second. Half a second is rounded up.
fn rounded(time: Timestamp) -> Timestamp {
    Timestamp::from_seconds(time.nanos().saturating_add(SECOND / 2).div_euclid(SECOND))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> Timestamp {
        DateTime::parse(text).expect(text).to_timestamp()
    }

    fn firing(fields: &str, from: &str, now: &str) -> Result<Option<Firing>, InvalidSchedule> {
        let header = format!("NATS/1.0\r\n{fields}\r\n\r\n");
        next_firing(header.as_bytes(), at(from), at(now))
    }

    #[test]
    fn at_pattern_fires_once_even_if_its_time_is_in_the_past() {
        let now = "2024-01-01T00:00:00Z";
        assert_eq!(
            firing("Nats-Schedule: @at 2023-05-06T07:08:09Z", now, now),
            Ok(Some(Firing::Once(at("2023-05-06T07:08:09Z"))))
        );
        assert_eq!(firing("Nats-Schedule: @at tomorrow", now, now), Err(InvalidSchedule::Pattern));
    }

    #[test]
    fn interval_pattern_starts_from_the_rounded_time_and_skips_missed_firings() {
        let every = "Nats-Schedule: @every 10s";
        for (from, now, next) in [
            ("2024-01-01T00:00:00.4Z", "2024-01-01T00:00:00.4Z", "2024-01-01T00:00:10Z"),
            ("2024-01-01T00:00:00.5Z", "2024-01-01T00:00:00.5Z", "2024-01-01T00:00:11Z"),
            ("2024-01-01T00:00:00Z", "2024-01-01T00:00:10Z", "2024-01-01T00:00:10Z"),
            ("2024-01-01T00:00:00Z", "2024-01-01T01:00:00.7Z", "2024-01-01T01:00:11Z"),
        ] {
            assert_eq!(firing(every, from, now), Ok(Some(Firing::Repeating(at(next)))), "{from}");
        }
        let now = "2024-01-01T00:00:00Z";
        for bad in ["@every 999ms", "@every 0s", "@every -1m", "@every soon", "@every ", "@often"] {
            let fields = format!("Nats-Schedule: {bad}");
            assert_eq!(firing(&fields, now, now), Err(InvalidSchedule::Pattern), "{bad}");
        }
    }

    #[test]
    fn an_interval_with_a_fraction_of_a_second_is_kept_at_every_firing() {
        for millis in [1_001, 1_400, 1_500, 2_500] {
            let header = format!("NATS/1.0\r\nNats-Schedule: @every {millis}ms\r\n\r\n");
            let mut due = at("2024-01-01T00:00:00.3Z");
            for _ in 0..5 {
                let next = next_firing(header.as_bytes(), due, due).expect("valid").expect("set");
                assert_eq!(next.at().saturating_since(due), Duration::from_millis(millis));
                due = next.at();
            }
        }
    }

    #[test]
    fn predefined_names_are_equivalent_to_cron_patterns() {
        let now = "2024-03-05T06:07:08Z";
        for (name, next) in [
            ("@yearly", "2025-01-01T00:00:00Z"),
            ("@annually", "2025-01-01T00:00:00Z"),
            ("@monthly", "2024-04-01T00:00:00Z"),
            ("@weekly", "2024-03-10T00:00:00Z"),
            ("@daily", "2024-03-06T00:00:00Z"),
            ("@midnight", "2024-03-06T00:00:00Z"),
            ("@hourly", "2024-03-05T07:00:00Z"),
            ("30 * * * * *", "2024-03-05T06:07:30Z"),
        ] {
            let fields = format!("Nats-Schedule: {name}");
            assert_eq!(firing(&fields, now, now), Ok(Some(Firing::Repeating(at(next)))), "{name}");
        }
    }

    #[test]
    fn a_cron_schedule_that_missed_many_firings_fires_only_once() {
        let fields = "Nats-Schedule: 0 * * * * *";
        assert_eq!(
            firing(fields, "2024-01-01T00:00:00Z", "2024-01-01T05:30:30Z"),
            Ok(Some(Firing::Repeating(at("2024-01-01T05:31:00Z"))))
        );
    }

    #[test]
    fn zones_apply_to_cron_patterns_only() {
        let now = "2024-07-15T00:00:00Z";
        let with = |pattern: &str, zone: &str| {
            firing(
                &format!("Nats-Schedule: {pattern}\r\nNats-Schedule-Time-Zone: {zone}"),
                now,
                now,
            )
        };
        assert_eq!(
            with("0 0 9 * * *", "America/New_York"),
            Ok(Some(Firing::Repeating(at("2024-07-15T13:00:00Z"))))
        );
        assert_eq!(with("@every 10s", "UTC"), Err(InvalidSchedule::Pattern));
        assert_eq!(with("@at 2030-01-01T00:00:00Z", "UTC"), Err(InvalidSchedule::Pattern));
        assert_eq!(with("0 0 9 * * *", "Mars/Olympus"), Err(InvalidSchedule::TimeZone));
        assert_eq!(with("0 0 9 * * *", "america/new_york"), Err(InvalidSchedule::TimeZone));
        assert_eq!(with("0 0 9 * * *", ""), Err(InvalidSchedule::TimeZone));
    }

    #[test]
    fn header_without_a_pattern_is_not_a_schedule() {
        let now = "2024-01-01T00:00:00Z";
        assert_eq!(next_firing(b"", at(now), at(now)), Ok(None));
        assert_eq!(firing("A: b", now, now), Ok(None));
        assert_eq!(firing("Nats-Schedule:", now, now), Ok(None));
    }
}
