//! Parses the URL of a registry mirror, with the rules of Docker's `registry-mirrors`.

use std::str::FromStr;

use http::Uri;

/// A mirror of Docker Hub, written as `http[s]://HOST[:PORT][/PATH]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mirror {
    pub(crate) has_tls: bool,
    /// Includes the port, if one was written.
    pub(crate) host: String,
    /// The path in front of `/v2/`, without a trailing slash.
    pub(crate) base_path: String,
}

#[derive(Debug, thiserror::Error)]
#[error("`{0}` is not a URL such as https://mirror.example.org")]
pub struct ParseMirrorError(String);

impl FromStr for Mirror {
    type Err = ParseMirrorError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let wrong = || ParseMirrorError(text.to_owned());
        let url: Uri = text.parse().map_err(|_| wrong())?;
        let (Some(scheme @ ("http" | "https")), Some(host)) = (url.scheme_str(), url.authority())
        else {
            return Err(wrong());
        };
        if host.as_str().contains('@') || text.contains(['?', '#']) {
            return Err(wrong());
        }
        let base_path = url.path().trim_end_matches('/').to_owned();
        Ok(Self { has_tls: scheme == "https", host: host.to_string(), base_path })
    }
}
