//! The conditions that a route can place on a request, besides its host name and path prefix.

use ipnet::IpNet;
use regex_lite::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};

/// Matching takes time in proportion to the compiled size.
const REGEX_BYTES_MAX: usize = 32 << 10;

/// A parsed Traefik rule. Host and header names are in lower case, and patterns aren't anchored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Matcher {
    /// A name or a wildcard.
    Host(String),
    HostRegexp(String),
    Path(String),
    PathPrefix(String),
    PathRegexp(String),
    Method(String),
    Header(String, String),
    HeaderRegexp(String, String),
    Query(String, String),
    QueryRegexp(String, String),
    ClientIp(IpNet),
    Not(Box<Matcher>),
    /// An empty list matches every request.
    All(Vec<Matcher>),
    /// An empty list matches no request.
    Any(Vec<Matcher>),
}

/// Managers and proxies both compile patterns with this, so they agree on which ones are valid.
///
/// # Errors
/// Says why the pattern is invalid or too large.
pub fn compile_pattern(pattern: &str) -> Result<Regex, String> {
    let compiled = RegexBuilder::new(pattern).size_limit(REGEX_BYTES_MAX).build();
    compiled.map_err(|error| format!("`{pattern}` is not a supported regular expression: {error}"))
}

impl Matcher {
    /// Says for each host whether its requests match, or `None` if that depends on the request.
    #[must_use]
    pub fn verdicts(&self, hosts: &[&str]) -> Vec<Option<bool>> {
        let by_name = |test: &dyn Fn(&str) -> Option<bool>| -> Vec<Option<bool>> {
            hosts.iter().map(|host| test(host).filter(|_| !host.starts_with('*'))).collect()
        };
        match self {
            Self::Host(name) => by_name(&|host| Some(super::host_matches(name, host))),
            Self::HostRegexp(pattern) => {
                let regex = compile_pattern(pattern).ok();
                by_name(&|host| Some(regex.as_ref()?.is_match(host)))
            }
            Self::Not(inner) => {
                inner.verdicts(hosts).into_iter().map(|it| it.map(|is| !is)).collect()
            }
            Self::All(parts) | Self::Any(parts) => {
                let decisive = matches!(self, Self::Any(_));
                let mut all = vec![Some(!decisive); hosts.len()];
                for part in parts {
                    for (known, new) in all.iter_mut().zip(part.verdicts(hosts)) {
                        if *known != Some(decisive) && new != Some(!decisive) {
                            *known = new;
                        }
                    }
                }
                all
            }
            _ => vec![None; hosts.len()],
        }
    }
}
