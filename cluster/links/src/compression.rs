//! How the two ends of a route or leafnode connection agree on compression, and the level that
//! `s2_auto` chooses.

use std::time::Duration;

/// A mode, as it is configured, announced, or in use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// Behave like a server without compression support.
    NotSupported,
    /// No compression.
    #[default]
    Off,
    /// Compress if the other side requests compression.
    Accept,
    /// Choose by round-trip time.
    Auto,
    /// S2 framing without compression.
    Uncompressed,
    /// Fastest compression.
    Fast,
    /// Better compression.
    Better,
    /// Best compression.
    Best,
}

const NAMES: [(&str, Mode); 8] = [
    ("not supported", Mode::NotSupported),
    ("off", Mode::Off),
    ("accept", Mode::Accept),
    ("s2_auto", Mode::Auto),
    ("s2_uncompressed", Mode::Uncompressed),
    ("s2_fast", Mode::Fast),
    ("s2_better", Mode::Better),
    ("s2_best", Mode::Best),
];

/// A peer has announced an unknown compression mode. The text is sent to the peer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unsupported route compression mode \"{0}\"")]
pub struct UnknownModeError(String);

impl Mode {
    /// The name in INFO and in monitoring.
    #[must_use]
    pub fn name(self) -> &'static str {
        NAMES.iter().find(|(_, mode)| *mode == self).map_or("", |(name, _)| name)
    }

    /// The mode of that name.
    #[must_use]
    pub fn named(name: &str) -> Option<Mode> {
        NAMES.iter().find(|(known, _)| *known == name).map(|(_, mode)| *mode)
    }

    /// Whether the connection uses S2 framing, or may negotiate it.
    #[must_use]
    pub fn compresses(self) -> bool {
        !matches!(self, Mode::NotSupported | Mode::Off)
    }

    /// Returns the mode that this side uses, given the mode that the other side announces. A result
    /// of [`Mode::Auto`] must still be resolved to a level.
    ///
    /// # Errors
    /// The peer has announced an unknown mode.
    pub fn negotiate(self, announced: &str) -> Result<Mode, UnknownModeError> {
        if !self.compresses() {
            let silent = announced.is_empty() || self == Mode::NotSupported;
            return Ok(if silent { Mode::NotSupported } else { Mode::Off });
        }
        if announced.is_empty() {
            return Ok(Mode::NotSupported);
        }

        let Some(theirs) = Mode::named(announced) else {
            return Err(UnknownModeError(announced.to_owned()));
        };
        Ok(match (theirs, self) {
            (Mode::NotSupported | Mode::Off, _) => theirs,
            (Mode::Accept, Mode::Accept) => Mode::Off,
            (Mode::Auto, Mode::Accept) => Mode::Fast,
            (theirs, Mode::Accept) => theirs,
            (_, own) => own,
        })
    }
}

/// The round-trip times up to which a connection uses no compression, fast compression and better
/// compression. A zero skips a level.
pub const DEFAULT_THRESHOLDS: [Duration; 3] =
    [Duration::from_millis(10), Duration::from_millis(50), Duration::from_millis(100)];

/// The level for a round-trip time.
#[must_use]
pub fn level(round_trip: Duration, thresholds: &[Duration]) -> Mode {
    const LEVELS: [Mode; 4] = [Mode::Uncompressed, Mode::Fast, Mode::Better, Mode::Best];
    let at = thresholds.iter().position(|limit| !limit.is_zero() && round_trip <= *limit);
    let at =
        at.unwrap_or(if thresholds.len() >= 3 { 3 } else { thresholds.len().saturating_sub(1) });
    LEVELS.get(at).copied().unwrap_or(Mode::Best)
}

/// The level of an `s2_auto` connection over time.
///
/// A busy server answers pings late. The delay looks like network distance, which would raise the
/// compression level and slow the server further. The level is therefore based on the shortest
/// recent measurement. A measurement taken while output was pending is used only if it is even
/// shorter.
#[derive(Clone, Debug)]
pub struct AutoLevel {
    thresholds: Vec<Duration>,
    last: [Duration; AutoLevel::REMEMBERED],
    next: usize,
    level: Mode,
}

impl AutoLevel {
    const REMEMBERED: usize = 4;

