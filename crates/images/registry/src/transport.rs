//! Decides how a registry is reached, with or without TLS, and holds its HTTP clients.
//!
//! Unless a registry is on loopback or listed as insecure, only verified TLS is used.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

pub(crate) use http_client::Transport;
use http_client::{ClientSettings, without_port};
use ipnet::IpNet;
use reqwest::{Client, RequestBuilder, Response, StatusCode, Url};

use crate::auth::ClientAuth;
use crate::error::{RegistryError, refused};
use crate::redirect::{self, RedirectPolicy, SendError};

/// How to reach a registry.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) transports: Vec<Transport>,
    /// If the registry is insecure because of its addresses, only those may be used. Otherwise a
    /// DNS server could list one of them, and have the credentials sent to another.
    pub(crate) pinned: Vec<IpAddr>,
    /// The path in front of `/v2/`, without a trailing slash.
    pub(crate) base_path: String,
}

impl From<Transport> for Route {
    fn from(transport: Transport) -> Self {
        Self { transports: vec![transport], ..Self::default() }
    }
}

/// Returns the transports to try, in Docker's order: an insecure registry may still use TLS with an
/// unknown certificate (dockerd's manual, "Insecure registries"). On loopback, plain HTTP comes
/// first.
pub(crate) async fn route_to(host: &str, insecure: &[String]) -> Route {
    if is_loopback(host) {
        let pinned = vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        let transports = vec![Transport::Plain, Transport::UnverifiedTls];
        return Route { transports, pinned, ..Route::default() };
    }
    if insecure.iter().any(|known| known == host) {
        return Route { transports: INSECURE_TRANSPORTS.into(), ..Route::default() };
    }

    let networks: Vec<IpNet> = insecure.iter().filter_map(|text| text.parse().ok()).collect();
    if networks.is_empty() {
        return Transport::VerifiedTls.into();
    }
    let lookup = tokio::net::lookup_host((without_port(host), 0));
    let found = tokio::time::timeout(RESOLVE_TIMEOUT, lookup).await.ok().and_then(Result::ok);
    route_by_address(found.into_iter().flatten().map(|found| found.ip()).collect(), &networks)
}

/// As in Docker, an insecure CIDR range also matches host names that currently resolve into it.
fn route_by_address(mut addresses: Vec<IpAddr>, insecure: &[IpNet]) -> Route {
    addresses
        .retain(|address| insecure.iter().any(|range| range.contains(&address.to_canonical())));
    if addresses.is_empty() {
        return Transport::VerifiedTls.into();
    }
    Route { transports: INSECURE_TRANSPORTS.into(), pinned: addresses, ..Route::default() }
}

/// `localhost`, 127.0.0.0/8 and ::1, with or without a port.
pub(crate) fn is_loopback(host: &str) -> bool {
    let name = without_port(host);
    name == "localhost" || name.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// The HTTP clients for one registry and one transport.
#[derive(Debug)]
pub(crate) struct Connection {
    /// For example `registry-1.docker.io` or `host:port`.
    pub(crate) host: String,
    pub(crate) transport: Transport,
    root: Url,
    /// Follows no redirects; `redirect::send` does that.
    pub(crate) client: Client,
    /// The same for uploads, because the read timeout also runs while a request is being sent.
    pub(crate) upload_client: Client,
}

impl Connection {
    pub(crate) fn new(host: &str, transport: Transport) -> Result<Self, RegistryError> {
        Self::on_route(host, transport, &Route::default())
    }

    /// Uses the route's base path, and its pinned addresses if it has any.
    pub(crate) fn on_route(
        host: &str,
        transport: Transport,
        route: &Route,
    ) -> Result<Self, RegistryError> {
        let failed = |problem: String| refused("cannot reach the registry", problem);
        let settings = ClientSettings::new(host, transport, &route.pinned)
            .map_err(|error| failed(error.to_string()))?;
        let client = |limit| settings.build(limit).map_err(|error| failed(error.to_string()));

        let scheme = if transport == Transport::Plain { "http" } else { "https" };
        let root = Url::parse(&format!("{scheme}://{host}{}/", route.base_path));
        Ok(Self {
            host: host.to_owned(),
            transport,
            root: root.map_err(|error| failed(format!("{host}: {error}")))?,
            client: client(STALL_TIMEOUT)?,
            upload_client: client(UPLOAD_TIMEOUT)?,
        })
    }

    pub(crate) fn url(&self, path: &str) -> Url {
        let mut url = self.root.clone();
        let (path, query) = path.split_once('?').map_or((path, None), |it| (it.0, Some(it.1)));
        url.set_path(&format!("{}{path}", self.root.path().trim_end_matches('/')));
        url.set_query(query);
        url
    }

    /// Returns `true` if the URL has the registry's scheme, host and port.
    pub(crate) fn is_same_origin(&self, url: &Url) -> bool {
        url.origin() == self.root.origin()
    }

    /// The redirects to follow for a response that no digest protects.
    pub(crate) fn redirect_policy(&self) -> RedirectPolicy {
        if self.transport == Transport::VerifiedTls {
            RedirectPolicy::KeepTls
        } else {
            RedirectPolicy::Anywhere
        }
    }

    /// Sends a GET that carries `auth` only as long as it stays on this registry.
    pub(crate) async fn get(&self, url: Url, auth: &ClientAuth) -> Result<Response, SendError> {
        redirect::send(url, self.redirect_policy(), |hop| {
            self.authorize(auth, &hop, self.client.get(hop.clone()))
        })
        .await
    }

    /// Adds `auth` to a request for `url`, if that is a URL of this registry.
    pub(crate) fn authorize(
        &self,
        auth: &ClientAuth,
        url: &Url,
        request: RequestBuilder,
    ) -> RequestBuilder {
        if self.is_same_origin(url) { auth.apply(request) } else { request }
    }
}

/// Reads a response's body, and stops shortly after `bytes_max`.
pub(crate) async fn read_body(
    mut response: Response,
    bytes_max: usize,
) -> reqwest::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        bytes.extend_from_slice(&chunk);
        if bytes.len() > bytes_max {
            break;
        }
    }
    Ok(bytes)
}

