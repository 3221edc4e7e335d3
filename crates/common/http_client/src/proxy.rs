//! Chooses the proxy for a request from the environment, and names it in errors.

use std::fmt;

use reqwest::{Response, Url};

use crate::no_proxy::NoProxy;

/// The proxy variables of a process.
#[derive(Debug)]
pub(crate) struct Proxies {
    http: Option<Url>,
    https: Option<Url>,
    exceptions: NoProxy,
}

/// It leaves out the variable's value, which may contain a password.
#[derive(Debug, thiserror::Error)]
#[error("{0} is not a valid proxy address")]
pub(crate) struct InvalidProxy(&'static str);

/// The proxy that a request has used, for error messages. It is displayed as
/// ` (through the proxy HOST:PORT)`, or as nothing if there was none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ViaProxy(Option<Box<str>>);

impl Proxies {
    pub(crate) fn from_env() -> Result<Self, InvalidProxy> {
        Self::parse(|name| std::env::var(name).ok())
    }

    pub(crate) fn parse(variable: impl Fn(&str) -> Option<String>) -> Result<Self, InvalidProxy> {
        let given = |name: &str| variable(name).filter(|value| !value.is_empty());
        let value = |name: &str| given(name).or_else(|| given(&name.to_ascii_lowercase()));
        let proxy = |name: &'static str| {
            let Some(address) = value(name) else { return Ok(None) };
            let scheme = if address.contains("://") { "" } else { "http://" };
            let url = Url::parse(&format!("{scheme}{address}")).ok().filter(Url::has_host);
            url.map(Some).ok_or(InvalidProxy(name))
        };
        let all = proxy("ALL_PROXY")?;
        Ok(Self {
            http: proxy("HTTP_PROXY")?.or(all.clone()),
            https: proxy("HTTPS_PROXY")?.or(all),
            exceptions: NoProxy::parse(&value("NO_PROXY").unwrap_or_default()),
        })
    }

    pub(crate) fn for_url(&self, url: &Url) -> Option<&Url> {
        let proxy = if url.scheme() == "https" { &self.https } else { &self.http };
        proxy.as_ref().filter(|_| !self.exceptions.matches(url))
    }
}

impl ViaProxy {
    /// Returns the proxy of a request that has failed.
    #[must_use]
    pub fn of_error(error: &reqwest::Error) -> Self {
        error.url().map(Self::of_url).unwrap_or_default()
    }

    /// Returns the proxy that may have sent this response in place of the server. A proxy can't do
    /// that inside TLS.
    #[must_use]
    pub fn of_response(response: &Response) -> Self {
        let url = response.url();
        if url.scheme() == "http" { Self::of_url(url) } else { Self::default() }
    }

    /// Returns the proxy for requests to this URL.
    #[must_use]
    pub fn of_url(url: &Url) -> Self {
        Proxies::from_env().map(|proxies| Self::new(proxies.for_url(url))).unwrap_or_default()
    }

    #[must_use]
    pub fn is_used(&self) -> bool {
        self.0.is_some()
    }

    fn new(proxy: Option<&Url>) -> Self {
        // The part before the `@` is a login.
        Self(proxy.and_then(|url| url.authority().rsplit('@').next()).map(Box::from))
    }
}

impl fmt::Display for ViaProxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|proxy| write!(f, " (through the proxy {proxy})"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(variables: &[(&str, &str)]) -> Result<Proxies, InvalidProxy> {
        Proxies::parse(|name| variables.iter().find(|it| it.0 == name).map(|it| it.1.to_owned()))
    }

    #[test]
    fn the_scheme_selects_the_proxy_and_errors_name_it_without_its_login() {
        let variables = [
            ("HTTP_PROXY", ""),
            ("http_proxy", "me:hush@plain.test:3128"),
            ("ALL_PROXY", "https://all.test"),
            ("no_proxy", "*.corp.test"),
        ];
        let proxies = parse(&variables).unwrap();
        let via = |url: &str| ViaProxy::new(proxies.for_url(&url.parse().unwrap())).to_string();
        assert_eq!(via("http://a.test"), " (through the proxy plain.test:3128)");
        assert_eq!(via("https://a.test"), " (through the proxy all.test)");
        assert_eq!(via("https://a.corp.test"), "");

        let error = parse(&[("https_proxy", "http://[")]).unwrap_err();
        assert_eq!(error.to_string(), "HTTPS_PROXY is not a valid proxy address");
    }
}
