//! The Traefik labels that Shoal doesn't implement, and that never keep a client out.
//!
//! An entry includes the options below it, and `*` stands for one name. A test checks that
//! `docs/reference/traefik-labels.md` has every entry.

/// These say how Traefik finds and reaches the tasks, so they don't even cause a warning.
pub(super) const UNNEEDED: &[&str] =
    &["enable", "docker.network", "swarm.network", "docker.lbswarm", "swarm.lbswarm"];

pub(super) const LABELS: &[&str] = &[
    "tcp",
    "udp",
    "tls.stores",
    "http.serverstransports",
    "docker.allownonrunning",
    // Many stacks still have these labels of Traefik 1, which later versions ignore.
    "port",
    "protocol",
    "weight",
    "domain",
    "backend",
    "frontend.rule",
    "frontend.entrypoints",
    "frontend.passhostheader",
    "frontend.priority",
    "frontend.redirect",
    "frontend.headers",
    "*.port",
    "*.protocol",
    "*.frontend.rule",
    "*.frontend.entrypoints",
    "*.frontend.redirect",
];

pub(super) const ROUTER_OPTIONS: &[&str] = &["observability"];

/// Below a service's `loadbalancer`.
pub(super) const BALANCER_OPTIONS: &[&str] = &[
    "healthcheck",
    "passivehealthcheck",
    "responseforwarding",
    "serverstransport",
    "strategy",
    "server.weight",
    "server.preservepath",
];

pub(super) const MIDDLEWARES: &[&str] = &[
    "retry",
    "circuitbreaker",
    "contenttype",
    "compress.defaultencoding",
    "buffering.memrequestbodybytes",
    "buffering.memresponsebodybytes",
    "buffering.retryexpression",
    "forwardauth.tls",
    "forwardauth.headerfield",
    "forwardauth.maxbodysize",
];

/// Below the file's `tls.options`. The proxy only has modern ciphers, and needs a known name.
pub(super) const TLS_OPTIONS: &[&str] =
    &["ciphersuites", "curvepreferences", "snistrict", "alpnprotocols", "preferserverciphersuites"];

/// Below the `headers` middleware.
pub(super) const HEADER_OPTIONS: &[&str] = &[
    "accesscontrolalloworigin",
    "featurepolicy",
    "hostsproxyheaders",
    "isdevelopment",
    "publickey",
    "sslforcehost",
    "sslhost",
    "sslproxyheaders",
];

/// `key` must be in lower case.
pub(super) fn is_listed(list: &[&str], key: &str) -> bool {
    list.iter().any(|entry| {
        let mut parts = key.split(['.', '[']);
        entry.split('.').all(|wanted| parts.next().is_some_and(|it| wanted == "*" || wanted == it))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_lists_every_harmless_label() {
        let page = include_str!("../../../../../../docs/reference/traefik-labels.md");
        let lists = [
            UNNEEDED,
            LABELS,
            ROUTER_OPTIONS,
            BALANCER_OPTIONS,
            MIDDLEWARES,
            HEADER_OPTIONS,
            TLS_OPTIONS,
        ];
        for entry in lists.concat() {
            assert!(page.contains(&format!("`{entry}`")), "{entry}");
        }
    }
}