/// Returns `true` for the response that a TLS server gives to a plain HTTP request.
pub(crate) fn is_wrong_transport(transport: Transport, response: &Response) -> bool {
    transport == Transport::Plain && response.status() == StatusCode::BAD_REQUEST
}

const INSECURE_TRANSPORTS: [Transport; 2] = [Transport::UnverifiedTls, Transport::Plain];

/// How long a transfer may go without a single byte.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The limit for uploading one blob, even if it keeps making progress.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);

/// The limit for resolving a host name.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_hosts_are_recognized() {
        for (registry, expected) in [
            ("localhost:5000", true),
            ("localhost", true),
            ("127.0.0.1:5000", true),
            ("[::1]:5000", true),
            ("127.0.0.1.example.com", false),
            ("registry.example.com:5000", false),
            ("10.0.0.1:5000", false),
        ] {
            assert_eq!(is_loopback(registry), expected, "{registry}");
        }
    }

    #[tokio::test]
    async fn only_insecure_registries_skip_verification() {
        let insecure = ["corp:5000", "10.2.0.0/15", "fd00::/8", "0.0.0.0/33"].map(str::to_owned);
        let strict = vec![Transport::VerifiedTls];
        let loose = vec![Transport::UnverifiedTls, Transport::Plain];
        for (host, expected) in [
            ("corp:5000", &loose),
            ("corp.example:5000", &strict),
            ("10.3.255.1:5000", &loose),
            ("10.4.0.1", &strict),
            ("[fd12::1]:443", &loose),
            ("[fe80::1]:443", &strict),
            ("localhost:5000", &vec![Transport::Plain, Transport::UnverifiedTls]),
        ] {
            assert_eq!(route_to(host, &insecure).await.transports, *expected, "{host}");
        }
        assert_eq!(route_to("10.4.0.1", &["0.0.0.0/0".to_owned()]).await.transports, loose);
    }

    #[tokio::test]
    async fn a_name_in_an_insecure_subnet_is_reached_only_inside_that_subnet() {
        use crate::auth::{
            connect,
            tests::{http, serve},
        };
        let [outside, inside] = [1, 2].map(|last| IpAddr::from([127, 0, 0, last]));
        let route = route_by_address(vec![outside, inside], &[inside.into()]);
        assert_eq!(route.pinned, [inside]);

        // The name resolves to the server's address, which is outside the subnet.
        let (address, _server) = serve(vec![http("200 OK", "", "{}")]);
        let host = address.replace("127.0.0.1", "localhost");
        let plain = |pinned| Route { pinned, ..Transport::Plain.into() };
        assert!(connect(&host, &plain(route.pinned)).await.is_err());
        assert!(connect(&host, &plain(vec![outside])).await.is_ok());
    }
}
