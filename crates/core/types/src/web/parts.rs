//! What a node's proxy is sent: routes, certificates and ACME challenges, each under its own key.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{Matcher, Middleware, RouteOptions};
use crate::RedactedString;
use crate::json::is_default;

/// The host of the routes for names that have neither their own routes nor a wildcard's.
pub const ANY_HOST: &str = "*";

/// New or changed parts by [`WebPart::key`]. `None` removes a part.
pub type WebChanges = BTreeMap<String, Option<Arc<WebPart>>>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WebPart {
    Route(Box<ProxyRoute>),
    /// The chain and the key are in PEM format.
    Certificate {
        name: String,
        chain: String,
        key: RedactedString,
    },
    /// The response to an ACME HTTP-01 request.
    Challenge {
        token: String,
        response: String,
    },
    Passthrough(Passthrough),
    Load {
        service: String,
        order: crate::delivery::LoadOrder,
    },
    /// The tasks of a service that take new requests, by task ID. Each node derives these from its
    /// network map, except for those behind a preview name.
    Backends {
        service: String,
        tasks: Vec<(String, IpAddr)>,
    },
}

impl WebPart {
    #[must_use]
    pub fn key(&self) -> String {
        match self {
            Self::Route(route) => format!("route {}{}{}", route.host, route.sort_key, route.path),
            Self::Certificate { name, .. } => format!("certificate {name}"),
            Self::Challenge { token, .. } => format!("challenge {token}"),
            Self::Passthrough(_) => "passthrough".to_owned(),
            Self::Load { service, .. } => format!("load {service}"),
            Self::Backends { service, .. } => format!("backends {service}"),
        }
    }
}

/// Identifies a private key without revealing it.
#[must_use]
pub fn key_id(key: &RedactedString) -> String {
    hex::encode(Sha256::digest(format!("id {}", key.0)))
}

/// The names whose keys only managers have. Workers pass their TLS connections to a manager.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Passthrough {
    pub names: Vec<String>,
    pub managers: Vec<IpAddr>,
    /// Proves to a manager that a client's address comes from a node of the cluster.
    pub secret: RedactedString,
}

impl Passthrough {
    /// Deriving the secret from a private key means that both are replaced together.
    #[must_use]
    pub fn derive_secret(key: &RedactedString) -> RedactedString {
        RedactedString(hex::encode(Sha256::digest(format!("passthrough {}", key.0))))
    }
}

/// The kinds of connection on which a route competes for requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntryPoints {
    Plain,
    Tls,
    #[default]
    Both,
}

/// A route with its secrets and middlewares filled in.
///
/// Every node is sent every route as JSON, which leaves out the settings that most routes lack.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ProxyRoute {
    pub host: String,
    pub path: String,
    /// A request must match this as well as the host and the path.
    #[serde(skip_serializing_if = "is_default")]
    pub rule: Option<Matcher>,
    /// A host's routes are tried from the highest rank down, and then from the longest path down.
    #[serde(skip_serializing_if = "is_default")]
    pub rank: usize,
    /// Part of the route's key. Release 0.2.0 tries a host's routes from the last key to the first.
    pub sort_key: String,
    /// Routes with the same value share the counters of their limits.
    pub router: String,
    /// The ID of the service with the labels. Its tokens can see the route in the request log.
    pub owner: String,
    pub target: RouteTarget,
    /// If this is set, clients need a certificate from one of these CAs, in PEM format.
    #[serde(skip_serializing_if = "is_default")]
    pub client_ca: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub middlewares: Vec<Middleware>,
    #[serde(skip_serializing_if = "is_default")]
    pub options: RouteOptions,
}

impl ProxyRoute {
    /// The IDs of the services that the proxy connects to for this route.
    pub fn services(&self) -> impl Iterator<Item = &str> {
        let logins = self.middlewares.iter().filter_map(|middleware| match middleware {
            Middleware::ForwardAuth(login) => Some(login.service.as_str()),
            _ => None,
        });
        logins.chain(match &self.target {
            RouteTarget::Service { id, .. } => Some(id.as_str()),
            _ => None,
        })
    }

    #[must_use]
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Returns `None` if any part of the route is unknown to this release.
    #[must_use]
    pub fn from_json(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok()
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RouteTarget {
    Service {
        id: String,
        port: u16,
    },
    /// The same path on this host.
    Redirect(String),
    /// The local daemon's API.
    Api,
    /// Traefik's `noop@internal`, which responds with status 418.
    Noop,
    /// All requests are rejected.
    #[default]
    Blocked,
}
