//! Time as a value: a monotonic reading for timers and a wall reading for timestamps in objects.

use std::fmt;
use std::ops::{Add, Sub};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A monotonic clock reading, in nanoseconds since an origin that the driver chose. Readings are
/// only comparable within one process.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Instant(u64);

impl Instant {
    /// The origin.
    pub const ZERO: Self = Self(0);

    /// The reading `nanos` nanoseconds after the origin.
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Nanoseconds since the origin.
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// The time elapsed since `earlier`, or zero if `earlier` is later.
    pub const fn saturating_since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, rhs: Duration) -> Self {
        let nanos = u64::try_from(rhs.as_nanos()).unwrap_or(u64::MAX);
        Self(self.0.saturating_add(nanos))
    }
}

/// A wall-clock reading: nanoseconds since 1970-01-01T00:00:00Z.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp(i64);

/// An error for a string that is not an RFC 3339 time.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not an RFC 3339 time")]
pub struct ParseTimestampError {
    text: String,
}

impl Timestamp {
    /// 1970-01-01T00:00:00Z.
    pub const EPOCH: Self = Self(0);

    /// The time `seconds` after the epoch. It saturates in the years 1677 and 2262.
    pub const fn from_secs(seconds: i64) -> Self {
        Self(seconds.saturating_mul(1_000_000_000))
    }

    /// The time `nanos` nanoseconds after the epoch.
    pub const fn from_nanos(nanos: i64) -> Self {
        Self(nanos)
    }

    /// Nanoseconds since the epoch.
    pub const fn as_nanos(self) -> i64 {
        self.0
    }

    /// Whole seconds since the epoch.
    pub const fn as_secs(self) -> i64 {
        self.0.div_euclid(1_000_000_000)
    }

    /// Parses an RFC 3339 time with any offset and any number of fractional digits.
    pub fn parse(text: &str) -> Result<Self, ParseTimestampError> {
        let error = || ParseTimestampError {
            text: text.to_owned(),
        };
        let parsed: jiff::Timestamp = text.parse().map_err(|_| error())?;
        i64::try_from(parsed.as_nanosecond())
            .map(Self)
            .map_err(|_| error())
    }

    /// Formats the time as a `metav1.Time`, in seconds: `2026-11-22T10:31:34Z`.
    pub fn rfc3339(self) -> String {
        format!("{:.0}", self.jiff())
    }

    /// Formats the time as a `metav1.MicroTime`, in microseconds: `2026-11-22T10:31:34.000000Z`.
    pub fn rfc3339_micro(self) -> String {
        format!("{:.6}", self.jiff())
    }

    /// Formats the time with nanoseconds, as used in log lines.
    pub fn rfc3339_nano(self) -> String {
        format!("{:.9}", self.jiff())
    }

    /// The time elapsed since `earlier`, or zero if `earlier` is later.
    pub const fn saturating_since(self, earlier: Self) -> Duration {
        let nanos = self.0.saturating_sub(earlier.0);
        if nanos < 0 {
            Duration::ZERO
        } else {
            Duration::from_nanos(nanos.cast_unsigned())
        }
    }

    /// Drops fractions of a second, as `metav1.Time` does.
    #[must_use]
    pub const fn truncate_to_secs(self) -> Self {
        Self::from_secs(self.as_secs())
    }

    fn jiff(self) -> jiff::Timestamp {
        jiff::Timestamp::from_nanosecond(i128::from(self.0)).unwrap_or(jiff::Timestamp::UNIX_EPOCH)
    }
}

impl From<Timestamp> for SystemTime {
    fn from(time: Timestamp) -> Self {
        let distance = Duration::from_nanos(time.0.unsigned_abs());
        if time.0 < 0 {
            Self::UNIX_EPOCH - distance
        } else {
            Self::UNIX_EPOCH + distance
        }
    }
}

/// A time beyond the range saturates.
impl From<SystemTime> for Timestamp {
    fn from(time: SystemTime) -> Self {
        match time.duration_since(SystemTime::UNIX_EPOCH) {
            Ok(after) => Self::EPOCH + after,
            Err(before) => Self::EPOCH - before.duration(),
        }
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.rfc3339())
    }
}

impl Add<Duration> for Timestamp {
    type Output = Self;

    fn add(self, rhs: Duration) -> Self {
        Self(
            self.0
                .saturating_add(i64::try_from(rhs.as_nanos()).unwrap_or(i64::MAX)),
        )
    }
}

impl Sub<Duration> for Timestamp {
    type Output = Self;

    fn sub(self, rhs: Duration) -> Self {
        Self(
            self.0
                .saturating_sub(i64::try_from(rhs.as_nanos()).unwrap_or(i64::MAX)),
        )
    }
}

impl Serialize for Timestamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_i64(self.0)
    }
}

impl<'de> Deserialize<'de> for Timestamp {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        i64::deserialize(deserializer).map(Self)
    }
}

/// The current time of a step. Use `mono` for in-memory timers, and `wall` for timestamps and
/// deadlines in objects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Now {
    /// The monotonic reading.
    pub mono: Instant,
    /// The wall-clock reading.
    pub wall: Timestamp,
}

impl Now {
    /// Advances both readings by `duration`.
    #[must_use]
    pub fn after(self, duration: Duration) -> Self {
        Self {
            mono: self.mono + duration,
            wall: self.wall + duration,
        }
    }
}

