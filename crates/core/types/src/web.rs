//! HTTP routing by host name: the routes that a service asks for in its labels, the cluster's
//! settings for them, and what the nodes are sent.

mod failures;
mod guards;
mod labels;
mod names;
mod parts;
mod settings;
mod traefik;
mod users;

use serde::{Deserialize, Serialize};

pub use self::guards::{EntryPoints, RouteGuard, RouterRank};
pub use self::labels::{
    HTTP, HTTP_AUTH, HTTP_CERT, HTTP_CLIENTS, HTTP_HEADERS, HTTP_PREVIEW, HTTP_PROTOCOL,
    HTTP_REDIRECT, HTTP_STICKY, HTTP_STRIP,
};
pub use self::names::{host_matches, hosts_overlap, is_private_name, parse_host};
pub use self::parts::{Passthrough, ProxyRoute, RouteTarget, WebChanges, WebPart, key_id};
pub use self::settings::{
    ACME_EMAIL, ACME_URL, API_NAME, TRAEFIK_CONSTRAINT, TRAEFIK_LABELS, WebSettings,
};
pub use self::users::{PasswordHash, parse_users};
use crate::{Fault, NetworkId, RedactedString, ServiceSpec};
pub use failures::FailedRequests;

/// The ports that the proxy listens on.
pub const HTTP_PORT: u16 = 80;
pub const HTTPS_PORT: u16 = 443;
/// The most routes that one service may have, including its redirects.
pub const ROUTES_PER_SERVICE_MAX: usize = 100;

/// Which labels the cluster reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LabelDialect {
    /// Some managers run a release without the proxy.
    #[default]
    None,
    Shoal,
    ShoalAndTraefik,
}

/// Everything that a service's labels ask of the proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WebSpec {
    pub routes: Vec<WebRoute>,
    pub guards: Vec<RouteGuard>,
    /// The labels that may select one of several Traefik instances.
    pub selectors: Vec<String>,
    /// Describes the labels that have no effect.
    pub warnings: Vec<String>,
    /// Says which routes aren't served, and why.
    pub rejections: Vec<String>,
}

/// One host name and path of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WebRoute {
    /// In lower case. `*.example.com` matches one more label.
    pub host: String,
    /// Empty for all paths.
    pub path: String,
    pub action: RouteAction,
    pub certificate: CertificateSource,
    /// Every list must accept the request's password.
    pub users: Vec<UserList>,
    /// The secret with the CA that client certificates must come from.
    pub client_ca: Option<String>,
    pub options: RouteOptions,
    /// Only for a route from Traefik's labels.
    pub rank: Option<RouterRank>,
    /// During a held update, the route reaches only the new tasks.
    pub is_preview: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum RouteAction {
    /// Forward requests to this port of the service's tasks.
    Forward(u16),
    /// Redirect to the same path on this host.
    Redirect(String),
    /// Reject all requests, so that they don't reach a less specific route.
    #[default]
    Block,
}

/// Where a host name's certificate comes from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum CertificateSource {
    /// The cluster's CA for a private name, and ACME for any other.
    #[default]
    Automatic,
    Acme,
    ClusterCa,
    Secret(String),
    /// The name is only served over plain HTTP.
    None,
}

/// User names and password hashes in `htpasswd` format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UserList {
    Secret(String),
    Inline(RedactedString),
}

/// How the proxy treats a route's requests and responses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteOptions {
    /// Plain HTTP is served instead of being redirected to HTTPS.
    pub allows_http: bool,
    /// Requests over HTTPS go to the next route that matches.
    pub skips_https: bool,
    /// `/api` also matches `/apis`, as it does in Traefik.
    pub matches_partial_segments: bool,
    /// The first of these prefixes that matches is removed from the path.
    pub strip_prefixes: Vec<String>,
    /// The name of the cookie that keeps a browser on one task, if there is one.
    pub sticky_cookie: String,
    /// The tasks speak HTTP/2 without TLS.
    pub is_h2c: bool,
    /// An empty value removes the header.
    pub request_headers: Vec<(String, String)>,
    pub response_headers: Vec<(String, String)>,
    pub redirects: Vec<RegexRedirect>,
}

