//! Words of a Dockerfile's instruction.
//!
//! Owns: quotes, backslashes and variables: `$A`, `${A}`, and `${A-b}`, `${A+b}`, `${A?b}` with or
//! without a colon.
//! Does not know: instructions.
//! Invariant: the value of a variable is never read as quotes or variables again.

use std::iter::Peekable;
use std::str::Chars;

/// Splits at blanks outside quotes and braces; the words stay as they are written.
pub(super) fn split(text: &str) -> Vec<&str> {
    let (mut closing, mut is_escaped, mut last) = (None, false, ' ');
    let is_gap = |c: char| {
        let before = std::mem::replace(&mut last, c);
        match (c, closing) {
            _ if is_escaped => is_escaped = false,
            ('\\', None | Some('"' | '}')) => is_escaped = true,
            (_, Some(end)) => closing = (c != end).then_some(end),
            ('"' | '\'', None) => closing = Some(c),
            ('{', None) if before == '$' => closing = Some('}'),
            (_, None) => return c.is_whitespace(),
        }
        false
    };
    text.split(is_gap).filter(|word| !word.is_empty()).collect()
}

/// The text without its quotes, and with the values of `env` (`NAME=value`) filled in.
pub(super) fn expand(text: &str, env: &[String]) -> Result<String, String> {
    let mut lexer = Lexer { rest: text.chars().peekable(), env };
    lexer.until(None, 0).map_err(|problem| format!("failed to process {text:?}: {problem}"))
}

struct Lexer<'a> {
    rest: Peekable<Chars<'a>>,
    env: &'a [String],
}

impl Lexer<'_> {
    fn until(&mut self, end: Option<char>, depth: u32) -> Result<String, String> {
        if depth > DEPTH_MAX {
            return Err("it is nested too deeply".into());
        }
        let mut out = String::new();
        while let Some(c) = self.rest.next() {
            match (c, end) {
                _ if Some(c) == end => return Ok(out),
                (_, Some('\'')) => out.push(c),
                ('$', _) => out.push_str(&self.variable(depth)?),
                ('\\', Some('"')) => {
                    out.push(self.rest.next_if(|c| matches!(c, '"' | '$' | '\\')).unwrap_or(c));
                }
                (_, Some('"')) => out.push(c),
                ('\\', _) => out.extend(self.rest.next()),
                ('"' | '\'', _) => out.push_str(&self.until(Some(c), depth + 1)?),
                _ => out.push(c),
            }
            if out.len() > BYTES_MAX {
                return Err(format!("it is longer than {BYTES_MAX} bytes"));
            }
        }
        end.map_or(Ok(out), |end| Err(format!("a closing {end} is missing")))
    }

    /// Reads what follows a dollar sign.
    fn variable(&mut self, depth: u32) -> Result<String, String> {
        let is_braced = self.rest.next_if_eq(&'{').is_some();
        let letter = || self.rest.next_if(|c| c.is_alphanumeric() || *c == '_');
        let name: String = std::iter::from_fn(letter).collect();
        if name.is_empty() {
            return if is_braced { Err("bad substitution".into()) } else { Ok("$".into()) };
        }
        let value = self.env.iter().find_map(|entry| entry.strip_prefix(&name)?.strip_prefix('='));
        if !is_braced || self.rest.next_if_eq(&'}').is_some() {
            return Ok(value.unwrap_or_default().to_owned());
        }
        let empty_is_unset = self.rest.next_if_eq(&':').is_some();
        let value = value.filter(|value| !(empty_is_unset && value.is_empty()));
        let (modifier, word) = (self.rest.next(), self.until(Some('}'), depth + 1)?);
        match (modifier, value) {
            (Some('-' | '?'), Some(value)) => Ok(value.to_owned()),
            (Some('-'), None) | (Some('+'), Some(_)) => Ok(word),
            (Some('+'), None) => Ok(String::new()),
            (Some('?'), None) => Err(format!("{name}: {word}")),
            _ => Err(format!("unsupported modifier in the substitution of {name}")),
        }
    }
}

const DEPTH_MAX: u32 = 32;
/// The kernel's limit of one argument or variable of a program.
const BYTES_MAX: usize = 128 * 1024;
