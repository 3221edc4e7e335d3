//! Formats times, sizes and names for people, with Docker's wording and rounding.

use base::Timestamp;
pub(crate) use docker_api::human_duration as duration;
pub(crate) use types::{format_go_duration, format_memory as memory, format_size as size};

/// `About a minute`, `3 weeks`: how long ago `then` was.
pub(crate) fn ago(now: Timestamp, then: Timestamp) -> String {
    format!("{} ago", duration(now.since(then)))
}

/// `4 s`, `3 h`: the age of a copy or a backup, in the released form that scripts parse.
pub(crate) fn age(ms: u64) -> String {
    match ms.div_ceil(1_000) {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ 120..7_200 => format!("{} min", seconds / 60),
        seconds @ 7_200..172_800 => format!("{} h", seconds / 3_600),
        seconds => format!("{} d", seconds / 86_400),
    }
}

/// Billionths of a core as Go prints the float: `0.5`, `2`.
pub(crate) fn cpus(nanos: u64) -> String {
    let text = format!("{}.{:09}", nanos / 1_000_000_000, nanos % 1_000_000_000);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// The first twelve characters of an id.
pub(crate) fn short_id(id: &str) -> String {
    id.chars().take(12).collect()
}

/// At most `width` characters, of which the last shows a cut.
pub(crate) fn truncate(text: &str, width: usize) -> String {
    if text.chars().count() <= width {
        return text.to_owned();
    }
    text.chars().take(width - 1).chain(['…']).collect()
}

/// `a=1,b=2`: labels as a column shows them.
pub(crate) fn labels(labels: &types::Labels) -> String {
    labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
}

/// First letter in upper case: `running` becomes `Running`.
pub(crate) fn title(word: &str) -> String {
    let mut chars = word.chars();
    chars.next().map_or(String::new(), |first| first.to_uppercase().chain(chars).collect())
}

/// Orders `web.2` before `web.10`.
pub(crate) fn natural_cmp(a: &str, b: &str) -> std::cmp::Ordering {
    let mut left = a.as_bytes();
    let mut right = b.as_bytes();
    loop {
        let (Some(&x), Some(&y)) = (left.first(), right.first()) else {
            return left.len().cmp(&right.len()).then_with(|| a.cmp(b));
        };
        if x.is_ascii_digit() && y.is_ascii_digit() {
            let m = digits(left);
            let n = digits(right);
            let order = number(&left[..m]).cmp(&number(&right[..n]));
            if order.is_ne() {
                return order;
            }
            left = &left[m..];
            right = &right[n..];
        } else if x == y {
            left = &left[1..];
            right = &right[1..];
        } else {
            return x.cmp(&y);
        }
    }
}

fn digits(text: &[u8]) -> usize {
    text.iter().take_while(|byte| byte.is_ascii_digit()).count()
}

/// Without leading zeros a longer number is larger, and equal lengths compare as text.
fn number(digits: &[u8]) -> (usize, &[u8]) {
    let zeros = digits.iter().take_while(|byte| **byte == b'0').count();
    (digits.len() - zeros, &digits[zeros..])
}

#[cfg(test)]
mod tests {
    use std::cmp::Ordering;

    use base::Millis;

    use super::*;

    #[test]
    fn go_durations() {
        for (millis, text) in [
            (0, "0s"),
            (500, "500ms"),
            (1_500, "1.5s"),
            (5_000, "5s"),
            (90_000, "1m30s"),
            (7_776_000_000, "2160h0m0s"),
        ] {
            assert_eq!(format_go_duration(Millis(millis)), text);
        }
    }

    #[test]
    fn amounts() {
        for (bytes, text) in [(0, "0B"), (999, "999B"), (4_260_000, "4.26MB"), (1_000, "1kB")] {
            assert_eq!(size(bytes), text);
        }
        for (bytes, text) in [(25_000_000_000, "23.28GiB"), (512 << 20, "512MiB"), (0, "0B")] {
            assert_eq!(memory(bytes), text);
        }
        for (nanos, text) in [(500_000_000, "0.5"), (2_000_000_000, "2"), (0, "0")] {
            assert_eq!(cpus(nanos), text);
        }
    }

    #[test]
    fn numbers_in_names_sort_numerically() {
        for (a, b, order) in [
            ("web.2", "web.10", Ordering::Less),
            ("web.10", "web.10", Ordering::Equal),
            ("a", "b", Ordering::Less),
            ("web", "web.1", Ordering::Less),
            ("x02", "x1", Ordering::Greater),
        ] {
            assert_eq!(natural_cmp(a, b), order, "{a} {b}");
        }
    }
}
