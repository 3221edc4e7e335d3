//! Parses variables and command lines as `docker stack deploy` does.
//!
//! No error quotes the text, which may be a password.

use std::collections::BTreeSet;

use crate::interpolate::{Lookup, VALUE_BYTES_MAX, leading_name};

/// Replaces the variables of a text. Unlike in Compose, a default is literal text that ends at the
/// first `}`, and may follow a name without braces.
pub(crate) fn expand(
    text: &str,
    lookup: Lookup<'_>,
    unset: &mut BTreeSet<String>,
) -> Result<String, String> {
    let mut result = String::new();
    let mut failure = None;
    let mut rest = text;
    let last_brace = text.rfind('}');
    while let Some((before, after)) = rest.split_once('$') {
        result += before;
        rest = after;

        // Without this test, each of many unclosed braces would search the whole text.
        let can_close = last_brace.is_some_and(|at| at >= text.len() - after.len());
        if let Some(after) = after.strip_prefix('$') {
            result.push('$');
            rest = after;
        } else if let Some((expression, after)) = split_variable(after, can_close) {
            let value = evaluate(expression, lookup, unset);
            result += value.as_deref().unwrap_or_default();
            // Docker forgets an error if a later variable is fine, and deploys such files.
            failure = value.err();
            rest = after;
        } else {
            failure = Some(INVALID_VARIABLE.to_owned());
        }

        if result.len() > VALUE_BYTES_MAX {
            return Err(format!("a value expands to more than {VALUE_BYTES_MAX} bytes"));
        }
    }
    failure.map_or(Ok(result + rest), Err)
}

/// Splits the text after a `$` into an expression such as `NAME:-default`, and the rest.
fn split_variable(text: &str, can_close: bool) -> Option<(&str, &str)> {
    let braced = text.strip_prefix('{').filter(|_| can_close);
    let inner = braced.unwrap_or(text);
    let name = Some(leading_name(inner)).filter(|name| !name.is_empty())?;

    let has_rule = OPERATORS.iter().any(|operator| inner[name.len()..].starts_with(*operator));
    let end = if has_rule { inner.find('}').unwrap_or(inner.len()) } else { name.len() };
    let (expression, rest) = inner.split_at(end);
    Some((expression, if braced.is_some() { rest.strip_prefix('}')? } else { rest }))
}

fn evaluate(
    expression: &str,
    lookup: Lookup<'_>,
    unset: &mut BTreeSet<String>,
) -> Result<String, String> {
    for operator in OPERATORS {
        let Some((name, word)) = expression.split_once(operator) else { continue };
        return match lookup(name).filter(|it| !it.is_empty() || !operator.starts_with(':')) {
            Some(value) => Ok(value),
            None if operator.ends_with('-') => Ok(word.to_owned()),
            None => Err("a required variable in this value is not set".to_owned()),
        };
    }

    let value = lookup(expression);
    unset.extend(value.is_none().then(|| expression.to_owned()));
    Ok(value.unwrap_or_default())
}

/// Splits a command line by quotes, backslashes and comments. Operators such as `&&` are words.
/// Returns `None` if the line ends inside quotes or after a backslash.
pub(crate) fn split_words(line: &str) -> Option<Vec<String>> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;
    let mut chars = line.chars();
    while let Some(next) = chars.next() {
        match next {
            '\\' if quote != Some('\'') => word.get_or_insert_default().push(chars.next()?),
            '"' | '\'' if quote.is_none_or(|open| open == next) => {
                quote = quote.xor(Some(next));
                word.get_or_insert_default();
            }
            ' ' | '\t' | '\r' | '\n' if quote.is_none() => words.extend(word.take()),
            '#' if word.is_none() => {
                chars = chars.as_str().split_once('\n').unwrap_or_default().1.chars();
            }
            _ => word.get_or_insert_default().push(next),
        }
    }
    words.extend(word);
    quote.is_none().then_some(words)
}

pub(crate) const INVALID_VARIABLE: &str =
    "this is not a valid variable: use ${NAME} or ${NAME:-default}, or $$ for a literal $";
/// Docker looks for them in this order, anywhere in the expression.
const OPERATORS: [&str; 4] = [":-", "-", ":?", "?"];
