//! Points in time: on the wall clock for what is stored or sent, on a monotonic clock for timers.
//!
//! An engine is given both times as a [`Now`]. Timeouts, back-offs and ages are [`Instant`]s, which
//! a step of the wall clock does not affect.
//!
//! [`Timestamp`] is the time in message records: signed nanoseconds since the Unix epoch.
//! [`DateTime`] is a time that an operator or client wrote in RFC 3339 form. It has a wider range
//! than 64-bit nanoseconds and keeps its zone offset, so that a configuration is written back as it
//! was read. None of these types reads a clock.

use jiff::{SignedDuration, civil};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use std::fmt;
use std::num::NonZeroU64;
use std::time::Duration;

/// How far a message's timestamp may be ahead of the clock, to differ from the timestamp before it.
pub const MAX_LEAD: Duration = Duration::from_millis(1);

/// Monotonic time since an arbitrary origin.
pub type Time = Duration;

const NANOS_PER_SECOND: i64 = 1_000_000_000;
/// The Unix epoch as a calendar date. Times are computed relative to this date, because
/// `jiff::Timestamp` ends a day before the end of the year 9999.
const EPOCH: civil::DateTime = civil::DateTime::constant(1970, 1, 1, 0, 0, 0, 0);
/// The zero time of the JSON forms, 0001-01-01, in seconds since the Unix epoch.
const ZERO_TIME_SECONDS: i64 = -62_135_596_800;

/// Nanoseconds since the Unix epoch. Messages carry their time in this form.
///
/// [`Timestamp::ZERO`] stands for "no time", written `0001-01-01T00:00:00Z` in JSON.
///
/// The value is stored as a non-zero offset from `i64::MIN`, so that an `Option` takes no extra
/// space. Consumers hold many optional timestamps.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp(NonZeroU64);

const _: () = assert!(size_of::<Option<Timestamp>>() == size_of::<i64>());

/// The origin of the stored offset.
const EARLIEST: u64 = i64::MIN.cast_unsigned();

impl Timestamp {
    /// The absence of a time. The value is the year 1 in nanoseconds, wrapped to 64 bits, because
    /// the purge tombstones of unused stores carry that value on disk.
    pub const ZERO: Timestamp = Timestamp::from_nanos(-6_795_364_578_871_345_152);

    /// Returns the time `nanos` nanoseconds after the Unix epoch. The earliest possible time is
    /// `i64::MIN + 1`.
    pub const fn from_nanos(nanos: i64) -> Self {
        match NonZeroU64::new(nanos.cast_unsigned() ^ EARLIEST) {
            Some(count) => Timestamp(count),
            None => Timestamp(NonZeroU64::MIN),
        }
    }

    /// Returns the time `seconds` after the Unix epoch, clamped to the whole seconds that 64-bit
    /// nanoseconds can represent.
    pub const fn from_seconds(seconds: i64) -> Self {
        const MAX: i64 = i64::MAX / NANOS_PER_SECOND;
        let seconds = if seconds > MAX {
            MAX
        } else if seconds < -MAX {
            -MAX
        } else {
            seconds
        };
        Self::from_nanos(seconds * NANOS_PER_SECOND)
    }

    /// Nanoseconds since the Unix epoch.
    pub const fn nanos(self) -> i64 {
        (self.0.get() ^ EARLIEST).cast_signed()
    }

    /// Whole seconds since the Unix epoch, rounded toward zero.
    pub const fn seconds(self) -> i64 {
        self.nanos() / NANOS_PER_SECOND
    }

    /// Whether this is [`Timestamp::ZERO`].
    pub const fn is_zero(self) -> bool {
        self.nanos() == Self::ZERO.nanos()
    }

    /// This time moved forward, saturating.
    pub fn saturating_add(self, by: Duration) -> Self {
        let by = i64::try_from(by.as_nanos()).unwrap_or(i64::MAX);
        Self::from_nanos(self.nanos().saturating_add(by))
    }

    /// This time moved backward, saturating.
    pub fn saturating_sub(self, by: Duration) -> Self {
        let by = i64::try_from(by.as_nanos()).unwrap_or(i64::MAX);
        Self::from_nanos(self.nanos().saturating_sub(by))
    }

    /// Returns the time elapsed since `earlier`, or zero if this time is not later.
    pub fn saturating_since(self, earlier: Timestamp) -> Duration {
        let nanos = i128::from(self.nanos()) - i128::from(earlier.nanos());
        Duration::from_nanos(u64::try_from(nanos.max(0)).unwrap_or(u64::MAX))
    }