/// Redirects the requests whose URL matches a regular expression.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegexRedirect {
    pub pattern: String,
    pub replacement: String,
    pub is_permanent: bool,
}

impl WebRoute {
    /// The names of the secrets that the route reads.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        let users = self.users.iter().filter_map(|list| match list {
            UserList::Secret(name) => Some(name.as_str()),
            UserList::Inline(_) => None,
        });
        let certificate = match &self.certificate {
            CertificateSource::Secret(name) => Some(name.as_str()),
            _ => None,
        };
        users.chain(self.client_ca.as_deref()).chain(certificate)
    }
}

impl WebSpec {
    /// Returns the routes, and a blocked one for each path on which a guard may block others.
    #[must_use]
    pub fn into_claims(self) -> Vec<WebRoute> {
        let guarded = self.guards.into_iter().filter_map(|guard| {
            Some(WebRoute { host: guard.host?, path: guard.path, ..WebRoute::default() })
        });
        self.routes.into_iter().chain(guarded).collect()
    }

    fn block_all(&mut self) {
        self.routes.iter_mut().for_each(|route| route.action = RouteAction::Block);
    }

    /// The container ports that the proxy connects to, in order.
    #[must_use]
    pub fn target_ports(&self) -> std::collections::BTreeSet<u16> {
        let port = |route: &WebRoute| match route.action {
            RouteAction::Forward(port) => Some(port),
            RouteAction::Redirect(_) | RouteAction::Block => None,
        };
        self.routes.iter().filter_map(port).collect()
    }
}

impl ServiceSpec {
    /// Returns `true` if the proxy may connect to this service's tasks, which then need an address
    /// in the routing mesh.
    ///
    /// The Raft log is applied with this, so its result must never change for a stored spec. That
    /// is why it doesn't depend on the parsers.
    #[must_use]
    pub fn uses_proxy(&self, dialect: LabelDialect) -> bool {
        let is_requested = match dialect {
            LabelDialect::None => false,
            LabelDialect::Shoal => self.labels.contains_key(HTTP),
            LabelDialect::ShoalAndTraefik => {
                self.labels.contains_key(HTTP) || traefik::is_enabled(&self.labels)
            }
        };
        is_requested && !self.is_unreachable_for_proxy()
    }

    fn is_unreachable_for_proxy(&self) -> bool {
        self.networks().any(|(id, _)| [NetworkId::HOST, NetworkId::NONE].contains(&id))
    }

    /// Reads the service's routes. `shoal.http` takes precedence over Traefik's labels.
    ///
    /// # Errors
    /// Names the invalid label. Traefik's labels only ever cause warnings.
    pub fn web(&self, dialect: LabelDialect) -> Result<WebSpec, Fault> {
        let unreachable = "the proxy cannot reach tasks on the networks host and none";
        if dialect == LabelDialect::None {
            return Ok(WebSpec::default());
        }
        let routes = labels::parse(&self.labels)?;
        if !routes.is_empty() && self.is_unreachable_for_proxy() {
            return Err(Fault::invalid(HTTP, unreachable));
        }
        if dialect == LabelDialect::Shoal {
            return Ok(WebSpec { routes, ..WebSpec::default() });
        }
        let spec = traefik::parse(&self.labels);
        labels::check_mix(&self.labels, &spec)?;
        if !routes.is_empty() {
            return Ok(WebSpec { routes, ..WebSpec::default() });
        }
        if !spec.routes.is_empty() && self.is_unreachable_for_proxy() {
            let warnings = vec![unreachable.to_owned()];
            return Ok(WebSpec { guards: spec.guards, warnings, ..WebSpec::default() });
        }
        Ok(spec)
    }

    /// Like [`Self::web`], but blocks the routes that may be meant for an internal Traefik.
    ///
    /// # Errors
    /// Names the invalid label.
    pub fn public_web(
        &self,
        dialect: LabelDialect,
        settings: &WebSettings,
    ) -> Result<WebSpec, Fault> {
        let mut spec = self.web(dialect)?;
        traefik::instance::keep_public(&mut spec, &self.labels, &settings.traefik_constraints);
        Ok(spec)
    }
}

#[cfg(test)]
mod tests;
