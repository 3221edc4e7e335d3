//! Parses the URLs of remote sources, and tells Git repositories from plain downloads.

use serde::Serialize;

use crate::flags::parse_bool;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct GitSource {
    pub remote: String,
    /// Branch, tag or commit; empty for the default branch.
    pub reference: String,
    pub subdir: String,
    /// The beginning of the commit that the reference must name.
    pub checksum: String,
    pub keep_git_dir: bool,
    pub skip_submodules: bool,
}

#[must_use]
pub fn is_url(text: &str) -> bool {
    text.starts_with("http://") || text.starts_with("https://")
}

/// The text with the logins of its URLs masked.
#[must_use]
pub fn redacted(text: &str) -> String {
    let mut parts = text.split("://");
    let mut result = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let is_ssh = result.ends_with("ssh");
        result.push_str("://");
        let ca = part.split(|c: char| c == '/' || c.is_whitespace()).next();
        match ca.and_then(|ca| ca.rsplit_once('@')) {
            // Over HTTP the user name alone can be a token. Over SSH it is no secret.
            Some((login, _)) if !is_ssh || login.contains(':') => {
                result.push_str("xxxxx");
                result.push_str(&part[login.len()..]);
            }
            _ => result.push_str(part),
        }
    }
    result
}

/// Splits a git remote into the URL without secrets and the `USER[:PASSWORD]` that it had, which
/// is still percent-encoded. An SSH remote keeps its user name.
#[must_use]
pub fn split_login(remote: &str) -> (String, Option<&str>) {
    let parts = remote.split_once("://").and_then(|(scheme, rest)| {
        let (login, _) = rest.split('/').next()?.rsplit_once('@')?;
        Some((scheme, login, &rest[login.len() + 1..]))
    });
    match parts {
        None => (remote.to_owned(), None),
        Some(("ssh", login, rest)) => {
            (format!("ssh://{}@{rest}", login.split(':').next().unwrap_or_default()), None)
        }
        Some((scheme, login, rest)) => (format!("{scheme}://{rest}"), Some(login)),
    }
}

impl GitSource {
    /// Reads `REMOTE#REF:DIR` or `REMOTE?branch=…`. `None`: it is no repository.
    ///
    /// # Errors
    /// The query has an unknown key, or the URL names two different refs or directories.
    pub fn parse(text: &str) -> Result<Option<Self>, String> {
        let (address, fragment) = text.split_once('#').unwrap_or((text, ""));
        let (remote, query) = address.split_once('?').unwrap_or((address, ""));
        let is_git = match remote.split_once("://") {
            Some((scheme, _)) => {
                matches!(scheme, "git" | "ssh") || is_url(remote) && remote.ends_with(".git")
            }
            None => remote
                .split_once(':')
                .is_some_and(|(host, _)| host.contains('@') && !host.contains('/')),
        };
        if !is_git {
            return Ok(None);
        }
        let (reference, subdir) = fragment.split_once(':').unwrap_or((fragment, ""));
        let [remote, reference, subdir] = [remote, reference, subdir].map(str::to_owned);
        let mut source = Self { remote, reference, subdir, ..Self::default() };
        for pair in query.split_terminator('&') {
            let (key, value) = pair.split_once('=').unwrap_or((pair, "true"));
            let switch =
                || parse_bool(value).ok_or_else(|| format!("invalid {key} value: {value:?}"));
            match key {
                "ref" => set_once(&mut source.reference, "ref", "", value)?,
                "branch" => set_once(&mut source.reference, "ref", "refs/heads/", value)?,
                "tag" => set_once(&mut source.reference, "ref", "refs/tags/", value)?,
                "subdir" => set_once(&mut source.subdir, "directory", "", value)?,
                "checksum" | "commit" => source.checksum = value.to_owned(),
                "keep-git-dir" => source.keep_git_dir = switch()?,
                "submodules" => source.skip_submodules = !switch()?,
                _ => return Err(format!("unexpected query {key:?} in the git URL")),
            }
        }
        Ok(Some(source))
    }
}

/// A URL may repeat a value, with or without its prefix, but must not contradict it.
fn set_once(field: &mut String, noun: &str, prefix: &str, value: &str) -> Result<(), String> {
    let whole = format!("{prefix}{}", value.strip_prefix(prefix).unwrap_or(value));
    if !field.is_empty() && *field != whole && field != value {
        return Err(format!("the git URL names both {field:?} and {whole:?}: keep one {noun}"));
    }
    *field = whole;
    Ok(())
}