    /// Converts to a [`DateTime`] in UTC.
    pub fn to_date_time(self) -> DateTime {
        if self.is_zero() {
            return DateTime::ZERO;
        }
        DateTime {
            seconds: self.nanos().div_euclid(NANOS_PER_SECOND),
            nanos: u32::try_from(self.nanos().rem_euclid(NANOS_PER_SECOND)).unwrap_or(0),
            ..DateTime::ZERO
        }
    }
}

impl Default for Timestamp {
    fn default() -> Self {
        Timestamp::ZERO
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_date_time().fmt(f)
    }
}

impl fmt::Debug for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Timestamp({})", self.nanos())
    }
}

/// A time of the driver's monotonic clock, whose origin is arbitrary.
///
/// An instant means nothing to another process, so it is never stored or sent. Only a [`Now`]
/// relates it to a [`Timestamp`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instant(
    /// The nanoseconds since the origin. Only the representation is that of a timestamp.
    Timestamp,
);

const _: () = assert!(size_of::<Option<Instant>>() == size_of::<i64>());

impl Instant {
    /// A time long before every reading of the clock. As a deadline, it is due at once.
    pub const EARLIEST: Instant = Instant::from_nanos(i64::MIN);

    /// Returns the time `nanos` nanoseconds after the origin.
    pub const fn from_nanos(nanos: i64) -> Self {
        Instant(Timestamp::from_nanos(nanos))
    }

    /// Returns the time `seconds` after the origin.
    pub const fn from_seconds(seconds: i64) -> Self {
        Instant(Timestamp::from_seconds(seconds))
    }

    /// This time moved forward, saturating.
    #[inline]
    pub fn saturating_add(self, by: Duration) -> Self {
        Instant(self.0.saturating_add(by))
    }

    /// This time moved backward, saturating.
    #[inline]
    pub fn saturating_sub(self, by: Duration) -> Self {
        Instant(self.0.saturating_sub(by))
    }

    /// Returns the time elapsed since `earlier`, or zero if this time is not later.
    #[inline]
    pub fn saturating_since(self, earlier: Instant) -> Duration {
        self.0.saturating_since(earlier.0)
    }

    /// Returns the latest multiple of `tick` that is not later, so that timers can fire together.
    pub fn rounded_down(self, tick: Duration) -> Self {
        let tick = i64::try_from(tick.as_nanos()).unwrap_or(i64::MAX).max(1);
        Instant::from_nanos(self.0.nanos().saturating_sub(self.0.nanos().rem_euclid(tick)))
    }
}

impl Default for Instant {
    fn default() -> Self {
        Instant::EARLIEST
    }
}

impl fmt::Debug for Instant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Instant({})", self.0.nanos())
    }
}

/// The current time on both clocks, as a driver passes it to an engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Now {
    /// The time for messages, files, API replies, expiry, schedules and pauses.
    pub wall: Timestamp,
    /// The time for timers.
    pub steady: Instant,
}

impl Now {
    /// [`Timestamp::ZERO`] and [`Instant::EARLIEST`], for a call whose result does not depend on
    /// the time.
    pub const ZERO: Now = Now { wall: Timestamp::ZERO, steady: Instant::EARLIEST };

    /// Starts a monotonic clock at the time `wall`, for a simulation or for a program that runs no
    /// timers. Later times must be derived from the result.
    pub const fn from_wall(wall: Timestamp) -> Now {
        Now { wall, steady: Instant(wall) }
    }

    /// Like [`Now::from_wall`], at `seconds` after the Unix epoch.
    pub const fn from_seconds(seconds: i64) -> Now {
        Now::from_wall(Timestamp::from_seconds(seconds))
    }

    /// Both clocks moved forward, saturating.
    pub fn saturating_add(self, by: Duration) -> Now {
        Now { wall: self.wall.saturating_add(by), steady: self.steady.saturating_add(by) }
    }

    /// Both clocks moved forward to `deadline`, unless the deadline has passed.
    pub fn advanced_to(self, deadline: Instant) -> Now {
        self.saturating_add(deadline.saturating_since(self.steady))
    }

    /// Returns the instant at which the wall clock shows `time`, provided that it is not stepped.
    #[inline]
    pub fn instant_of(self, time: Timestamp) -> Instant {
        Instant(translate(time, self.wall, self.steady.0))
    }

