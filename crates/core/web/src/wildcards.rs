//! Lets names use the wildcard certificate that covers them, instead of ordering their own.

use base::Millis;
use state::Snapshot;
use types::web::host_matches;
use types::{Feature, IssuedPair, WebCertificate};

use crate::certificates::WantedCertificate;
use crate::{KeyPolicy, WebAudience, WebPlan};

impl WebPlan {
    /// The certificate that clients get for this host.
    #[must_use]
    pub fn served_certificate<'a>(
        &self,
        view: &'a Snapshot,
        host: &str,
    ) -> Option<&'a WebCertificate> {
        match self.covered.get(host) {
            Some(wildcard) => view.web_certificate(wildcard),
            None => view.web_certificate(host).filter(|_| self.certificates.contains_key(host)),
        }
    }

    /// The name of the certificate that is ordered and renewed for this host.
    #[must_use]
    pub fn certificate_name<'a>(&'a self, host: &'a str) -> &'a str {
        let wildcard = self.covered.get(host).filter(|_| !self.certificates.contains_key(host));
        wildcard.map_or(host, String::as_str)
    }

    /// Returns `false` for a wildcard that only provides a certificate.
    #[must_use]
    pub fn has_routes(&self, host: &str) -> bool {
        let mut following = self.routes.range((host.to_owned(), String::new())..);
        following.next().is_some_and(|(key, _)| key.0 == host)
    }

    pub(crate) fn share_wildcards(&mut self, view: &Snapshot, api_name: Option<&str>) {
        if !view.supports(Feature::WebSafety) {
            return;
        }

        let policy = KeyPolicy::new(view);
        let hosts: Vec<String> = self
            .certificates
            .iter()
            .filter(|(host, wanted)| {
                **wanted == WantedCertificate::Acme
                    && !host.starts_with('*')
                    && !self.unshared.contains(*host)
            })
            .map(|(host, _)| host.clone())
            .collect();
        for host in hosts {
            let Some((_, domain)) = host.split_once('.') else { continue };
            let wildcard = format!("*.{domain}");
            // With a key that stays on the managers, the name would go down with them.
            let is_withheld = api_name.is_some_and(|name| host_matches(&wildcard, name))
                || view
                    .web_certificate(&wildcard)
                    .is_some_and(|it| !policy.may_send(it, WebAudience::Workers));
            self.share(view, host, wildcard, is_withheld);
        }
    }

    fn share(&mut self, view: &Snapshot, host: String, wildcard: String, is_withheld: bool) {
        let record = view.web_certificate(&wildcard);
        let is_public = record.is_some_and(|it| it.current.is_from_acme());
        let is_dependable = !is_withheld && !record.is_some_and(is_running_out);
        if !is_withheld && self.tls_domains.contains(&wildcard) || is_public && is_dependable {
            self.certificates.entry(wildcard.clone()).or_insert(WantedCertificate::Acme);
        }

        let is_wanted =
            self.certificates.get(&wildcard).is_some_and(|it| *it != WantedCertificate::ClusterCa);
        let is_issued = record.is_some_and(|it| it.current.issuer != IssuedPair::CLUSTER);
        // A name never gives up a public certificate for one that clients may not trust.
        let has_own = view.web_certificate(&host).is_some_and(|it| it.current.is_from_acme());
        if is_wanted && is_dependable && (is_public || !has_own) {
            self.certificates.remove(&host);
            self.covered.insert(host, wildcard);
        } else if is_issued && (is_wanted || is_public) && !has_own {
            // The wildcard stands in until the name's own order has succeeded.
            self.covered.insert(host, wildcard);
        }
    }
}

/// A short outage of the CA must not make every name order its own certificate, so failed renewals
/// only count in the last sixth of the lifetime.
fn is_running_out(record: &WebCertificate) -> bool {
    let pair = &record.current;
    let margin = Millis(pair.not_after.since(pair.not_before).0 / 6);
    record.failures > 0 && (!pair.is_from_acme() || record.due + margin > pair.not_after)
}
