//! Handles API versions and parameters in request paths. A path without a version uses the newest
//! one.

use http::{HeaderValue, Request};
use types::{ErrorCode, Fault};

use crate::limits::{API_VERSION, API_VERSION_MIN, CLUSTER_VERSION};
use crate::query::percent_decode;
use crate::response::Body;

/// Matches `path` against `pattern`, and returns the text in place of `{}`, or an empty string if
/// there is no parameter. Docker's paths have at most one, which may contain `/`, `:` and `@`.
#[must_use]
pub fn match_path(pattern: &str, path: &str) -> Option<String> {
    match pattern.split_once("{}") {
        None => (pattern == path).then(String::new),
        Some((head, tail)) => {
            let name = path.strip_prefix(head)?.strip_suffix(tail)?;
            (!name.is_empty()).then(|| percent_decode(name))
        }
    }
}

/// Strips the optional version prefix, such as `/v1.24`. Fails with Docker's message for an
/// unsupported version.
pub fn strip_version(path: &str) -> Result<&str, Fault> {
    let Some(versioned) = path.strip_prefix("/v") else { return Ok(path) };
    let Some(end) = versioned.find('/') else { return Ok(path) };
    let (text, rest) = versioned.split_at(end);
    let number = |text: &str| text.parse::<u32>().ok();
    let version = text.split_once('.').and_then(|(a, b)| Some((number(a)?, number(b)?)));
    let dotted = |(major, minor): (u32, u32)| format!("{major}.{minor}");
    match version {
        None => Ok(path),
        Some(version) if version > API_VERSION => Err(Fault::new(
            ErrorCode::Invalid,
            format!(
                "client version {text} is too new. Maximum supported API version is {}",
                dotted(API_VERSION)
            ),
        )),
        Some(version) if version < API_VERSION_MIN => Err(Fault::new(
            ErrorCode::Invalid,
            format!(
                "client version {text} is too old. Minimum supported API version is {}, please \
                 upgrade your client to a newer version",
                dotted(API_VERSION_MIN)
            ),
        )),
        Some(_) => Ok(rest),
    }
}

/// The version of the API in a path, when it has one.
fn version_of(path: &str) -> Option<(u32, u32)> {
    let (version, _) = path.strip_prefix("/v")?.split_once('/')?;
    parse_version(version)
}

fn parse_version(text: &str) -> Option<(u32, u32)> {
    let (major, minor) = text.split_once('.')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

/// The API version that the client uses, or the newest if it doesn't say.
pub(crate) fn client_version<B>(request: &Request<B>) -> (u32, u32) {
    let output = request.headers().get(CLIENT_VERSION_HEADER).and_then(|value| value.to_str().ok());
    output
        .and_then(parse_version)
        .or_else(|| version_of(request.uri().path()))
        .unwrap_or(API_VERSION)
}

/// Rewrites a request so that managers of every release accept it: with a version they know, and
/// without no-op parameters. The client's own version is kept in a header.
#[must_use]
pub fn downgrade_for_managers(mut request: Request<Body>) -> Request<Body> {
    let path = request.uri().path();
    let query = request.uri().query();
    let pairs = query.unwrap_or_default().split('&').filter(|pair| *pair != "rollback=none");
    let query = query.map(|_| pairs.collect::<Vec<_>>().join("&"));
    let query =
        query.filter(|query| !query.is_empty()).map_or_else(String::new, |q| format!("?{q}"));
    let newer = version_of(path).filter(|own| (CLUSTER_VERSION..=API_VERSION).contains(own));
    let uri = match newer {
        Some(_) => {
            let rest = path.trim_start_matches("/v").split_once('/').map_or("", |(_, rest)| rest);
            let (major, minor) = CLUSTER_VERSION;
            format!("/v{major}.{minor}/{rest}{query}")
        }
        None => format!("{path}{query}"),
    };
    if let Ok(uri) = uri.parse() {
        *request.uri_mut() = uri;
    }
    let output = newer.map(|(major, minor)| HeaderValue::try_from(format!("{major}.{minor}")));
    if let Some(Ok(output)) = output {
        request.headers_mut().insert(CLIENT_VERSION_HEADER, output);
    }
    request
}

const CLIENT_VERSION_HEADER: &str = "shoal-client-api";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_stripped() {
        for (path, rest) in [
            ("/v1.24/info", Ok("/info")),
            ("/v1.50/volumes/a", Ok("/volumes/a")),
            ("/volumes/a", Ok("/volumes/a")),
            ("/version", Ok("/version")),
            ("/v1.50", Ok("/v1.50")),
            ("/v1.57/info", Err("client version 1.57 is too new. Maximum supported")),
            ("/v1.10/info", Err("client version 1.10 is too old. Minimum supported")),
        ] {
            match (strip_version(path), rest) {
                (Err(fault), Err(words)) => assert!(fault.message.starts_with(words), "{fault}"),
                (found, rest) => assert_eq!(found.ok(), rest.ok(), "{path}"),
            }
        }
    }

    /// Managers are upgraded one by one, and one of the release before may lead.
    #[test]
    fn managers_of_an_earlier_release_are_asked_in_their_version() {
        for (path, there, spoken_there) in [
            ("/v1.54/services/a%2Fb?x=%20", "/v1.50/services/a%2Fb?x=%20", (1, 54)),
            ("/v1.41/services", "/v1.41/services", (1, 41)),
            (
                "/v1.54/services/a/update?rollback=none&version=1",
                "/v1.50/services/a/update?version=1",
                (1, 54),
            ),
            ("/services", "/services", API_VERSION),
        ] {
            let request = downgrade_for_managers(Request::get(path).body(Body::default()).unwrap());
            assert_eq!(request.uri().to_string(), there);
            assert_eq!(client_version(&request), spoken_there, "{path}");
        }
    }
}