    /// Returns the time of `instant` on the wall clock, as that clock is set now.
    pub fn timestamp_of(self, instant: Instant) -> Timestamp {
        translate(instant.0, self.steady.0, self.wall)
    }
}

/// Returns the time that is as far from `to` as `time` is from `from`, saturating.
#[inline]
fn translate(time: Timestamp, from: Timestamp, to: Timestamp) -> Timestamp {
    Timestamp::from_nanos(time.nanos().saturating_sub(from.nanos()).saturating_add(to.nanos()))
}

/// A text that is not a time with a zone.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "write a date, a time and its zone, like 2026-01-31T12:00:00Z or \"2026-01-31 13:00+01:00\""
)]
pub struct InvalidTime;

impl std::str::FromStr for Timestamp {
    type Err = InvalidTime;

    /// Reads a time that a person has typed, in any form of ISO 8601 that states the zone's offset.
    /// The protocol uses the strict [`DateTime::parse`].
    fn from_str(text: &str) -> Result<Timestamp, InvalidTime> {
        let pieces = jiff::fmt::temporal::Pieces::parse(text.trim()).map_err(|_| InvalidTime)?;
        let (time, offset) = pieces.time().zip(pieces.to_numeric_offset()).ok_or(InvalidTime)?;
        let local = pieces.date().at(time.hour(), time.minute(), time.second(), 0);
        let seconds = local.duration_since(EPOCH).as_secs() - i64::from(offset.seconds());
        let nanos = time.subsec_nanosecond().unsigned_abs();
        Ok(DateTime { seconds, nanos, ..DateTime::ZERO }.to_timestamp())
    }
}

impl Serialize for Timestamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Timestamp {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(DateTime::deserialize(deserializer)?.to_timestamp())
    }
}

/// A moment with its zone offset, as RFC 3339 writes it; years 0 to 9999.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct DateTime {
    seconds: i64,
    nanos: u32,
    offset_minutes: i16,
    niche: Niche,
}

/// A byte of padding with only one valid value, so that an `Option<DateTime>` takes no extra space.
/// Each consumer has several.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[repr(u8)]
enum Niche {
    Unused,
}

const _: () = assert!(size_of::<Option<DateTime>>() == 16);

/// A text that is not a date and time of RFC 3339.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("not a date and time of RFC 3339")]
pub struct InvalidDateTime;

impl DateTime {
    /// The zero time, `0001-01-01T00:00:00Z`.
    pub const ZERO: DateTime =
        DateTime { seconds: ZERO_TIME_SECONDS, nanos: 0, offset_minutes: 0, niche: Niche::Unused };

    /// `0000-01-01T00:00:00Z` and `9999-12-31T23:59:59Z`, the limits of RFC 3339 in UTC.
    const MIN: DateTime = DateTime { seconds: -62_167_219_200, ..DateTime::ZERO };
    const MAX: DateTime = DateTime { seconds: 253_402_300_799, ..DateTime::ZERO };

    /// Whether this is the zero time.
    pub fn is_zero(self) -> bool {
        self.seconds == ZERO_TIME_SECONDS && self.nanos == 0
    }

    /// Converts to UTC, clamped to the years 0 to 9999.
    pub fn to_utc(self) -> DateTime {
        let seconds = self.seconds.clamp(DateTime::MIN.seconds, DateTime::MAX.seconds);
        DateTime { seconds, offset_minutes: 0, ..self }
    }

    /// Seconds since the Unix epoch.
    pub fn seconds(self) -> i64 {
        self.seconds
    }

    /// Converts to a [`Timestamp`], saturating at the ends of its range.
    pub fn to_timestamp(self) -> Timestamp {
        if self.is_zero() {
            return Timestamp::ZERO;
        }
        let nanos =
            i128::from(self.seconds) * i128::from(NANOS_PER_SECOND) + i128::from(self.nanos);
        let clamped = nanos.clamp(i128::from(i64::MIN), i128::from(i64::MAX));
        Timestamp::from_nanos(i64::try_from(clamped).unwrap_or(i64::MAX))
    }

    /// Reads `YYYY-MM-DDTHH:MM:SS[.fraction](Z|+hh:mm|-hh:mm)`; digits of the fraction past the
    /// ninth are dropped.
    pub fn parse(text: &str) -> Result<DateTime, InvalidDateTime> {
        // Some existing stores and meta logs have dates that a zone offset has moved one day
        // outside the years 0 to 9999. Read such a date as the nearest valid time.
        for (day, nearest) in [("10000-01-01T", DateTime::MAX), ("-001-12-31T", DateTime::MIN)] {
            if let Some(time) = text.strip_prefix(day) {
                return DateTime::parse(&format!("2000-01-01T{time}")).map(|_| nearest);
            }
        }
        DateTime::parse_strictly(text).ok_or(InvalidDateTime)
    }

