//! Parses `.env`, `env_file` and `label_file` files, with quotes, escapes, comments and `export`.
//!
//! When a value refers to a variable, the caller's environment wins over the file's.

use std::collections::BTreeSet;

use crate::interpolate::{Lookup, ValueError, expand};
use crate::node::MemoryBudget;
use crate::{ComposeError, Environment, Location};

/// Adds the variables of a file to `variables`.
///
/// # Errors
/// Names the line that is wrong.
pub fn parse(
    path: &str,
    text: &str,
    outer: Lookup<'_>,
    variables: &mut Environment,
) -> Result<(), ComposeError> {
    let text = normalize_file(path, text)?;
    let mut budget = MemoryBudget::new();
    let mut rest = text.as_str();
    let mut place = Location { line: 1, column: 1, ..Location::of_file(path) };
    while !rest.is_empty() {
        let lookup = |name: &str| outer(name).or_else(|| variables.get(name).cloned());
        let (pair, after) = statement(rest, &lookup).map_err(|error| error.at(&place))?;
        budget.spend(pair.as_ref().map_or(0, |(_, value)| value.len()), &place)?;
        variables.extend(pair);
        place.line += rest[..rest.len() - after.len()].matches('\n').count();
        rest = after;
    }
    Ok(())
}

/// Returns the variables of a file whose format isn't known. If it isn't a valid `.env` file, it
/// is read as `format: raw`.
#[must_use]
pub fn variables(text: &str, outer: &dyn Fn(&str) -> Option<String>) -> Environment {
    let mut variables = Environment::new();
    if parse("", text, outer, &mut variables).is_err() {
        parse_raw(text, outer, &mut variables);
    }
    variables
}

/// Converts the line ends of an env file, and removes the BOMs of files that were appended to it.
///
/// # Errors
/// Returns the rest of a sentence about the file.
pub fn normalize(text: &str) -> Result<String, String> {
    let text = base::with_unix_line_ends(text).map_err(|reason| reason.to_string())?;
    let text = text.replace("\n\u{feff}", "\n");

    // ASCII that was appended to UTF-16 decodes as other characters, without any line end.
    let last = text.rsplit('\n').next().unwrap_or_default().trim();
    if !last.is_empty() && !last.contains(|it: char| it.is_ascii()) {
        return Err("ends with text in another encoding: save all of it as UTF-8".to_owned());
    }
    Ok(text)
}

pub(crate) fn normalize_file(path: &str, text: &str) -> Result<String, ComposeError> {
    normalize(text).map_err(|reason| Location::of_file(path).error(format!("the file {reason}")))
}

/// Like [`parse`], for `format: raw`, which takes values literally.
pub(crate) fn parse_raw(text: &str, outer: Lookup<'_>, variables: &mut Environment) {
    for line in text.lines().map(str::trim_start).filter(|line| !line.starts_with('#')) {
        variables.extend(match line.split_once('=') {
            Some((name, value)) => Some((name.to_owned(), value.to_owned())),
            None => outer(line).map(|value| (line.to_owned(), value)),
        });
    }
}

type Statement<'a> = (Option<(String, String)>, &'a str);

/// The first variable of a text, if its first line has one, and the text after it.
fn statement<'a>(text: &'a str, lookup: Lookup<'_>) -> Result<Statement<'a>, ValueError> {
    let blank = [' ', '\t'];
    let line_of = |text: &'a str| text.split_once('\n').unwrap_or((text, ""));
    let text = text.trim_start_matches(blank);
    if text.starts_with('#') {
        return Ok((None, line_of(text).1));
    }
    let text = text.strip_prefix("export").filter(|rest| rest.starts_with(blank)).unwrap_or(text);
    let (name, rest) = text.split_at(text.find(['=', ':', '\n']).unwrap_or(text.len()));
    let name = name.trim();
    if let Some(wrong) = name.chars().find(|c| !c.is_alphanumeric() && !"_.-[]".contains(*c)) {
        return Err(format!("a variable's name cannot contain {wrong:?}: use NAME=value").into());
    }
    let Some(rest) = rest.strip_prefix(['=', ':']).map(|rest| rest.trim_start_matches(blank))
    else {
        return Ok((lookup(name).map(|value| (name.to_owned(), value)), line_of(rest).1));
    };
    if name.is_empty() {
        return Err("a variable has no name: use NAME=value".to_owned().into());
    }
    let (value, after) = match rest.chars().next() {
        Some(quote @ ('"' | '\'')) => quoted(&rest[1..], quote)?,
        _ => {
            let (line, after) = line_of(rest);
            (line.split(" #").next().unwrap_or_default().trim_end().to_owned(), after)
        }
    };
    let is_literal = rest.starts_with('\'');
    let value = if is_literal { value } else { expand(&value, lookup, &mut BTreeSet::new())? };
    Ok((Some((name.to_owned(), value)), after))
}

/// The value up to the closing quote, and the text after it.
fn quoted(text: &str, quote: char) -> Result<(String, &str), String> {
    let mut value = String::new();
    let mut chars = text.chars();
    loop {
        let mut next = || chars.next().ok_or_else(|| format!("the closing {quote} is missing"));
        match next()? {
            '\\' => match (next()?, quote == '"') {
                (escaped, _) if escaped == quote => value.push(quote),
                ('$', true) => value += "$$",
                (escaped, true) if let Some(at) = "abfnrtv\\".find(escaped) => {
                    value.push(b"\x07\x08\x0c\n\r\t\x0b\\"[at].into());
                }
                (other, _) => value.extend(['\\', other]),
            },
            end if end == quote => return Ok((value, chars.as_str())),
            other => value.push(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_cannot_imitate_a_required_variable() {
        use crate::error::ErrorKind;

        let kind = |text| parse(".env", text, &|_| None, &mut Environment::new()).unwrap_err().kind;
        assert_eq!(kind("A=${B:?}"), ErrorKind::RequiredVariable);
        assert_eq!(kind("A=${required variable}"), ErrorKind::MalformedVariable);
    }
}
