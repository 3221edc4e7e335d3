//! Timestamps and durations, in whole milliseconds.
//!
//! Arithmetic saturates, so no input can make it panic or wrap.

use std::borrow::Cow;
use std::fmt::{self, Debug, Display, Formatter};
use std::ops::{Add, Sub};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A duration in milliseconds.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Millis(pub u64);

impl Millis {
    pub const ZERO: Self = Self(0);
    pub const MAX: Self = Self(u64::MAX);

    #[must_use]
    pub const fn from_secs(secs: u64) -> Self {
        Self(secs.saturating_mul(1_000))
    }

    #[must_use]
    pub const fn as_duration(self) -> Duration {
        Duration::from_millis(self.0)
    }

    /// Rounds down to whole milliseconds; longer than `u64::MAX` milliseconds saturates.
    #[must_use]
    pub fn from_duration(duration: Duration) -> Self {
        Self(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
    }

    #[must_use]
    pub const fn saturating_mul(self, factor: u64) -> Self {
        Self(self.0.saturating_mul(factor))
    }
}

impl Debug for Millis {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}ms", self.0)
    }
}

/// A duration that a user specified. It is stored and displayed to the nanosecond, but applied to
/// the millisecond.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Nanos(pub u64);

impl Nanos {
    pub const ZERO: Self = Self(0);
    const PER_MILLI: u64 = 1_000_000;

    /// Rounds up, so that a short duration does not become zero.
    #[must_use]
    pub const fn as_millis(self) -> Millis {
        Millis(self.0.div_ceil(Self::PER_MILLI))
    }

    /// Splits into whole milliseconds and remaining nanoseconds, which is the stored form.
    #[must_use]
    pub const fn split(self) -> (u64, u32) {
        (self.0 / Self::PER_MILLI, (self.0 % Self::PER_MILLI) as u32)
    }

    /// The inverse of [`Self::split`].
    #[must_use]
    pub const fn from_parts(millis: u64, rest: u32) -> Self {
        Self(millis.saturating_mul(Self::PER_MILLI).saturating_add(rest as u64))
    }
}

impl From<Millis> for Nanos {
    fn from(length: Millis) -> Self {
        Self::from_parts(length.0, 0)
    }
}

impl Debug for Nanos {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}ns", self.0)
    }
}

/// Wall time, in milliseconds since 1970-01-01T00:00:00Z (never before it).
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Timestamp(pub u64);

impl Timestamp {
    pub const ZERO: Self = Self(0);

    /// How long ago `earlier` was; zero when it lies in the future.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Millis {
        Millis(self.0.saturating_sub(earlier.0))
    }

    /// Returns the date and time in UTC. Times after the year 9999 are clamped to it.
    #[must_use]
    pub fn civil(self) -> jiff::civil::DateTime {
        jiff::tz::Offset::UTC.to_datetime(clamped(i128::from(self.0) * 1_000_000))
    }
}

impl Display for Timestamp {
    /// RFC 3339 with milliseconds, in UTC.
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{:.3}Z", self.civil())
    }
}

impl Debug for Timestamp {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        Display::fmt(self, f)
    }
}

impl Add<Millis> for Timestamp {
    type Output = Self;

    fn add(self, length: Millis) -> Self {
        Self(self.0.saturating_add(length.0))
    }
}

impl Sub<Millis> for Timestamp {
    type Output = Self;

    fn sub(self, length: Millis) -> Self {
        Self(self.0.saturating_sub(length.0))
    }
}

/// Formats as RFC 3339 in UTC with all nine fractional digits, so that the strings sort by time.
#[must_use]
pub fn format_rfc3339_ns(ns: u64) -> String {
    format!("{:.9}", clamped(ns.into()))
}

fn clamped(ns: i128) -> jiff::Timestamp {
    let ns = ns.min(jiff::Timestamp::MAX.as_nanosecond());
    jiff::Timestamp::from_nanosecond(ns).unwrap_or(jiff::Timestamp::MAX)
}

/// Parses an RFC 3339 time, such as `2026-11-22T18:59:59.123456789Z`, into nanoseconds since the
/// epoch. Returns `None` for dates that don't exist and for times before 1970.
#[must_use]
pub fn parse_rfc3339_ns(text: &str) -> Option<u64> {
    let time: jiff::Timestamp = truncate_fraction(text).parse().ok()?;
    u64::try_from(time.as_nanosecond()).ok()
}

/// Drops digits beyond nanoseconds, which RFC 3339 allows but `jiff` rejects.
fn truncate_fraction(text: &str) -> Cow<'_, str> {
    let Some((whole, rest)) = text.split_once('.') else { return Cow::Borrowed(text) };
    match rest.bytes().take_while(u8::is_ascii_digit).count() {
        ..=9 => Cow::Borrowed(text),
        digits => Cow::Owned(format!("{whole}.{}{}", &rest[..9], &rest[digits..])),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prints_rfc3339() {
        for (millis, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_400_123, "2000-02-29T00:00:00.123Z"),
            (1_795_373_999_999, "2026-11-22T18:59:59.999Z"),
            (u64::MAX, "9999-12-30T22:00:00.999Z"),
        ] {
            assert_eq!(Timestamp(millis).to_string(), text);
        }
    }

    #[test]
    fn nanos_survive_splitting() {
        for ns in [0, 5, 999_999, 1_000_000, 5_000_000_001] {
            let (millis, rest) = Nanos(ns).split();
            assert_eq!(Nanos::from_parts(millis, rest), Nanos(ns));
        }
        assert_eq!((Nanos(5).as_millis(), Nanos(2_000_000).as_millis()), (Millis(1), Millis(2)));
        assert_eq!(Nanos::from(Millis::MAX), Nanos(u64::MAX));
    }

    #[test]
    fn arithmetic_saturates() {
        assert_eq!(Timestamp(5) - Millis(9), Timestamp::ZERO);
        assert_eq!(Timestamp(u64::MAX) + Millis(1), Timestamp(u64::MAX));
        assert_eq!(Timestamp(5).since(Timestamp(9)), Millis::ZERO);
    }

    #[test]
    fn times_with_fractions_and_offsets_are_read() {
        for (text, ns) in [
            ("1970-01-01T00:00:00Z", Some(0)),
            ("2026-11-22T18:59:59.123456789Z", Some(1_795_373_999_123_456_789)),
            ("2026-11-22T19:59:59.5+01:00", Some(1_795_373_999_500_000_000)),
            ("2000-02-29T00:00:00Z", Some(951_782_400_000_000_000)),
            ("2026-11-22t18:59:59.1234567891z", Some(1_795_373_999_123_456_789)),
            ("2026-11-22 17:29:59-01:30", Some(1_795_373_999_000_000_000)),
            ("0001-01-01T00:00:00Z", None),
            ("yesterday", None),
            ("2026-13-01T00:00:00Z", None),
            ("2026-11-22T18:59:59", None),
        ] {
            assert_eq!(parse_rfc3339_ns(text), ns, "{text}");
        }
    }

    #[test]
    fn dates_that_do_not_exist_are_rejected() {
        for date in ["2026-02-31", "2026-02-29", "2100-02-29", "2026-04-31"] {
            assert_eq!(parse_rfc3339_ns(&format!("{date}T00:00:00Z")), None, "{date}");
        }
    }

    #[test]
    fn nanoseconds_are_written_in_full() {
        let text = "2026-11-22T18:59:59.000000789Z";
        assert_eq!(format_rfc3339_ns(parse_rfc3339_ns(text).unwrap()), text);
    }
}
