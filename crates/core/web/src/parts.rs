//! Turns the plan into the parts that each group of nodes is sent.

use std::net::{IpAddr, SocketAddr};

use state::Snapshot;
use types::Node;
use types::web::{Passthrough, WebPart};

use crate::{KeyPolicy, WebAudience, WebPlan};

impl WebPlan {
    /// Returns what the proxies of these nodes need for one host.
    #[must_use]
    pub fn host_parts(
        &self,
        view: &Snapshot,
        policy: &KeyPolicy<'_>,
        host: &str,
        audience: WebAudience,
    ) -> Vec<WebPart> {
        // A response is public, and only valid for the managers' ACME account. The leader waits
        // for every node to acknowledge it.
        let own = view.web_certificate(host).filter(|_| self.certificates.contains_key(host));
        let challenge = own.and_then(|record| record.order.as_ref()?.challenge.clone());
        let mut parts = Vec::from_iter(
            challenge.map(|(token, response)| WebPart::Challenge { token, response }),
        );
        if audience == WebAudience::Others || !self.has_routes(host) {
            return parts;
        }

        parts
            .extend(self.routes_on(host).map(|(_, it)| WebPart::Route(Box::new(it.route.clone()))));

        // A covered name gets a copy, so that it has its own TLS settings, such as client CAs.
        let served = self.served_certificate(view, host).filter(|it| policy.may_send(it, audience));
        parts.extend(served.map(|record| WebPart::Certificate {
            name: host.to_owned(),
            chain: record.current.chain.clone(),
            key: record.current.key.clone(),
        }));
        parts
    }

    /// Returns the hosts whose keys stay on the managers, if these nodes need to know any.
    #[must_use]
    pub fn passthrough(&self, view: &Snapshot, audience: WebAudience) -> Option<WebPart> {
        let first = self.passed_through.get_min().filter(|_| audience != WebAudience::Others)?;
        Some(WebPart::Passthrough(Passthrough {
            secret: Passthrough::derive_secret(&self.served_certificate(view, first)?.current.key),
            names: self.passed_through.iter().cloned().collect(),
            managers: manager_addresses(view),
        }))
    }
}

/// The managers that workers pass connections through to.
pub(crate) fn manager_addresses(view: &Snapshot) -> Vec<IpAddr> {
    let address = |node: &Node| {
        let advertised = node.manager.as_ref()?.address.parse::<SocketAddr>().ok();
        advertised.map(|address| address.ip()).or(node.description.data_path.address)
    };
    let serving = view.managers().filter(|node| WebAudience::of(node) == WebAudience::Managers);
    serving.filter_map(|node| address(node)).collect()
}
