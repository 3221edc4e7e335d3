//! Compose errors with their position in a file, and "did you mean" suggestions.

use std::fmt::{self, Display, Formatter};
use std::sync::Arc;

use crate::templates::Template;

/// Lines and columns count from 1; zero means the whole file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Location {
    /// `None`: the value is a default, or comes from the command line.
    pub file: Option<Arc<str>>,
    pub line: usize,
    pub column: usize,
    /// Set if variables have gone into the value at this place.
    pub(crate) template: Option<Arc<Template>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ComposeError {
    pub location: Location,
    pub message: String,
    /// Advice on what to do next, which is shown on a second line; may be empty.
    pub hint: String,
    pub(crate) kind: ErrorKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorKind {
    Invalid,
    /// A variable in `${NAME:?}` has no value.
    RequiredVariable,
    /// The message quotes the text after the `$`.
    MalformedVariable,
}

impl Location {
    pub(crate) fn of_file(path: &str) -> Self {
        Self { file: Some(path.into()), ..Self::default() }
    }

    pub fn error(&self, message: impl Into<String>) -> ComposeError {
        ComposeError {
            location: self.clone(),
            message: self.template.iter().fold(message.into(), |text, it| it.hide_in(text)),
            hint: String::new(),
            kind: ErrorKind::Invalid,
        }
    }
}

impl Display for ComposeError {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Self { location: Location { file, line, column, .. }, message, hint, .. } = self;
        match (file, line) {
            (None, _) => f.write_str(message),
            (Some(file), 0) => write!(f, "{file}: {message}"),
            (Some(file), _) => write!(f, "{file}:{line}:{column}: {message}"),
        }?;
        if hint.is_empty() { Ok(()) } else { write!(f, "\nhint: {hint}") }
    }
}

impl std::error::Error for ComposeError {}

/// The end of a message that offers the nearest known word; empty if none is near.
pub(crate) fn suggestion<'a>(word: &str, known: impl Iterator<Item = &'a str>) -> String {
    let word: String = word.chars().take(WORD_CHARS_MAX).collect();
    let nearest = known.map(|other| (strsim::osa_distance(&word, other), other)).min();
    let nearest = nearest.filter(|(distance, _)| *distance <= (word.len() / 3).max(2));
    nearest.map(|(_, other)| format!("; did you mean `{other}`?")).unwrap_or_default()
}

/// Edit distance takes time proportional to the product of both lengths.
const WORD_CHARS_MAX: usize = 64;
