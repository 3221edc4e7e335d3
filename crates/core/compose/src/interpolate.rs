//! Expands variables in values: `$A`, `${A:-default}`, `${A:?message}` and `${A:+other}`.
//!
//! A variable's value is never expanded again.

use std::collections::{BTreeMap, BTreeSet};

use crate::error::ErrorKind;
use crate::{ComposeError, Location};

pub(crate) type Lookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Why a value can't be parsed or expanded.
pub(crate) struct ValueError {
    kind: ErrorKind,
    pub(crate) message: String,
}

impl ValueError {
    pub(crate) fn at(self, location: &Location) -> ComposeError {
        ComposeError { kind: self.kind, ..location.error(self.message) }
    }
}

impl From<String> for ValueError {
    fn from(message: String) -> Self {
        Self { kind: ErrorKind::Invalid, message }
    }
}

/// What the files say about a variable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Variable {
    pub is_required: bool,
    /// The text that is used if the variable is not set.
    pub default: String,
    /// The text that is used if the variable is set.
    pub alternate: String,
}

/// Adds the variables that a text refers to, including those in defaults.
pub(crate) fn collect(text: &str, found: &mut BTreeMap<String, Variable>) {
    let mut open = vec![(text, 0)];
    while let Some((text, depth)) = open.pop() {
        let Some((_, after)) = text.split_once('$') else { continue };
        let braced = after.strip_prefix('{');
        let (inner, rest) = match braced.map(|inner| (inner, closing_brace(inner))) {
            Some((inner, Some(end))) => (&inner[..end], &inner[end + 1..]),
            Some((_, None)) => continue,
            None => after.strip_prefix('$').map_or((leading_name(after), after), |rest| ("", rest)),
        };
        open.push((rest, depth));
        let name = leading_name(inner);
        if name.is_empty() {
            continue;
        }
        let variable = found.entry(name.to_owned()).or_default();
        let rule = &inner[name.len()..];
        let (sign, word) =
            rule.strip_prefix(':').unwrap_or(rule).split_at_checked(1).unwrap_or_default();
        match sign {
            "?" => variable.is_required = true,
            "-" => word.clone_into(&mut variable.default),
            "+" => word.clone_into(&mut variable.alternate),
            _ => {}
        }
        open.extend((depth < DEPTH_MAX).then_some((word, depth + 1)));
    }
}

/// Replaces the variables of a text. Names that are not set, and have no default, go to `unset`.
pub(crate) fn expand(
    text: &str,
    lookup: Lookup<'_>,
    unset: &mut BTreeSet<String>,
) -> Result<String, ValueError> {
    Expansion { lookup, unset }.text(text, 0)
}

struct Expansion<'a> {
    lookup: Lookup<'a>,
    unset: &'a mut BTreeSet<String>,
}

impl Expansion<'_> {
    fn text(&mut self, text: &str, depth: usize) -> Result<String, ValueError> {
        let mut result = String::new();
        let mut rest = text;
        while let Some((before, after)) = rest.split_once('$') {
            result += before;
            let name = leading_name(after);
            rest = if let Some(inner) = after.strip_prefix('{') {
                let end = closing_brace(inner).ok_or_else(|| malformed(inner))?;
                result += &self.variable(&inner[..end], depth)?;
                &inner[end + 1..]
            } else if name.is_empty() {
                result.push('$');
                after.strip_prefix('$').unwrap_or(after)
            } else {
                result += &self.variable(name, depth)?;
                &after[name.len()..]
            };
            if result.len() > VALUE_BYTES_MAX {
                return Err(format!("a value expands to more than {VALUE_BYTES_MAX} bytes").into());
            }
        }
        Ok(result + rest)
    }

    fn variable(&mut self, inner: &str, depth: usize) -> Result<String, ValueError> {
        let name = leading_name(inner);
        if name.is_empty() || depth > DEPTH_MAX {
            return Err(malformed(inner));
        }
        let rule = &inner[name.len()..];
        let value = (self.lookup)(name);
        if rule.is_empty() {
            self.unset.extend(value.is_none().then(|| name.to_owned()));
            return Ok(value.unwrap_or_default());
        }
        // With a colon, an empty value counts as none.
        let value = value.filter(|value| !rule.starts_with(':') || !value.is_empty());
        match (rule.strip_prefix(':').unwrap_or(rule).split_at_checked(1), value) {
            (Some(("-" | "?", _)), Some(value)) => Ok(value),
            (Some(("-", word)), None) | (Some(("+", word)), Some(_)) => self.text(word, depth + 1),
            (Some(("+", _)), None) => Ok(String::new()),
            (Some(("?", word)), None) => {
                let reason = self.text(word, depth + 1)?;
                let colon = if word.is_empty() { "" } else { ": " };
                let message = format!("required variable {name} is missing a value{colon}{reason}");
                Err(ValueError { kind: ErrorKind::RequiredVariable, message })
            }
            _ => Err(malformed(inner)),
        }
    }
}

/// The name with which a text begins; empty if it has none.
pub(crate) fn leading_name(text: &str) -> &str {
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len());
    if text.starts_with(|first: char| first.is_ascii_digit()) { "" } else { &text[..end] }
}

fn closing_brace(text: &str) -> Option<usize> {
    let mut open = 1;
    let balanced = text.bytes().position(|byte| {
        open += i64::from(byte == b'{') - i64::from(byte == b'}');
        open == 0
    });
    balanced.or_else(|| text.rfind('}'))
}

fn malformed(inner: &str) -> ValueError {
    let inner: String = inner.chars().take(40).collect();
    let message = format!(
        "`${{{inner}` is not a valid variable: use ${{NAME}} or ${{NAME:-default}}, or $$ for a \
         literal $"
    );
    ValueError { kind: ErrorKind::MalformedVariable, message }
}

const DEPTH_MAX: usize = 32;
pub(crate) const VALUE_BYTES_MAX: usize = 1 << 20;
