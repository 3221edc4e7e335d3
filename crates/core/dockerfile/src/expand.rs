//! Expands quotes, escapes and variables in an instruction's arguments: `$a`, `${a}` and the
//! modifiers `- + ? # % /`.
//!
//! A variable's value is never expanded again.

use std::collections::BTreeSet;
use std::iter::Peekable;
use std::str::Chars;

use crate::budget::{BYTES_PER_STEP, ITEM_STEPS, PlanningBudget};
use crate::glob::Glob;

/// Variables in the order of their first definition.
#[derive(Clone, Debug)]
pub(crate) struct Variables {
    pairs: Vec<(String, String)>,
    budget: PlanningBudget,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExpandStyle {
    Word,
    /// Quotes are text.
    Heredoc,
    /// For the name of a step: only known variables are replaced.
    Display,
}

impl Variables {
    pub(crate) fn from_entries(entries: &[String], budget: &PlanningBudget) -> Self {
        let pairs = entries.iter().map(|entry| entry.split_once('=').unwrap_or((entry, "")));
        let pairs = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        Self { pairs, budget: budget.clone() }
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        let value = self.pairs.iter().rfind(|(known, _)| known == name).map(|(_, value)| &**value);
        self.budget.record(self.search_steps(name) + value.map_or(0, str::len) / BYTES_PER_STEP);
        value
    }

    fn search_steps(&self, name: &str) -> usize {
        self.pairs.len() * (1 + name.len() / 64)
    }

    pub(crate) fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        self.budget.spend(self.search_steps(name) + value.len() / BYTES_PER_STEP)?;
        match self.pairs.iter_mut().rfind(|(known, _)| known == name) {
            Some((_, old)) => value.clone_into(old),
            None => self.pairs.push((name.to_owned(), value.to_owned())),
        }
        let bytes: usize = self.pairs.iter().map(|(name, value)| name.len() + value.len()).sum();
        if self.pairs.len() > VARIABLES_MAX || bytes > ENV_BYTES_MAX {
            return Err(format!(
                "more than {VARIABLES_MAX} variables, or {ENV_BYTES_MAX} bytes of them"
            ));
        }
        Ok(())
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.pairs.iter().map(|(name, _)| name.as_str())
    }

    pub(crate) fn entries(&self) -> Vec<String> {
        self.pairs.iter().map(|(name, value)| format!("{name}={value}")).collect()
    }

    /// Adds the names of all variables that the text asks for to `used`.
    pub(crate) fn expand(
        &self,
        text: &str,
        (style, escape): (ExpandStyle, char),
        used: &mut BTreeSet<String>,
    ) -> Result<String, String> {
        self.budget.record(text.len());
        let mut lexer =
            Lexer { rest: text.chars().peekable(), variables: self, style, escape, used, depth: 0 };
        let keeps_escapes = style == ExpandStyle::Display;
        lexer
            .until(None, keeps_escapes)
            .map_err(|problem| format!("failed to process {text:?}: {problem}"))
    }
}

/// Splits at blanks outside quotes and braces; the words stay as they are written.
pub(crate) fn split_words(text: &str, escape: char) -> Vec<&str> {
    let mut closing = None;
    let mut is_escaped = false;
    let mut last = ' ';
    let is_gap = |c: char| {
        let before = std::mem::replace(&mut last, c);
        match (c, closing) {
            _ if is_escaped => is_escaped = false,
            (_, None | Some('"' | '}')) if c == escape => is_escaped = true,
            (_, Some(end)) => closing = (c != end).then_some(end),
            ('"' | '\'', None) => closing = Some(c),
            ('{', None) if before == '$' => closing = Some('}'),
            (_, None) => return c.is_whitespace(),
        }
        false
    };
    text.split(is_gap).filter(|word| !word.is_empty()).collect()
}

struct Lexer<'a> {
    rest: Peekable<Chars<'a>>,
    variables: &'a Variables,
    style: ExpandStyle,
    escape: char,
    used: &'a mut BTreeSet<String>,
    depth: u32,
}

