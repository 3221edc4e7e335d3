//! Redirects a request to another scheme, or to a URL that is derived from its own.

use http::uri::Authority;
use http::{Method, StatusCode, header};
use regex_lite::Regex;

use super::{Passage, Verdict, check_length, replace_all};
use crate::routed::redirect_response;

pub(crate) enum Redirect {
    Scheme(String, Option<u16>),
    Match(Regex, String),
}

impl Passage<'_> {
    pub(super) fn redirect(&self, to: &Redirect, is_permanent: bool) -> Verdict {
        let request = &self.request;
        let host = request.head.headers.get(header::HOST);
        let host = host.and_then(|it| Authority::try_from(it.as_bytes()).ok());
        let host = host.ok_or((StatusCode::BAD_REQUEST, "the host is missing or invalid"))?;
        let scheme = request.scheme();
        let target = request.target();

        let (own, location) = match to {
            Redirect::Scheme(wanted, port) => (
                url(scheme, host.host(), host.port_u16(), target),
                url(wanted, host.host(), *port, target),
            ),
            Redirect::Match(pattern, replacement) => {
                let mut own = format!("{scheme}://{host}{target}");
                check_length(&own)?;
                // Another spelling of the name must not get round the redirect.
                if !pattern.is_match(&own) {
                    own = url(scheme, &request.name, None, target);
                }
                let location = replace_all(pattern, &own, replacement)?;
                (own, location)
            }
        };
        if location == own {
            return Ok(None);
        }

        let status = match (request.head.method == Method::GET, is_permanent) {
            (true, true) => StatusCode::MOVED_PERMANENTLY,
            (true, false) => StatusCode::FOUND,
            (false, true) => StatusCode::PERMANENT_REDIRECT,
            (false, false) => StatusCode::TEMPORARY_REDIRECT,
        };
        redirect_response(status, &location).map(Some)
    }
}

fn url(scheme: &str, host: &str, port: Option<u16>, target: &str) -> String {
    match (scheme, port) {
        (_, None) | ("http", Some(80)) | ("https", Some(443)) => {
            format!("{scheme}://{host}{target}")
        }
        (_, Some(port)) => format!("{scheme}://{host}:{port}{target}"),
    }
}
