//! Parses and formats durations in Go's syntax, such as `1h30m`, which Docker uses. Users may
//! also write days.

use base::Millis;

/// Parses `7d`, `1h30m`, `1.5s` or `300ms` into whole milliseconds. A day has 24 hours. Non-zero
/// durations below a millisecond are rejected.
pub fn parse_duration(text: &str) -> Result<Millis, String> {
    parse_with(text, UNITS)
}

/// Like [`parse_duration`], but without days. Use it for stored labels, which every release must
/// read in the same way.
pub fn parse_go_duration(text: &str) -> Result<Millis, String> {
    parse_with(text, &UNITS[1..])
}

fn parse_with(text: &str, units: &[(&str, u128)]) -> Result<Millis, String> {
    let wrong = || format!("`{text}` is not a duration: use a value such as 30s, 5m or 1h30m");
    if text == "0" {
        return Ok(Millis::ZERO);
    }
    let mut rest = text;
    let mut nanos = 0_u128;
    while !rest.is_empty() {
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.').ok_or_else(wrong)?;
        let (whole, billionths) = parse_decimal(&rest[..end]).ok_or_else(wrong)?;
        rest = &rest[end..];
        let (unit, length) =
            units.iter().find(|(unit, _)| rest.starts_with(unit)).ok_or_else(wrong)?;
        rest = &rest[unit.len()..];
        let part = u128::from(whole) * length + u128::from(billionths) * length / BILLION;
        nanos = nanos.saturating_add(part);
    }
    if text.is_empty() {
        return Err(wrong());
    }
    if nanos > 0 && nanos < MILLION {
        return Err(format!("`{text}` is shorter than a millisecond"));
    }
    u64::try_from(nanos / MILLION).map(Millis).map_err(|_| format!("`{text}` is too long"))
}

/// Formats a duration as Go does: `1h30m0s`, `500ms`, `0s`.
#[must_use]
pub fn format_go_duration(length: Millis) -> String {
    let seconds = length.0 / 1_000;
    let millis = length.0 % 1_000;
    let hours = seconds / 3_600;
    let minutes = seconds / 60 % 60;
    let rest = seconds % 60;
    if seconds == 0 && millis > 0 {
        return format!("{millis}ms");
    }
    let mut fraction = format!("{rest}.{millis:03}");
    if millis == 0 {
        fraction = rest.to_string();
    }
    let fraction = if millis == 0 { fraction } else { fraction.trim_end_matches('0').to_owned() };
    match (hours, minutes) {
        (0, 0) => format!("{fraction}s"),
        (0, minutes) => format!("{minutes}m{fraction}s"),
        (hours, minutes) => format!("{hours}h{minutes}m{fraction}s"),
    }
}

/// Whole part and billionths of `12.5`; `None` when it is not a plain decimal.
#[must_use]
pub fn parse_decimal(text: &str) -> Option<(u64, u64)> {
    let (whole, decimals) = text.split_once('.').unwrap_or((text, ""));
    let digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    if (whole.is_empty() && decimals.is_empty()) || !digits(whole) || !digits(decimals) {
        return None;
    }
    let whole = if whole.is_empty() { 0 } else { whole.parse().ok()? };
    let nine: String = decimals.chars().chain("000000000".chars()).take(9).collect();
    Some((whole, nine.parse().ok()?))
}

const BILLION: u128 = 1_000_000_000;
const MILLION: u128 = 1_000_000;
/// Days and then Go's units, in nanoseconds. `ms` must come before its prefix `m`.
const UNITS: &[(&str, u128)] = &[
    ("d", 86_400 * BILLION),
    ("ns", 1),
    ("us", 1_000),
    ("µs", 1_000),
    ("ms", MILLION),
    ("s", BILLION),
    ("m", 60 * BILLION),
    ("h", 3_600 * BILLION),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations() {
        for (text, millis) in [
            ("0", 0),
            ("0s", 0),
            ("300ms", 300),
            ("1.5s", 1_500),
            ("1h30m", 5_400_000),
            ("2160h0m0s", 7_776_000_000),
            ("90d", 7_776_000_000),
            ("1d12h", 129_600_000),
        ] {
            assert_eq!(parse_duration(text), Ok(Millis(millis)), "{text}");
        }
        for text in ["", "5", "s", "-5s", "5 s", "1y", "d", "10us", "9999999999999999999h"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
        assert!(parse_go_duration("1d").is_err());
    }
}