    /// Begins with a first measurement.
    #[must_use]
    pub fn new(thresholds: Vec<Duration>, round_trip: Duration) -> AutoLevel {
        let level = level(round_trip, &thresholds);
        AutoLevel { thresholds, last: [round_trip; Self::REMEMBERED], next: 0, level }
    }

    /// The level in use.
    #[must_use]
    pub fn level(&self) -> Mode {
        self.level
    }

    /// Records a round-trip time; `idle` means that no output was pending when the ping was sent.
    /// Returns the new level if it changed.
    pub fn measured(&mut self, round_trip: Duration, idle: bool) -> Option<Mode> {
        if !idle && round_trip >= self.shortest() {
            return None;
        }
        if let Some(place) = self.last.get_mut(self.next) {
            *place = round_trip;
        }
        self.next = (self.next + 1) % Self::REMEMBERED;
        let level = level(self.shortest(), &self.thresholds);
        let previous = std::mem::replace(&mut self.level, level);
        (previous != level).then_some(level)
    }

    fn shortest(&self) -> Duration {
        self.last.iter().min().copied().unwrap_or_default()
    }
}

/// The action to take on a connection after a reload has changed the mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterReload {
    /// The connection stays unchanged.
    Keep,
    /// The connection continues with the level of the new mode.
    ChangeLevel,
    /// The connection must be reestablished, so that both sides negotiate again.
    Reconnect,
}

/// Returns the action for a connection that has `negotiated` one mode, after a reload has
/// `configured` another mode.
#[must_use]
pub fn after_reload(negotiated: Mode, configured: Mode) -> AfterReload {
    match (negotiated, configured) {
        (Mode::NotSupported, _) | (Mode::Off, Mode::Off) => AfterReload::Keep,
        (Mode::Off, _) | (_, Mode::Off | Mode::Accept | Mode::NotSupported) => {
            AfterReload::Reconnect
        }
        _ => AfterReload::ChangeLevel,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn negotiation_yields_the_expected_mode_for_each_pair_of_modes() {
        let table = [
            ("", Mode::Accept, Mode::NotSupported),
            ("not supported", Mode::Fast, Mode::NotSupported),
            ("off", Mode::Fast, Mode::Off),
            ("accept", Mode::Accept, Mode::Off),
            ("accept", Mode::Best, Mode::Best),
            ("s2_auto", Mode::Accept, Mode::Fast),
            ("s2_auto", Mode::Better, Mode::Better),
            ("s2_best", Mode::Accept, Mode::Best),
            ("s2_best", Mode::Auto, Mode::Auto),
            ("s2_best", Mode::Off, Mode::Off),
            ("", Mode::Off, Mode::NotSupported),
            ("s2_best", Mode::NotSupported, Mode::NotSupported),
        ];
        for (theirs, own, expected) in table {
            assert_eq!(own.negotiate(theirs), Ok(expected), "{theirs} {own:?}");
        }
        assert!(Mode::Fast.negotiate("zip").is_err());
    }

    #[test]
    fn compression_level_is_chosen_by_the_rtt_thresholds() {
        let ms = Duration::from_millis;
        let table: [(u64, &[u64], Mode); 8] = [
            (5, &[10, 50, 100], Mode::Uncompressed),
            (50, &[10, 50, 100], Mode::Fast),
            (51, &[10, 50, 100], Mode::Better),
            (101, &[10, 50, 100], Mode::Best),
            (5, &[0, 50, 100], Mode::Fast),
            (500, &[10], Mode::Uncompressed),
            (500, &[10, 20], Mode::Fast),
            (500, &[0, 0, 0, 10], Mode::Best),
        ];
        for (round_trip, thresholds, expected) in table {
            let thresholds: Vec<_> = thresholds.iter().copied().map(ms).collect();
            assert_eq!(level(ms(round_trip), &thresholds), expected, "{round_trip} {thresholds:?}");
        }
    }

    #[test]
    fn auto_level_rises_only_after_several_slow_rtts_on_an_idle_connection() {
        let ms = Duration::from_millis;
        let mut auto = AutoLevel::new(DEFAULT_THRESHOLDS.to_vec(), ms(1));
        assert_eq!(auto.measured(ms(500), false), None);
        for _ in 0..3 {
            assert_eq!(auto.measured(ms(80), true), None, "one slow answer is no long way");
        }
        assert_eq!(auto.measured(ms(80), true), Some(Mode::Better));
        assert_eq!(auto.measured(ms(2), false), Some(Mode::Uncompressed));
    }
}
