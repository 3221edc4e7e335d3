//! `.dockerignore` files and `--exclude`.
//!
//! The last pattern that matches a path, or one of its parent directories, wins.

use base::path::clean;

use crate::budget::ITEM_STEPS;
use crate::glob::Glob;

#[derive(Clone, Debug, Default)]
pub struct IgnorePatterns {
    /// Each has `true` if it is an exception.
    patterns: Vec<(Glob, bool)>,
    excludes_everything: bool,
}

/// The patterns of a `.dockerignore`.
#[must_use]
pub fn parse_ignore_file(bytes: &[u8]) -> Vec<String> {
    let text = base::decode_lossy(bytes);
    let pattern = |line: &str| {
        if line == "!" {
            return line.to_owned();
        }
        let (sign, path) = line.split_at(usize::from(line.starts_with('!')));
        let path = clean(path.trim());
        format!("{sign}{}", path.strip_prefix('/').filter(|rest| !rest.is_empty()).unwrap_or(&path))
    };
    let lines = text.lines().filter(|line| !line.starts_with('#')).map(str::trim);
    lines.filter(|line| !line.is_empty()).map(pattern).collect()
}

impl IgnorePatterns {
    /// # Errors
    /// A pattern is malformed.
    pub fn new(patterns: &[String]) -> Result<Self, String> {
        let item = |pattern: &String| {
            let path = pattern.strip_prefix('!');
            if path == Some("") {
                return Err("illegal exclusion pattern: \"!\": add a path after the !".to_owned());
            }
            Ok((Glob::for_path(&clean(path.unwrap_or(pattern)))?, path.is_some()))
        };
        let excludes_everything = patterns.iter().all(|it| !it.starts_with('!'))
            && patterns.iter().any(|it| matches!(it.as_str(), "*" | "**" | "**/*"));
        let patterns = patterns.iter().map(item).collect::<Result<_, _>>()?;
        Ok(Self { patterns, excludes_everything })
    }

    pub(crate) fn excludes_everything(&self) -> bool {
        self.excludes_everything
    }

    /// The most steps that matching a path of this length takes.
    pub(crate) fn match_steps(&self, path_bytes: usize) -> usize {
        self.patterns.iter().map(|(glob, _)| ITEM_STEPS + glob.scan_steps(path_bytes)).sum()
    }

    /// `path` is clean and relative.
    #[must_use]
    pub fn excludes(&self, path: &str) -> bool {
        self.patterns
            .iter()
            .rfind(|(glob, _)| glob.matches_path_or_parent(path))
            .is_some_and(|(_, is_exception)| !is_exception)
    }

    /// `true` if the path is excluded, and no exception can apply to anything inside it.
    #[must_use]
    pub fn excludes_tree(&self, path: &str) -> bool {
        self.excludes(path)
            && !self
                .patterns
                .iter()
                .any(|(glob, is_exception)| *is_exception && glob.may_match_below(path))
    }
}
