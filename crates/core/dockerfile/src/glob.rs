//! Matches wildcard patterns against paths and variable values.
//!
//! It doesn't backtrack, so a match takes at most the pattern's length times the text's.

use std::iter::Peekable;
use std::str::Chars;

#[derive(Clone, Debug)]
pub struct Glob(Vec<Token>);

#[derive(Clone, Debug)]
enum Token {
    One(Class),
    Many(Class),
    /// The next two tokens may be left out: `**/` also matches no directory at all.
    Optional,
}

#[derive(Clone, Debug)]
enum Class {
    Char(char),
    Any,
    NoSlash,
    Set { ranges: Vec<(char, char)>, is_negated: bool },
}

#[must_use]
pub fn has_wildcard(path: &str) -> bool {
    path.contains(['*', '?', '['])
}

impl Glob {
    /// Go's `filepath.Match`, and `**` for any number of directories. As in Docker, `**` only
    /// matches part of a name at the pattern's end, or at the start of an otherwise literal one.
    ///
    /// # Errors
    /// A bracket is not closed.
    pub fn for_path(pattern: &str) -> Result<Self, String> {
        let mut chars = pattern.chars().peekable();
        let mut tokens = Vec::new();
        let wrong = || format!("syntax error in pattern {pattern:?}");
        let is_suffix = pattern
            .strip_prefix("**")
            .is_some_and(|rest| !rest.starts_with('/') && !rest.contains(['*', '?', '[', '\\']));
        while let Some(c) = chars.next() {
            let token = match c {
                '*' if chars.next_if_eq(&'*').is_none() => Token::Many(Class::NoSlash),
                '*' if is_suffix || chars.peek().is_none() => Token::Many(Class::Any),
                '*' => {
                    chars.next_if_eq(&'/');
                    tokens.extend([Token::Optional, Token::Many(Class::Any)]);
                    Token::One(Class::Char('/'))
                }
                '?' => Token::One(Class::NoSlash),
                '[' => Token::One(parse_set(&mut chars).ok_or_else(wrong)?),
                '\\' => Token::One(Class::Char(chars.next().unwrap_or(c))),
                _ => Token::One(Class::Char(c)),
            };
            tokens.push(token);
        }
        Ok(Self(tokens))
    }

    /// A pattern for one name, in which `**` means the same as `*`.
    ///
    /// # Errors
    /// A bracket is not closed.
    pub fn for_name(pattern: &str) -> Result<Self, String> {
        let mut single = String::new();
        for c in pattern.chars() {
            if c != '*' || !single.ends_with('*') || single.ends_with("\\*") {
                single.push(c);
            }
        }
        Self::for_path(&single)
    }

    /// `*` and `?`, which match slashes too.
    pub(crate) fn for_value(pattern: &str) -> Self {
        let mut chars = pattern.chars();
        let token = || {
            Some(match chars.next()? {
                '*' => Token::Many(Class::Any),
                '?' => Token::One(Class::Any),
                '\\' => Token::One(Class::Char(chars.next().unwrap_or('\\'))),
                c => Token::One(Class::Char(c)),
            })
        };
        Self(std::iter::from_fn(token).collect())
    }

    /// The pattern of a value for a text that is read backwards.
    pub(crate) fn reversed(mut self) -> Self {
        self.0.reverse();
        self
    }

    /// The most steps that a scan of a text of this length takes.
    pub(crate) fn scan_steps(&self, text_bytes: usize) -> usize {
        let steps_of = |token: &Token| match token {
            Token::One(Class::Set { ranges, .. }) => ranges.len(),
            _ => 1,
        };
        let has_star = self.0.iter().any(|token| matches!(token, Token::Many(_)));
        let steps: usize = self.0.iter().map(steps_of).sum();
        steps.saturating_mul(if has_star { text_bytes } else { 1 })
    }

    #[must_use]
    pub fn matches(&self, text: &str) -> bool {
        self.scan(text.chars()).ends.last() == Some(&text.len())
    }

    /// `true` if it matches the path or a directory above it.
    #[must_use]
    pub fn matches_path_or_parent(&self, path: &str) -> bool {
        let is_boundary = |end: &usize| matches!(path.as_bytes().get(*end), None | Some(b'/'));
        self.scan(path.chars()).ends.iter().any(is_boundary)
    }

    /// `true` if it could match something inside the directory.
    #[must_use]
    pub fn may_match_below(&self, dir: &str) -> bool {
        self.scan(dir.chars().chain(['/'])).read_bytes > dir.len()
    }

    pub(crate) fn scan(&self, text: impl Iterator<Item = char>) -> Scan {
        let mut scan = Scan::default();
        let mut states = Vec::new();
        let mut next = Vec::new();
        let mut seen = vec![usize::MAX; self.0.len() + 1];
        self.enter(0, 0, &mut seen, &mut states);
        scan.ends.extend((seen[self.0.len()] == 0).then_some(0));
        for c in text {
            let at = scan.read_bytes + c.len_utf8();
            for state in states.drain(..) {
                let reached = match self.0.get(state) {
                    Some(Token::One(class)) if class.has(c) => state + 1,
                    Some(Token::Many(class)) if class.has(c) => state,
                    _ => continue,
                };
                self.enter(reached, at, &mut seen, &mut next);
            }
            if next.is_empty() {
                break;
            }
            std::mem::swap(&mut states, &mut next);
            scan.read_bytes = at;
            scan.ends.extend((seen[self.0.len()] == at).then_some(at));
        }
        scan
    }

    /// Adds a state and all that follow from it without a character.
    fn enter(&self, state: usize, at: usize, seen: &mut [usize], states: &mut Vec<usize>) {
        let mut add = |state: usize, states: &mut Vec<usize>| {
            if std::mem::replace(&mut seen[state], at) != at {
                states.push(state);
            }
        };
        let mut done = states.len();
        add(state, states);
        while let Some(state) = states.get(done).copied() {
            match self.0.get(state) {
                Some(Token::Many(_)) => add(state + 1, states),
                Some(Token::Optional) => [1, 3].into_iter().for_each(|by| add(state + by, states)),
                _ => {}
            }
            done += 1;
        }
    }
}

#[derive(Default)]
pub(crate) struct Scan {
    /// Lengths in bytes of all beginnings of the text that match, shortest first.
    pub(crate) ends: Vec<usize>,
    /// Length up to which a match was still possible.
    pub(crate) read_bytes: usize,
}

impl Class {
    fn has(&self, c: char) -> bool {
        match self {
            Self::Char(own) => *own == c,
            Self::Any => true,
            Self::NoSlash => c != '/',
            Self::Set { ranges, is_negated } => {
                ranges.iter().any(|(low, high)| (*low..=*high).contains(&c)) != *is_negated
            }
        }
    }
}

fn parse_set(chars: &mut Peekable<Chars<'_>>) -> Option<Class> {
    let is_negated = chars.next_if_eq(&'^').is_some();
    let mut ranges = Vec::new();
    let member = |chars: &mut Peekable<Chars<'_>>| match chars.next()? {
        '\\' => chars.next(),
        c => Some(c),
    };
    while ranges.is_empty() || chars.next_if_eq(&']').is_none() {
        let low = member(chars)?;
        ranges.push((low, if chars.next_if_eq(&'-').is_some() { member(chars)? } else { low }));
    }
    Some(Class::Set { ranges, is_negated })
}
