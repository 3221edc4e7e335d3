//! What a node's proxy is sent: routes, certificates and ACME challenges, each under its own key.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::RouteOptions;
use crate::RedactedString;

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
            Self::Route(route) => format!("route {}{}", route.host, route.path),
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

/// A route with the contents of its secrets filled in.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxyRoute {
    pub host: String,
    pub path: String,
    pub target: RouteTarget,
    /// Lists in `htpasswd` format, which must all accept the request's password.
    pub users: Vec<RedactedString>,
    /// If this is set, clients need a certificate from one of these CAs, in PEM format.
    pub client_ca: Option<String>,
    pub options: RouteOptions,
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
    /// All requests are rejected.
    #[default]
    Blocked,
}
