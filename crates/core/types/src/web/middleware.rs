//! The steps that a request passes through, in order, before it reaches its route's target.
//!
//! Nodes are sent these types as JSON, so the names of their fields and variants must not change.
//! All header names are in lower case.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::RedactedString;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Middleware {
    BasicAuth(BasicAuth),
    AllowList {
        ranges: Vec<IpNet>,
        strategy: IpStrategy,
        status: u16,
    },
    ForwardAuth(Box<ForwardAuth>),
    /// A token bucket for each source, which gains `average` tokens in each period.
    RateLimit {
        average: u64,
        period_ms: u64,
        burst: u64,
        source: RequestSource,
    },
    InFlightLimit {
        amount: u64,
        source: RequestSource,
    },
    /// The largest request body, in bytes.
    BodyLimit(u64),
    /// An empty value removes the header.
    Headers {
        request: Vec<(String, String)>,
        response: Vec<(String, String)>,
    },
    Cors(Box<Cors>),
    /// Removes the first prefix that matches.
    StripPrefix(Vec<String>),
    StripPrefixRegex(Vec<String>),
    AddPrefix(String),
    ReplacePath(String),
    ReplacePathRegex {
        pattern: String,
        replacement: String,
    },
    RedirectScheme {
        scheme: String,
        port: Option<u16>,
        is_permanent: bool,
    },
    RedirectRegex(RegexRedirect),
    Compress(Compression),
    /// Responds with status 503 and this HTML page.
    Maintenance(String),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BasicAuth {
    /// In `htpasswd` format.
    pub users: RedactedString,
    pub realm: Option<String>,
    pub removes_header: bool,
    /// The request header that tells the task the user's name.
    pub user_header: Option<String>,
}

/// Where a client's address is read from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum IpStrategy {
    /// The other end of the connection.
    #[default]
    Peer,
    /// The nearest address that isn't one of the node's trusted proxies.
    Client,
    /// This entry of `X-Forwarded-For`, where 1 is the last.
    Depth(usize),
    /// The last entry of `X-Forwarded-For` outside these ranges.
    Excluding(Vec<IpNet>),
}

/// Decides which requests count towards the same limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum RequestSource {
    Address { strategy: IpStrategy, ipv6_prefix: u8 },
    Header(String),
    Host,
}

/// Asks a login service whether a request may pass.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ForwardAuth {
    /// The service's name in labels, and its ID once the route is planned.
    pub service: String,
    pub port: u16,
    /// The `Host` header for the login service.
    pub authority: String,
    /// Includes the query.
    pub path: String,
    pub trusts_forwarded_headers: bool,
    /// Withholds `X-Real-Ip` and `X-Forwarded-Prefix`, as Traefik does if trust is explicitly off.
    pub omits_proxy_headers: bool,
    /// The client's headers that the login service gets. It gets all if this is empty.
    pub request_headers: Vec<String>,
    /// The login service's headers that replace the client's.
    pub response_headers: Vec<String>,
    pub response_headers_pattern: Option<String>,
    /// The login service's cookies that the client gets with the task's response.
    pub cookies: Vec<String>,
    pub preserves_location: bool,
    pub preserves_method: bool,
    pub response_bytes_max: Option<u64>,
}

impl ForwardAuth {
    /// Stands for every name in `cookies`. No cookie can have this name, so older nodes ignore it.
    pub const ALL_COOKIES: &str = "(all)";

    #[must_use]
    pub fn returns_cookie(&self, name: &[u8]) -> bool {
        self.cookies.iter().any(|it| it == Self::ALL_COOKIES || it.as_bytes() == name)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Cors {
    pub allows_credentials: bool,
    pub headers: Vec<String>,
    pub methods: Vec<String>,
    pub origins: Vec<String>,
    pub origin_patterns: Vec<String>,
    pub exposed_headers: Vec<String>,
    pub max_age: Option<i64>,
    pub adds_vary: bool,
}

/// Redirects the requests whose URL matches a regular expression.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RegexRedirect {
    pub pattern: String,
    pub replacement: String,
    pub is_permanent: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Compression {
    pub bytes_min: u64,
    /// Media types such as `text/html` or `text/*`. An empty list includes all.
    pub included_types: Vec<String>,
    pub excluded_types: Vec<String>,
    /// In order of preference. An empty list allows all.
    pub encodings: Vec<String>,
}

impl Compression {
    pub(super) const DEFAULT_BYTES_MIN: u64 = 1_024;
}

/// The attributes of the cookie that keeps a browser on one task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CookieAttributes {
    pub is_secure: bool,
    pub is_http_only: bool,
    /// `None`, `Lax` or `Strict`.
    pub same_site: Option<String>,
    pub max_age: i64,
    pub path: Option<String>,
    pub domain: Option<String>,
}

/// In an allow list, this stands for the networks that the node is directly attached to. No client
/// has this address (RFC 1122, section 3.2.1.3), so a proxy of 0.5 admits nobody for it.
pub const ATTACHED_NETWORKS: IpNet =
    IpNet::V4(ipnet::Ipv4Net::new_assert(std::net::Ipv4Addr::UNSPECIFIED, 32));

const PRIVATE_NETWORKS: [&str; 9] = [
    "10.0.0.0/8",
    "100.64.0.0/10",
    "127.0.0.0/8",
    "169.254.0.0/16",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "::1/128",
    "fc00::/7",
    "fe80::/10",
];

pub fn private_networks() -> impl Iterator<Item = IpNet> {
    PRIVATE_NETWORKS.into_iter().flat_map(str::parse)
}

impl Middleware {
    /// Admits the clients on private and directly attached networks.
    #[must_use]
    pub fn private_clients() -> Self {
        let ranges = private_networks().chain([ATTACHED_NETWORKS]).collect();
        Self::AllowList { ranges, strategy: IpStrategy::Client, status: 403 }
    }

    /// Returns `true` if it may keep a client from the tasks.
    #[must_use]
    pub fn restricts(&self) -> bool {
        match self {
            Self::BasicAuth(_)
            | Self::AllowList { .. }
            | Self::ForwardAuth(_)
            | Self::RateLimit { .. }
            | Self::InFlightLimit { .. }
            | Self::BodyLimit(_)
            | Self::RedirectRegex(_)
            | Self::Maintenance(_) => true,
            Self::Headers { .. }
            | Self::Cors(_)
            | Self::StripPrefix(_)
            | Self::StripPrefixRegex(_)
            | Self::AddPrefix(_)
            | Self::ReplacePath(_)
            | Self::ReplacePathRegex { .. }
            | Self::RedirectScheme { .. }
            | Self::Compress(_) => false,
        }
    }
}