/// Formats a duration like Kubernetes' `HumanDuration` in the AGE column: `90s`, `5m30s`, `3h`,
/// `2d4h` or `3y`.
pub fn human_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let minutes = seconds / 60;
    let hours = seconds / 3600;
    let days = seconds / 86400;
    let two = |big: u64, big_unit: char, small: u64, small_unit: char| {
        if small == 0 {
            format!("{big}{big_unit}")
        } else {
            format!("{big}{big_unit}{small}{small_unit}")
        }
    };
    if seconds < 120 {
        format!("{seconds}s")
    } else if minutes < 10 {
        two(minutes, 'm', seconds % 60, 's')
    } else if minutes < 180 {
        format!("{minutes}m")
    } else if hours < 8 {
        two(hours, 'h', minutes % 60, 'm')
    } else if hours < 48 {
        format!("{hours}h")
    } else if days < 8 {
        two(days, 'd', hours % 24, 'h')
    } else if days < 365 * 2 {
        format!("{days}d")
    } else if days < 365 * 8 {
        two(days / 365, 'y', days % 365, 'd')
    } else {
        format!("{}y", days / 365)
    }
}

/// Parses an unsigned Go duration, such as `250ms`, `3.2s` or `1h30m`.
pub fn parse_duration(text: &str) -> Option<Duration> {
    const SECOND: u128 = 1_000_000_000;
    // This is the only duration without a unit.
    if text == "0" {
        return Some(Duration::ZERO);
    }
    let mut nanos = 0_u128;
    let mut rest = text;
    while !rest.is_empty() {
        let (number, after) = split_while(rest, |c| c.is_ascii_digit() || c == '.');
        let (unit, after) = split_while(after, char::is_alphabetic);
        let unit = match unit {
            "h" => 3600 * SECOND,
            "m" => 60 * SECOND,
            "s" => SECOND,
            "ms" => 1_000_000,
            "us" | "µs" | "μs" => 1000,
            "ns" => 1,
            _ => return None,
        };
        let (whole, fraction) = number.rsplit_once('.').unwrap_or((number, ""));
        // Further digits are worth less than a nanosecond.
        let fraction = &fraction[..fraction.len().min(15)];
        let digits: u128 = [whole, fraction].concat().parse().ok()?;
        let part = digits.checked_mul(unit)? / 10_u128.pow(fraction.len() as u32);
        nanos = nanos.checked_add(part)?;
        rest = after;
    }
    let seconds = u64::try_from(nanos / SECOND).ok()?;
    (!text.is_empty()).then(|| Duration::new(seconds, (nanos % SECOND) as u32))
}

fn split_while(text: &str, belongs: fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c| !belongs(c)).unwrap_or(text.len()))
}

/// Formats a duration without rounding, as `250ms` or `3.2s`. [`parse_duration`] reads the result.
pub fn exact_duration(duration: Duration) -> String {
    if duration.is_zero() {
        "0s".to_owned()
    } else {
        format!("{duration:?}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_as_go_writes_them() {
        for (text, seconds) in [
            ("0", 0.0),
            ("1m.5s", 60.5),
            ("90s", 90.0),
            ("1h30m", 5400.0),
            ("1m0.5s", 60.5),
            ("250ms", 0.25),
        ] {
            assert_eq!(
                parse_duration(text),
                Some(Duration::from_secs_f64(seconds)),
                "{text}"
            );
        }
        for text in [
            "",
            "soon",
            "5",
            "5 s",
            "1.2.3s",
            "-5s",
            "1e9h",
            "9999999999999999999h",
        ] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }

    #[test]
    fn an_exact_duration_is_read_back_unchanged() {
        for millis in 0..40_000 {
            let duration = Duration::from_millis(millis);
            assert_eq!(parse_duration(&exact_duration(duration)), Some(duration));
        }
        assert_eq!(exact_duration(Duration::from_millis(3_200)), "3.2s");
    }

    #[test]
    fn times_are_written_as_kubernetes_writes_them() {
        let time = Timestamp::parse("2026-11-22T11:31:34.123456789+01:00").unwrap();
        assert_eq!(time.rfc3339(), "2026-11-22T10:31:34Z");
        assert_eq!(time.rfc3339_micro(), "2026-11-22T10:31:34.123456Z");
        assert_eq!(time.rfc3339_nano(), "2026-11-22T10:31:34.123456789Z");
        assert!(Timestamp::parse("yesterday").is_err());
    }

    #[test]
    fn ages_are_shortened_as_kubectl_shows_them() {
        let ages = [
            (0, "0s"),
            (119, "119s"),
            (120, "2m"),
            (330, "5m30s"),
            (3600, "60m"),
            (3 * 3600, "3h"),
            (86400, "24h"),
        ];
        for (seconds, text) in ages {
            assert_eq!(human_duration(Duration::from_secs(seconds)), text);
        }
        assert_eq!(human_duration(Duration::from_hours(52)), "2d4h");
        assert_eq!(human_duration(Duration::from_hours(3 * 365 * 24)), "3y");
    }

    #[test]
    fn seconds_beyond_the_range_saturate() {
        assert_eq!(
            Timestamp::from_secs(253_402_300_799).rfc3339(),
            "2262-04-11T23:47:16Z"
        );
        assert_eq!(
            Timestamp::from_secs(i64::MIN).truncate_to_secs().as_nanos(),
            i64::MIN
        );
    }
}
