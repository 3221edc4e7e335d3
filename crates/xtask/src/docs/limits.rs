//! Fills in the values on the manual's page of limits from the constants that enforce them.
//!
//! A row's last cell names its constant in a comment, as `<!-- NAME -->` for one in
//! `types::limits`, or as `<!-- NAME in PATH -->` for one in another file below `crates/`. Most of
//! the latter are private, so their values are read from the source.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};

/// Returns the page with current values. Fails if it doesn't mention a maximum in `types::limits`.
pub(super) fn fill(crates: &Path, page: &str) -> Result<String> {
    let read = |file: &str| {
        std::fs::read_to_string(crates.join(file)).with_context(|| format!("cannot read {file}"))
    };
    let unlisted = unlisted(&read(LIMITS)?, page).join(", ");
    ensure!(unlisted.is_empty(), "add a row for {unlisted}, or list it as internal at the end");

    let mut result = String::new();
    for line in page.lines() {
        let Some((start, marker)) = split_row(line) else {
            result += &format!("{line}\n");
            continue;
        };
        let (name, file) = marker.split_once(" in ").unwrap_or((marker, LIMITS));
        let value = shown(&read(file)?, name).with_context(|| format!("in {file}"))?;
        result += &format!("{start}| {value} <!-- {marker} --> |\n");
    }
    Ok(result)
}

/// Returns the text before a row's last cell, and the comment in that cell.
fn split_row(line: &str) -> Option<(&str, &str)> {
    let (start, cell) = line.strip_suffix(" --> |")?.rsplit_once('|')?;
    Some((start, cell.split_once("<!-- ")?.1))
}

fn unlisted(source: &str, page: &str) -> Vec<String> {
    let words: Vec<&str> = page.split_whitespace().collect();
    let names = source.lines().filter_map(|line| line.strip_prefix("pub const ")?.split_once(':'));
    names
        .map(|(name, _)| name)
        .filter(|name| name.ends_with("_MAX") && !words.contains(name))
        .map(str::to_owned)
        .collect()
}

fn shown(source: &str, name: &str) -> Result<String> {
    let expression = definition(source, name)?;
    let seconds = expression.split_once("::from_secs(").and_then(|(_, it)| it.strip_suffix(')'));
    let value = evaluate(source, seconds.unwrap_or(expression))?;
    let units: &[(u64, &str)] = match seconds {
        Some(_) => &[(86_400, " d"), (3_600, " h"), (60, " min"), (1, " s")],
        None if name.contains("BYTES") => {
            &[(1 << 40, " TiB"), (1 << 30, " GiB"), (1 << 20, " MiB"), (1 << 10, " KiB"), (1, " B")]
        }
        None => &[],
    };
    let (size, unit) = units.iter().find(|(size, _)| value % size == 0).unwrap_or(&(1, ""));
    Ok(format!("{}{unit}", with_commas(value / size)))
}

fn definition<'a>(source: &'a str, name: &str) -> Result<&'a str> {
    let start = format!("const {name}:");
    let value = source.split_once(&start).and_then(|(_, rest)| rest.split_once('='));
    let expression = value.and_then(|(_, rest)| rest.split(';').next());
    Ok(expression.with_context(|| format!("there is no constant {name}"))?.trim())
}

/// Understands numbers and the file's other constants, joined by `*` and `/` or by one `<<`.
fn evaluate(source: &str, expression: &str) -> Result<u64> {
    let words: Vec<&str> = expression.split_whitespace().collect();
    let operand = |word: &str| {
        let number = word.replace('_', "").parse();
        number.or_else(|_| evaluate(source, definition(source, word)?))
    };
    let mut value = operand(words.first().unwrap_or(&""))?;
    for step in words[1..].chunks(2) {
        value = match *step {
            ["*", word] => value * operand(word)?,
            ["/", word] => value / operand(word)?,
            ["<<", word] if words.len() == 3 => value << operand(word)?,
            _ => bail!("cannot evaluate `{expression}`"),
        };
    }
    Ok(value)
}

fn with_commas(value: u64) -> String {
    match value {
        0..1_000 => value.to_string(),
        _ => format!("{},{:03}", with_commas(value / 1_000), value % 1_000),
    }
}

const LIMITS: &str = "core/types/src/limits.rs";

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: &str = "pub const ALL_MAX: usize = 2_040_000;\n\
                          pub const HALF_MAX: usize = ALL_MAX / 2;\n\
                          const BYTES_MAX: usize = 64 << 10;\n\
                          const IDLE: Duration = Duration::from_secs(5 * 60);\n\
                          const SUM: usize = 1 + 2;\n";

    #[test]
    fn values_are_shown_in_their_largest_whole_unit() {
        assert_eq!(shown(SOURCE, "HALF_MAX").unwrap(), "1,020,000");
        assert_eq!(shown(SOURCE, "BYTES_MAX").unwrap(), "64 KiB");
        assert_eq!(shown(SOURCE, "IDLE").unwrap(), "5 min");
    }

    #[test]
    fn a_missing_constant_or_an_unknown_operator_is_an_error() {
        shown(SOURCE, "GONE").unwrap_err();
        shown(SOURCE, "SUM").unwrap_err();
    }

    #[test]
    fn a_stale_value_is_replaced_and_an_unlisted_limit_is_an_error() {
        let crates = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(crates.path().join("core/types/src")).unwrap();
        std::fs::write(crates.path().join(LIMITS), SOURCE).unwrap();
        let stale = "| All | 7 <!-- ALL_MAX --> |\n";

        assert!(fill(crates.path(), stale).unwrap_err().to_string().contains("HALF_MAX"));
        assert_eq!(
            fill(crates.path(), &format!("{stale}<!-- HALF_MAX -->\n")).unwrap(),
            "| All | 2,040,000 <!-- ALL_MAX --> |\n<!-- HALF_MAX -->\n"
        );
    }
}
