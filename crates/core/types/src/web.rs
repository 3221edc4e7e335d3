//! HTTP routing by host name: the routes that a service asks for in its labels, the cluster's
//! settings for them, and what the nodes are sent.

pub(crate) mod access_labels;
mod failures;
mod labels;
mod matcher;
mod middleware;
mod migration;
mod names;
mod parts;
pub(crate) mod settings;
mod traefik;
mod users;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

pub use self::labels::items;
pub use self::matcher::{Matcher, compile_pattern};
pub use self::middleware::{
    ATTACHED_NETWORKS, BasicAuth, Compression, CookieAttributes, Cors, ForwardAuth, IpStrategy,
    Middleware, RegexRedirect, RequestSource, private_networks,
};
pub use self::migration::{
    CertificateOutlook, ImportOutcome, ImportedName, RouterOutlook, WebPreview,
};
pub use self::names::{
    host_matches, hosts_overlap, is_private_name, is_private_site, parse_host, parse_subnet,
};
pub use self::parts::{
    ANY_HOST, EntryPoints, Passthrough, ProxyRoute, RouteTarget, WebChanges, WebPart, key_id,
};
pub use self::settings::{PerCa, WebSettings};
pub use self::traefik::file::{TlsOptions, TraefikFile};
pub use self::traefik::middlewares::{MiddlewareDefinition, reachable_names};
pub use self::users::{PasswordHash, check_users, parse_users};
pub use crate::labels::{
    ACME_EAB, ACME_EMAIL, ACME_PROFILE, ACME_URL, API_NAME, DASHBOARD, HTTP, HTTP_ALLOW, HTTP_AUTH,
    HTTP_CERT, HTTP_CLIENTS, HTTP_COMPRESS, HTTP_FORWARD_AUTH, HTTP_FORWARD_AUTH_HEADERS,
    HTTP_HEADERS, HTTP_MAINTENANCE, HTTP_PREVIEW, HTTP_PRIORITY, HTTP_PROTOCOL, HTTP_RATE_LIMIT,
    HTTP_REDIRECT, HTTP_STICKY, HTTP_STRIP, TRAEFIK_CONSTRAINT, TRAEFIK_FILE, TRAEFIK_LABELS,
    TRAEFIK_MIDDLEWARES,
};
use crate::{Fault, NetworkId, ServiceSpec};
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
    /// Routes for [`ANY_HOST`], from Traefik rules that match hosts without naming them.
    pub hostless: Vec<WebRoute>,
    pub middlewares: BTreeMap<String, MiddlewareDefinition>,
    /// Ports without a name, which other services can use for forward authentication.
    pub login_ports: Vec<u16>,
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
    /// A request must match this as well as the host and the path.
    pub rule: Option<Matcher>,
    pub action: RouteAction,
    pub certificate: CertificateSource,
    /// The names and wildcards in a Traefik router's `tls.domains`.
    pub tls_domains: Vec<String>,
    pub steps: Vec<RouteStep>,
    /// The secret with the CA that client certificates must come from.
    pub client_ca: Option<String>,
    pub options: RouteOptions,
    /// Only for a route from Traefik's labels.
    pub router: Option<TraefikRouter>,
    /// Of several services with this name in `shoal.http`, the one with the highest value has it.
    pub precedence: i64,
    /// During a held update, the route reaches only the new tasks.
    pub is_preview: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum RouteAction {
    /// Forward requests to this port of the service's tasks.
    Forward(u16),
    /// Redirect to the same path on this host.
    Redirect(String),
    /// Only run the middlewares.
    Noop,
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

/// A middleware as labels describe it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RouteStep {
    Ready(Middleware),
    /// Asks for one of the passwords in this secret.
    Users(String),
    /// A Traefik middleware. The name has no provider if a service defines it.
    Named(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraefikRouter {
    pub name: String,
    /// `None` if it didn't compete with the public routers, so that it only keeps its own path.
    pub priority: Option<i64>,
    pub tls_options: Option<String>,
    pub lists_entry_points: bool,
}

/// How the proxy treats a route's connections.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RouteOptions {
    pub entry_points: EntryPoints,
    /// Plain HTTP is served instead of being redirected to HTTPS.
    pub allows_http: bool,
    pub requires_tls13: bool,
    /// `/api` also matches `/apis`, as it does in Traefik.
    pub matches_partial_segments: bool,
    /// The name of the cookie that keeps a browser on one task, if there is one.
    pub sticky_cookie: String,
    /// Without these, the proxy chooses the attributes.
    pub sticky_attributes: Option<CookieAttributes>,
    /// The tasks speak HTTP/2 without TLS.
    pub is_h2c: bool,
    /// A task gets its own address as the `Host` header.
    pub hides_host: bool,
}

impl WebRoute {
    /// Returns `true` if both match the same requests, and no priority decides between them.
    #[must_use]
    pub fn conflicts_with(&self, other: &Self) -> bool {
        let is_tied = match (&self.router, &other.router) {
            (Some(own), Some(theirs)) => {
                own.priority == theirs.priority
                    && self.options.entry_points == other.options.entry_points
            }
            _ => self.precedence == other.precedence,
        };
        is_tied && self.has_same_requests(other)
    }

    #[must_use]
    pub fn has_same_requests(&self, other: &Self) -> bool {
        self.host == other.host && self.path == other.path && self.rule == other.rule
    }

    /// The names of the secrets that the route reads.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        let users = self.steps.iter().filter_map(|step| match step {
            RouteStep::Users(name) => Some(name.as_str()),
            RouteStep::Ready(_) | RouteStep::Named(_) => None,
        });
        let certificate = match &self.certificate {
            CertificateSource::Secret(name) => Some(name.as_str()),
            _ => None,
        };
        users.chain(self.client_ca.as_deref()).chain(certificate)
    }
}

impl WebSpec {
    fn block_all(&mut self) {
        self.routes
            .iter_mut()
            .chain(&mut self.hostless)
            .for_each(|route| route.action = RouteAction::Block);
    }

    /// The container ports that the proxy connects to, in order.
    #[must_use]
    pub fn target_ports(&self) -> BTreeSet<u16> {
        let port = |route: &WebRoute| match route.action {
            RouteAction::Forward(port) => Some(port),
            RouteAction::Redirect(_) | RouteAction::Noop | RouteAction::Block => None,
        };
        let routes = self.routes.iter().chain(&self.hostless);
        routes.filter_map(port).chain(self.login_ports.iter().copied()).collect()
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
        let own = labels::parse(&self.labels)?;
        if self.labels.contains_key(HTTP) && self.is_unreachable_for_proxy() {
            return Err(Fault::invalid(HTTP, unreachable));
        }
        if dialect == LabelDialect::Shoal {
            return Ok(own);
        }

        let mut spec = traefik::parse(&self.labels);
        labels::check_mix(&self.labels, &own, &spec)?;
        if !own.routes.is_empty() {
            return Ok(WebSpec { middlewares: spec.middlewares, selectors: spec.selectors, ..own });
        }

        spec.login_ports = own.login_ports;
        if !spec.target_ports().is_empty() && self.is_unreachable_for_proxy() {
            spec.warnings.push(unreachable.to_owned());
            spec.block_all();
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