impl Lexer<'_> {
    fn until(&mut self, end: Option<char>, keeps_escapes: bool) -> Result<String, String> {
        self.variables.budget.spend(ITEM_STEPS)?;
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err("it is nested too deeply".into());
        }
        let mut out = String::new();
        let escape = self.escape;
        let bytes_max =
            if self.style == ExpandStyle::Heredoc { crate::FILE_BYTES_MAX } else { BYTES_MAX };
        while let Some(c) = self.rest.next() {
            match (c, end) {
                _ if Some(c) == end => {
                    self.depth -= 1;
                    return Ok(out);
                }
                (_, Some('\'')) => out.push(c),
                ('$', _) => out.push_str(&self.variable()?),
                (_, Some('"')) if c == escape => {
                    out.push(self.rest.next_if(|c| ['"', '$', escape].contains(c)).unwrap_or(c));
                }
                (_, Some('"')) => out.push(c),
                _ if c == escape => {
                    out.extend(keeps_escapes.then_some(c).into_iter().chain(self.rest.next()));
                }
                ('"' | '\'', _) if self.style == ExpandStyle::Word => {
                    out.push_str(&self.until(Some(c), keeps_escapes)?);
                }
                _ => out.push(c),
            }
            if out.len() > bytes_max {
                return Err(format!("it is longer than {bytes_max} bytes"));
            }
        }
        let open = "unexpected end of statement while looking for matching";
        match end {
            None => Ok(out),
            Some('"') => Err(format!("{open} double-quote")),
            Some('\'') => Err(format!("{open} single-quote")),
            Some(end) => Err(format!("syntax error: missing '{end}'")),
        }
    }

    /// Reads what follows a dollar sign.
    fn variable(&mut self) -> Result<String, String> {
        let is_braced = self.rest.next_if_eq(&'{').is_some();
        let name = self.name();
        if name.is_empty() {
            return if is_braced {
                Err("syntax error: bad substitution".into())
            } else {
                Ok("$".into())
            };
        }
        self.used.extend((!is_braced || self.rest.peek().is_some()).then(|| name.clone()));
        let value = self.variables.get(&name);
        self.variables.budget.spend(ITEM_STEPS)?;
        if is_braced && self.rest.next_if_eq(&'}').is_none() {
            return self.apply_modifier(&name, value);
        }
        Ok(match (value, self.style) {
            (None, ExpandStyle::Display) if is_braced => format!("${{{name}}}"),
            (None, ExpandStyle::Display) => format!("${name}"),
            _ => value.unwrap_or_default().to_owned(),
        })
    }

    fn name(&mut self) -> String {
        if let Some(special) = self.rest.next_if(|c| "@*#?-$!".contains(*c)) {
            return special.into();
        }
        let is_number = self.rest.peek().is_some_and(char::is_ascii_digit);
        let fits =
            |c: &char| c.is_ascii_digit() || !is_number && (c.is_alphanumeric() || *c == '_');
        std::iter::from_fn(|| self.rest.next_if(fits)).collect()
    }

    fn apply_modifier(&mut self, name: &str, value: Option<&str>) -> Result<String, String> {
        let colon = if self.rest.next_if_eq(&':').is_some() { ":" } else { "" };
        let modifier = self.rest.next().unwrap_or(char::REPLACEMENT_CHARACTER);
        if colon.is_empty() && "#%/".contains(modifier) {
            return self.apply_pattern(modifier, value.unwrap_or_default());
        }
        if !"-+?".contains(modifier) {
            return Err(format!("unsupported modifier ({colon}{modifier}) in substitution"));
        }
        let word = self.until(Some('}'), false)?;
        match (modifier, value.filter(|value| colon.is_empty() || !value.is_empty())) {
            ('-', None) | ('+', Some(_)) => Ok(word),
            ('?', None) if !word.is_empty() => Err(format!("{name}: {word}")),
            ('?', None) if value.is_some() => Err(format!("{name}: is not allowed to be empty")),
            ('?', None) => Err(format!("{name}: is not allowed to be unset")),
            (_, value) => Ok(value.unwrap_or_default().to_owned()),
        }
    }

    /// Cuts or replaces a part of the value.
    fn apply_pattern(&mut self, modifier: char, value: &str) -> Result<String, String> {
        let is_doubled = self.rest.next_if_eq(&modifier).is_some();
        let pattern = self.until(Some(if modifier == '/' { '/' } else { '}' }), true)?;
        let starts = if modifier == '/' && pattern.contains('*') { value.len() } else { 1 };
        let steps = pattern.len().saturating_mul(value.len()).saturating_mul(starts);
        if steps > MATCH_STEPS_MAX {
            return Err("the value is too long for this pattern".into());
        }
        // A replacement starts a new scan at every character.
        self.variables.budget.spend(steps + pattern.len() + value.len() * ITEM_STEPS)?;
        let glob = Glob::for_value(&pattern);
        let pick =
            |ends: Vec<usize>| *if is_doubled { ends.last() } else { ends.first() }.unwrap_or(&0);
        Ok(match modifier {
            '#' => value[pick(glob.scan(value.chars()).ends)..].to_owned(),
            '%' => value[..value.len() - pick(glob.reversed().scan(value.chars().rev()).ends)]
                .to_owned(),
            _ => {
                let with = self.until(Some('}'), true)?;
                let result = replace(value, &glob, &with, if is_doubled { usize::MAX } else { 1 });
                self.variables.budget.spend(result.len() / BYTES_PER_STEP)?;
                result
            }
        })
    }
}

/// Stops once the result is too long; the caller refuses it then.
fn replace(mut rest: &str, glob: &Glob, with: &str, mut count: usize) -> String {
    let mut out = String::new();
    while let Some(c) =
        rest.chars().next().filter(|_| count > 0 && out.len() <= crate::FILE_BYTES_MAX)
    {
        let matched = glob.scan(rest.chars()).ends.pop().filter(|end| *end > 0);
        out.push_str(if matched.is_some() { with } else { &rest[..c.len_utf8()] });
        count -= usize::from(matched.is_some());
        rest = &rest[matched.unwrap_or(c.len_utf8())..];
    }
    out + rest
}

const DEPTH_MAX: u32 = 32;
/// The kernel's limit of one argument or variable of a program, and its usual limit of all.
const BYTES_MAX: usize = 128 * 1024;
const ENV_BYTES_MAX: usize = 2 * 1024 * 1024;
const VARIABLES_MAX: usize = 2_000;
/// About a tenth of a second.
const MATCH_STEPS_MAX: usize = 1 << 25;