    /// Parses only RFC 3339. `jiff` alone would also accept the other forms of ISO 8601, and leap
    /// seconds.
    fn parse_strictly(text: &str) -> Option<DateTime> {
        let (local, mut rest) = text.split_at_checked(19)?;
        if !has_shape(local, "9999-99-99T99:99:59") {
            return None;
        }
        let local = local.parse::<civil::DateTime>().ok()?.duration_since(EPOCH).as_secs();

        let mut nanos = 0;
        if let Some(fraction) = rest.strip_prefix('.') {
            rest = fraction.trim_start_matches(|c: char| c.is_ascii_digit());
            let digits = fraction.strip_suffix(rest).filter(|digits| !digits.is_empty())?;
            nanos = format!("{digits:0<9.9}").parse().ok()?;
        }

        let offset_minutes = match rest.split_at_checked(1)? {
            ("Z", "") => 0,
            (sign @ ("+" | "-"), offset) if has_shape(offset, "99:59") => {
                let time: civil::Time = offset.parse().ok()?;
                let minutes = i16::from(time.hour()) * 60 + i16::from(time.minute());
                if sign == "-" { -minutes } else { minutes }
            }
            _ => return None,
        };
        let seconds = local - i64::from(offset_minutes) * 60;
        Some(DateTime { seconds, nanos, offset_minutes, ..DateTime::ZERO })
    }
}

/// Returns whether `text` matches `shape`, in which a digit stands for any digit that is not
/// greater.
fn has_shape(text: &str, shape: &str) -> bool {
    let fits = |(byte, most): (u8, u8)| match most {
        b'0'..=b'9' => (b'0'..=most).contains(&byte),
        _ => byte == most,
    };
    text.len() == shape.len() && text.bytes().zip(shape.bytes()).all(fits)
}

impl fmt::Display for DateTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let local = SignedDuration::from_secs(self.seconds + i64::from(self.offset_minutes) * 60);
        write!(f, "{}", EPOCH.saturating_add(local))?;
        if self.nanos != 0 {
            let digits = format!("{:09}", self.nanos);
            write!(f, ".{}", digits.trim_end_matches('0'))?;
        }
        if self.offset_minutes == 0 {
            return f.write_str("Z");
        }
        let sign = if self.offset_minutes < 0 { '-' } else { '+' };
        let minutes = self.offset_minutes.unsigned_abs();
        write!(f, "{sign}{:02}:{:02}", minutes / 60, minutes % 60)
    }
}

impl Serialize for DateTime {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for DateTime {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = std::borrow::Cow::<str>::deserialize(deserializer)?;
        DateTime::parse(&text).map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_typed_time_may_have_any_iso_form_but_needs_a_zone() {
        let expected = DateTime::parse("2040-01-31T11:00:00Z").expect("a date").to_timestamp();
        for text in ["2040-01-31 12:00:00+01:00", "2040-01-31t11:00z", " 20400131T0600-0500\n"] {
            assert_eq!(text.parse(), Ok(expected), "{text}");
        }
        assert_eq!("1969-12-31T23:59:59.75Z".parse(), Ok(Timestamp::from_nanos(-250_000_000)));
        assert_eq!("9999-12-31T23:59:59Z".parse(), Ok(Timestamp::from_nanos(i64::MAX)));
        for text in ["2040-01-31", "2040-01-31 12:00:00", "01/02/2040 12:00Z", ""] {
            assert_eq!(text.parse::<Timestamp>(), Err(InvalidTime), "{text}");
        }
    }

    #[test]
    fn known_dates_are_parsed_and_formatted_consistently() {
        for (text, seconds) in [
            ("1970-01-01T00:00:00Z", 0),
            ("2022-03-07T23:59:11.834611Z", 1_646_697_551),
            ("2000-02-29T12:00:00Z", 951_825_600),
            ("0001-01-01T00:00:00Z", ZERO_TIME_SECONDS),
            ("9999-12-31T23:59:59.999999999Z", 253_402_300_799),
            ("9999-12-31T23:59:59-23:59", 253_402_300_799 + 86_340),
            ("0000-01-01T00:00:00+23:59", -62_167_219_200 - 86_340),
            ("1969-12-31T23:59:59.000000001Z", -1),
            ("2024-05-01T10:00:00+02:00", 1_714_550_400),
            ("2024-05-01T10:00:00.5-08:30", 1_714_588_200),
        ] {
            let parsed = DateTime::parse(text).expect(text);
            assert_eq!(parsed.seconds(), seconds, "{text}");
            assert_eq!(parsed.to_string(), text);
        }
    }

