//! Dockerfile errors with their line numbers, and "did you mean" suggestions.

use std::fmt;

/// First and last line of an instruction, counted from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LineRange {
    pub first: u32,
    pub last: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DockerfileError {
    pub message: String,
    pub lines: Option<LineRange>,
}

impl LineRange {
    pub(crate) fn one(line: u32) -> Self {
        Self { first: line, last: line }
    }

    pub(crate) fn error(self, message: impl Into<String>) -> DockerfileError {
        DockerfileError { message: message.into(), lines: (self.first > 0).then_some(self) }
    }
}

impl DockerfileError {
    /// Sets the lines, unless the error already has them.
    pub(crate) fn at(self, lines: LineRange) -> Self {
        Self { lines: self.lines.or(Some(lines)), ..self }
    }
}

impl From<String> for DockerfileError {
    fn from(message: String) -> Self {
        Self { message, lines: None }
    }
}

impl From<&str> for DockerfileError {
    fn from(message: &str) -> Self {
        message.to_owned().into()
    }
}

impl fmt::Display for DockerfileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for DockerfileError {}

/// ` (did you mean X?)` for the nearest known word, or nothing. `sign` goes before the word.
pub(crate) fn suggestion<'a>(
    word: &str,
    sign: &str,
    known: impl IntoIterator<Item = &'a str>,
) -> String {
    let near = |other: &&str| word.len().max(other.len()) <= WORD_BYTES_MAX && *other != word;
    let all = known.into_iter().filter(near).map(|other| (strsim::levenshtein(word, other), other));
    let nearest = all.filter(|(distance, _)| *distance < 3).min_by_key(|(distance, _)| *distance);
    nearest.map(|(_, other)| format!(" (did you mean {sign}{other}?)")).unwrap_or_default()
}

/// The most steps that [`suggestion`] takes.
pub(crate) fn suggestion_steps<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> usize {
    let length = |word: &str| word.len().min(WORD_BYTES_MAX);
    known.into_iter().map(|other| 1 + length(word) * length(other)).sum()
}

/// Edit distance takes time proportional to the product of both lengths.
const WORD_BYTES_MAX: usize = 64;
