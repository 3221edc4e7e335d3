//! Changes a request's path, and tells the task what it was.

use http::{HeaderName, HeaderValue};
use regex_lite::Regex;

use super::headers::{is_same_name, remove_where};
use super::{Passage, Verdict, check_length, replace_all};
use crate::path::{self, AMBIGUOUS};
use crate::request::{FORWARDED_PREFIX, Rejection, has_parent_segment};

const REPLACED_PATH: HeaderName = HeaderName::from_static("x-replaced-path");

pub(crate) enum Rewrite {
    Strip(Vec<String>),
    StripMatch(Vec<Regex>),
    Prepend(String),
    Replace(String),
    ReplaceMatch(Regex, String),
}

impl Passage<'_> {
    pub(super) fn rewrite(&mut self, rewrite: &Rewrite) -> Verdict {
        let uri = self.request.head.uri.clone();
        let old = if self.is_path_empty { "" } else { uri.path() };
        let decoded = path::decode(old);
        let new = match rewrite {
            Rewrite::Strip(prefixes) => {
                let found = prefixes.iter().find(|it| !it.is_empty() && decoded.starts_with(*it));
                found.map(|prefix| self.strip(old, prefix)).transpose()?
            }
            Rewrite::StripMatch(patterns) => {
                check_length(old)?;
                let mut matches = patterns.iter().filter_map(|pattern| pattern.find(&decoded));
                let found = matches.find(|it| it.start() == 0 && !it.is_empty());
                found.map(|prefix| self.strip(old, prefix.as_str())).transpose()?
            }
            Rewrite::Prepend(prefix) => Some(format!("{prefix}{old}")),
            Rewrite::Replace(new) => Some(new.clone()),
            Rewrite::ReplaceMatch(pattern, replacement) => {
                check_length(old)?;
                pattern.is_match(old).then(|| replace_all(pattern, old, replacement)).transpose()?
            }
        };
        let Some(new) = new else { return Ok(None) };

        if self.request.route.reads_path && has_parent_segment(&new) {
            return Err(AMBIGUOUS);
        }
        if matches!(rewrite, Rewrite::Replace(_) | Rewrite::ReplaceMatch(..)) {
            self.report(REPLACED_PATH, old)?;
        }
        self.request.head.uri = path::with_path(&uri, &new)?;
        self.is_path_empty = new.is_empty() && self.request.route.is_traefik();
        Ok(None)
    }

    /// Returns the rest of the encoded path `old`, which starts with `prefix` once it is decoded.
    fn strip(&mut self, old: &str, prefix: &str) -> Result<String, Rejection> {
        let width = |at: usize| if old.as_bytes().get(at) == Some(&b'%') { 3 } else { 1 };
        let end = (0..prefix.len()).fold(0, |at, _| at + width(at));
        let (start, rest) = old.split_at_checked(end).ok_or(AMBIGUOUS)?;
        self.report(FORWARDED_PREFIX, start)?;
        if !self.request.route.is_traefik() {
            return Ok(rest.to_owned());
        }

        // Removing `/api` from `/api../admin` would create a segment that no rule has seen.
        let has_hidden_slash = start.contains("%2F") || rest.starts_with("%2F");
        if has_hidden_slash || has_parent_segment(rest) || path::decode(start) != prefix {
            return Err(AMBIGUOUS);
        }
        Ok(if rest.is_empty() { String::new() } else { path::canonical(rest) })
    }

    /// Adds a value to those of earlier rewrites, but never to the client's.
    fn report(&mut self, name: HeaderName, value: &str) -> Result<(), Rejection> {
        let headers = &mut self.request.head.headers;
        if !self.reported.contains(&name) {
            remove_where(headers, |other| is_same_name(other, name.as_str()));
            self.reported.push(name.clone());
        }
        headers.append(name, HeaderValue::from_bytes(value.as_bytes()).map_err(|_| AMBIGUOUS)?);
        Ok(())
    }
}
