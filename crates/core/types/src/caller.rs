//! Who makes an API request, and the permission that a request needs.
//!
//! A caller is identified where its connection is accepted. Only managers may forward one.

use crate::{Grants, StackScope};

/// User or program that makes a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    pub name: String,
    pub groups: Vec<String>,
    pub via: CallerTransport,
    pub grants: Grants,
}

impl Caller {
    pub const TOKEN_PREFIX: &str = "token:";

    #[must_use]
    pub fn with_token(token: &crate::ApiToken) -> Self {
        Self {
            name: format!("{}{}", Self::TOKEN_PREFIX, token.name),
            groups: Vec::new(),
            via: CallerTransport::Token,
            grants: token.grants.clone(),
        }
    }

    /// The name of the caller's token, if it has used one.
    #[must_use]
    pub fn token_name(&self) -> Option<&str> {
        self.name.strip_prefix(Self::TOKEN_PREFIX).filter(|_| self.via == CallerTransport::Token)
    }

    #[must_use]
    pub fn is_admin(&self) -> bool {
        self.grants.scope(Permission::Admin) == StackScope::All
    }
}

/// The kind of connection that a caller used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallerTransport {
    /// The daemon's unix socket, also through ssh.
    Socket,
    /// The port for clients with a certificate.
    Tls,
    /// A manager acting on its own behalf.
    Manager,
    /// The API's host name, with a bearer token.
    Token,
}

impl CallerTransport {
    pub const ALL: [Self; 4] = [Self::Socket, Self::Tls, Self::Manager, Self::Token];

    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Socket => "socket",
            Self::Tls => "tls",
            Self::Manager => "manager",
            Self::Token => "token",
        }
    }
}

/// The permission that a request needs. Each one includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Permission {
    /// No permission: only for pings.
    Open,
    /// Reading lists, logs, reasons and events.
    View,
    /// Changing services and their resources, and running commands in their containers.
    Deploy,
    /// Everything: nodes, the cluster's settings and tokens, images.
    Admin,
}

impl Permission {
    pub const ALL: [Self; 4] = [Self::Open, Self::View, Self::Deploy, Self::Admin];

    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|permission| permission.name() == name)
    }

    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::View => "view",
            Self::Deploy => "deploy",
            Self::Admin => "admin",
        }
    }
}
