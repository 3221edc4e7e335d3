//! Parses a point in time, as `--since`, `--until` and the `until` filter take it.

use base::Timestamp;
use jiff::civil::DateTime;
use jiff::fmt::strtime;

use crate::{parse_decimal, parse_duration};

/// Parses Unix seconds, a duration before `now`, or a date. An empty text is the start of 1970.
#[must_use]
pub fn parse_time(text: &str, now: Timestamp) -> Option<Timestamp> {
    // Go's clients send their zero time as a negative number.
    if text.is_empty() || text.strip_prefix('-').and_then(parse_decimal).is_some() {
        return Some(Timestamp::ZERO);
    }
    if let Some((seconds, nanos)) = parse_decimal(text) {
        return Some(Timestamp(seconds.saturating_mul(1_000).saturating_add(nanos / 1_000_000)));
    }
    let exact = || base::time::parse_rfc3339_ns(text).map(|ns| Timestamp(ns / 1_000_000));
    parse_duration(text).ok().map(|age| now - age).or_else(exact).or_else(|| parse_date(text))
}

/// Parses `2026-01-31`, optionally followed by `T12[:00[:00]]` and `Z` or an offset. The default
/// zone is UTC. Unlike in RFC 3339, leading zeros are optional.
fn parse_date(text: &str) -> Option<Timestamp> {
    let text = text.strip_suffix('Z').unwrap_or(text);
    let parsed = ["%F", "%FT%H", "%FT%H:%M", "%FT%T%.f"].into_iter().find_map(|format| {
        strtime::parse(format, text).or_else(|_| strtime::parse(format!("{format}%:z"), text)).ok()
    })?;
    let local =
        parsed.to_datetime().ok()?.duration_since(DateTime::constant(1970, 1, 1, 0, 0, 0, 0));
    let offset_ms = parsed.offset().map_or(0, |offset| i128::from(offset.seconds()) * 1_000);
    u64::try_from(local.as_millis() - offset_ms).ok().map(Timestamp)
}
