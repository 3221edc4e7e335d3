//! Turns the plan into the parts that each group of nodes is sent.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use state::Snapshot;
use types::web::{Passthrough, WebPart};
use types::{Node, WebCertificate};

use crate::{KeyPolicy, WebAudience, WebPlan};

impl WebPlan {
    /// Returns everything that the proxies of these nodes need.
    #[must_use]
    pub fn parts(&self, view: &Snapshot, audience: WebAudience) -> Vec<WebPart> {
        let records = || self.certificates.keys().filter_map(|name| view.web_certificate(name));
        // A response is public, and only valid for the managers' ACME account. The leader waits
        // for every node to acknowledge it.
        let challenges = records().filter_map(|record| record.order.as_ref()?.challenge.clone());
        let mut parts: Vec<_> =
            challenges.map(|(token, response)| WebPart::Challenge { token, response }).collect();
        if audience == WebAudience::Others {
            return parts;
        }

        let policy = KeyPolicy::new(view);
        parts.extend(self.routes.values().map(|it| WebPart::Route(Box::new(it.route.clone()))));

        // A covered name gets a copy, so that it has its own TLS settings, such as client CAs.
        let hosts = self.certificates.keys().chain(self.covered.keys());
        let mut served: BTreeMap<&String, &WebCertificate> = hosts
            .filter(|host| self.has_routes(host))
            .filter_map(|host| Some((host, self.served_certificate(view, host)?)))
            .collect();
        for (&host, record) in served.iter().filter(|(_, record)| policy.may_send(record, audience))
        {
            parts.push(WebPart::Certificate {
                name: host.clone(),
                chain: record.current.chain.clone(),
                key: record.current.key.clone(),
            });
        }

        // The API's own name isn't passed through. That would invite DNS records that point it at
        // workers, which could then get their own certificate for it from any public CA.
        let api_name = view.web_settings().api_name;
        served.retain(|_, record| {
            !policy.may_send(record, WebAudience::Workers)
                && api_name.as_ref() != Some(&record.name)
        });
        parts.extend(passthrough(view, &served).map(WebPart::Passthrough));
        parts
    }
}

fn passthrough(
    view: &Snapshot,
    records: &BTreeMap<&String, &WebCertificate>,
) -> Option<Passthrough> {
    Some(Passthrough {
        secret: Passthrough::derive_secret(&records.values().next()?.current.key),
        names: records.keys().copied().cloned().collect(),
        managers: manager_addresses(view),
    })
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
