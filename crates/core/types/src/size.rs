//! Parses sizes such as `512m` and `1.5GiB`. Units are binary, as in Docker's memory flags. It also
//! formats sizes, with Docker's units and rounding.

/// The advice for an amount of memory that is too small, which usually lacks its unit.
#[must_use]
pub fn small_size_hint(bytes: u64) -> String {
    match u16::try_from(bytes) {
        Ok(number @ 6..) => format!("a number without a unit means bytes: did you mean {number}m?"),
        Ok(number) => format!("a number without a unit means bytes: did you mean {number}g?"),
        Err(_) => "use a larger size, such as 512m".to_owned(),
    }
}

/// Returns the size in bytes, or `None` if the text is invalid or too large.
#[must_use]
pub fn parse_size(text: &str) -> Option<u64> {
    let number_end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(number_end);
    let unit = unit.trim_start().to_ascii_lowercase();
    let unit = unit.strip_suffix('b').unwrap_or(&unit);
    let unit = unit.strip_suffix('i').unwrap_or(unit);
    let power = match unit {
        "" => 0,
        "k" => 1,
        "m" => 2,
        "g" => 3,
        "t" => 4,
        "p" => 5,
        _ => return None,
    };
    let (whole, decimals) = number.split_once('.').unwrap_or((number, ""));
    let digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    if (whole.is_empty() && decimals.is_empty()) || !digits(whole) || !digits(decimals) {
        return None;
    }
    let whole: u64 = if whole.is_empty() { 0 } else { whole.parse().ok()? };
    let nine: String = decimals.chars().chain("000000000".chars()).take(9).collect();
    let billionths: u128 = nine.parse().ok()?;
    let factor = 1024_u128.pow(power);
    let bytes = u128::from(whole) * factor + billionths * factor / 1_000_000_000;
    u64::try_from(bytes).ok()
}

/// `4.26MB`: decimal units with three digits, as Docker shows images.
#[must_use]
pub fn format_size(bytes: u64) -> String {
    scaled(bytes, 1_000.0, &["B", "kB", "MB", "GB", "TB", "PB"], 3)
}

/// `23.28GiB`: binary units with four digits, as Docker shows memory.
#[must_use]
pub fn format_memory(bytes: u64) -> String {
    scaled(bytes, 1_024.0, &["B", "KiB", "MiB", "GiB", "TiB", "PiB"], 4)
}

fn scaled(bytes: u64, base: f64, units: &[&str], digits: usize) -> String {
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= base && unit + 1 < units.len() {
        value /= base;
        unit += 1;
    }
    format!("{}{}", significant(value, digits), units[unit])
}

/// Go's `%.Ng` for values from 0 to 9999: so many significant digits, no trailing zeros.
fn significant(value: f64, digits: usize) -> String {
    let before = if value < 1.0 { 1 } else { value.log10().floor() as usize + 1 };
    let text = format!("{value:.*}", digits.saturating_sub(before));
    if !text.contains('.') {
        return text;
    }
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_binary_units() {
        for (text, bytes) in [
            ("4096", 4096),
            ("512m", 512 << 20),
            ("64M", 64 << 20),
            ("1.5GiB", 3 << 29),
            ("10 kb", 10 << 10),
            ("1t", 1 << 40),
            (".5k", 512),
        ] {
            assert_eq!(parse_size(text), Some(bytes), "{text}");
        }
        for text in ["", "m", "1x", "-1m", "1.2.3m", "1mm", "99999999999999999p"] {
            assert_eq!(parse_size(text), None, "{text}");
        }
    }
}