    #[test]
    fn malformed_dates_are_refused() {
        for text in [
            "",
            "2024",
            "2024-13-01T00:00:00Z",
            "2024-02-30T00:00:00Z",
            "2023-02-29T00:00:00Z",
            "2024-01-01t00:00:00Z",
            "2024-01-01T24:00:00Z",
            "2024-01-01T00:00:60Z",
            "2024-01-01T00:00:00",
            "2024-01-01T00:00:00.Z",
            "2024-01-01T00:00:00z",
            "2024-01-01T00:00:00Z ",
            "2024-01-01T00:00:00+0200",
            "2024-01-01T00:00:00+24:00",
            "2024-01-01T00:00:00+02:60",
            "2024-01-01 00:00:00Z",
            "2024-01-01T00:00:00,5Z",
            "2024-01-01T00:00:0\u{e9}Z",
            "2024-01-01T00:00:00Z[UTC]",
        ] {
            assert_eq!(DateTime::parse(text), Err(InvalidDateTime), "{text}");
        }
    }

    #[test]
    fn conversion_to_utc_is_clamped_to_years_0_through_9999() {
        for (text, utc) in [
            ("9999-12-31T23:59:59-05:00", "9999-12-31T23:59:59Z"),
            ("2024-01-01T00:00:00.1234567899Z", "2024-01-01T00:00:00.123456789Z"),
            ("10000-01-01T04:59:59Z", "9999-12-31T23:59:59Z"),
            ("0000-01-01T00:00:00+05:00", "0000-01-01T00:00:00Z"),
            ("-001-12-31T19:00:00Z", "0000-01-01T00:00:00Z"),
        ] {
            assert_eq!(DateTime::parse(text).expect(text).to_utc().to_string(), utc);
        }
    }

    #[test]
    fn zero_time_round_trips_as_timestamp_and_as_date_time() {
        assert_eq!(Timestamp::ZERO.to_string(), "0001-01-01T00:00:00Z");
        assert_eq!(DateTime::ZERO.to_timestamp(), Timestamp::ZERO);
        assert!(Timestamp::default().is_zero());
    }

    #[test]
    fn timestamps_keep_their_order_and_their_nanoseconds() {
        let nanos = [i64::MIN + 1, -1, 0, 1, i64::MAX];
        let timestamps = nanos.map(Timestamp::from_nanos);
        assert!(timestamps.is_sorted());
        assert_eq!(timestamps.map(Timestamp::nanos), nanos);
        assert_eq!(Timestamp::from_nanos(i64::MIN), timestamps[0]);
    }

    #[test]
    fn a_pair_converts_between_its_clocks() {
        let now = Now { wall: Timestamp::from_seconds(1_000), steady: Instant::from_seconds(5) };
        for (wall, steady) in [(1_000, 5), (1_030, 35), (900, -95)] {
            let (wall, steady) = (Timestamp::from_seconds(wall), Instant::from_seconds(steady));
            assert_eq!(now.instant_of(wall), steady);
            assert_eq!(now.timestamp_of(steady), wall);
        }
        assert!(now.instant_of(Timestamp::ZERO) < now.steady);
        assert!(now.instant_of(Timestamp::from_nanos(i64::MAX)) > now.steady);
        assert_eq!(now.advanced_to(Instant::EARLIEST), now);
        assert_eq!(now.advanced_to(Instant::from_seconds(7)).wall, Timestamp::from_seconds(1_002));
    }

    proptest! {
        #[test]
        fn every_timestamp_round_trips_through_text(nanos in any::<i64>()) {
            let timestamp = Timestamp::from_nanos(nanos);
            let parsed = DateTime::parse(&timestamp.to_string()).expect("own output");
            prop_assert_eq!(parsed.to_timestamp(), timestamp);
        }

        #[test]
        fn every_second_of_every_year_round_trips_through_text(
            seconds in DateTime::MIN.seconds..=DateTime::MAX.seconds,
        ) {
            let moment = DateTime { seconds, ..DateTime::ZERO };
            prop_assert_eq!(DateTime::parse(&moment.to_string()), Ok(moment));
        }
    }
}
