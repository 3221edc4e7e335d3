//! Chooses each host's certificate. A name uses the wildcard that covers it, if it can, instead of
//! ordering its own.

use std::sync::Arc;

use base::Millis;
use imbl::{OrdMap, OrdSet};
use state::Snapshot;
use types::web::host_matches;
use types::{IssuedPair, WebCertificate};

use crate::certificates::WantedCertificate;
use crate::keys::covers_api;
use crate::plan::automatic;
use crate::{KeyPolicy, WebAudience, WebPlan};

/// How a host uses the wildcard that covers it.
#[derive(Default)]
struct Sharing {
    /// The wildcard is ordered even if no route asks for it.
    orders_wildcard: bool,
    is_covered: bool,
    /// The host orders no certificate of its own.
    replaces_own: bool,
}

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
        self.routes_on(host).next().is_some()
    }

    pub(crate) fn assign_all_certificates(&mut self, view: &Snapshot) {
        let api_name = view.web_settings().api_name;
        let is_for_api = |record: &&WebCertificate| {
            api_name.as_ref().is_some_and(|name| covers_api(name, &record.name, &record.current))
        };
        let for_api = view.web_certificates().filter(is_for_api).map(|it| it.name.clone());
        self.basis.api_certificates = Arc::new(for_api.collect());

        self.certificates.clear();
        self.covered.clear();
        self.wildcard_users.clear();
        self.passed_through.clear();
        let policy = self.key_policy(view);
        let rules = Arc::clone(&self.basis.rules);
        for host in self.requests.clone().keys().map(String::as_str).chain(rules.api_name()) {
            self.assign_certificate(view, &policy, host);
        }
    }

    pub(crate) fn assign_certificate(
        &mut self,
        view: &Snapshot,
        policy: &KeyPolicy<'_>,
        host: &str,
    ) {
        let domain = host.split_once('.').filter(|_| !host.starts_with('*'));
        let wildcard = domain.map(|(_, domain)| format!("*.{domain}"));
        let mut sharing = Sharing::default();
        if let Some(wildcard) = &wildcard {
            sharing = self.sharing(view, policy, host, wildcard);
            let user = (wildcard.clone(), host.to_owned());
            include(&mut self.wildcard_users, user, sharing.orders_wildcard);
            let wanted = self.own_certificate(wildcard);
            store(&mut self.certificates, wildcard, wanted);
        }

        let wanted = self.own_certificate(host).filter(|_| !sharing.replaces_own);
        store(&mut self.certificates, host, wanted);
        store(&mut self.covered, host, wildcard.filter(|_| sharing.is_covered));

        // The API's own name isn't passed through. That would invite DNS records that point it at
        // workers, which could then get their own certificate for it from any public CA.
        let served = self.served_certificate(view, host).filter(|_| self.has_routes(host));
        let is_passed = served.is_some_and(|it| {
            !policy.may_send(it, WebAudience::Workers) && !policy.is_api_record(it)
        });
        include(&mut self.passed_through, host.to_owned(), is_passed);
    }

    /// The certificate that a name needs unless a wildcard replaces it.
    fn own_certificate(&self, name: &str) -> Option<WantedCertificate> {
        if self.basis.rules.api_name() == Some(name) {
            return Some(automatic(name));
        }
        let mut following = self.wildcard_users.range((name.to_owned(), String::new())..);
        let has_users = following.next().is_some_and(|(wildcard, _)| wildcard == name);
        let requested = self.requests.get(name).map(|request| request.wanted.clone());
        requested.or(has_users.then_some(WantedCertificate::Acme))
    }

    fn sharing(
        &self,
        view: &Snapshot,
        policy: &KeyPolicy<'_>,
        host: &str,
        wildcard: &str,
    ) -> Sharing {
        let request = self.requests.get(host);
        if request.is_none_or(|it| it.wanted != WantedCertificate::Acme || it.is_unshared) {
            return Sharing::default();
        }

        // With a key that stays on the managers, the name would go down with them.
        let record = view.web_certificate(wildcard);
        let is_withheld = self.basis.rules.api_name().is_some_and(|it| host_matches(wildcard, it))
            || record.is_some_and(|it| !policy.may_send(it, WebAudience::Workers));
        let is_public = record.is_some_and(|it| it.current.is_from_acme());
        let is_dependable = !is_withheld && !record.is_some_and(is_running_out);
        let orders_wildcard =
            !is_withheld && self.tls_domains.contains(wildcard) || is_public && is_dependable;

        let requested = self.requests.get(wildcard);
        let is_wanted =
            requested.map_or(orders_wildcard, |it| it.wanted != WantedCertificate::ClusterCa);
        let is_issued = record.is_some_and(|it| it.current.issuer != IssuedPair::CLUSTER);
        // A name never gives up a public certificate for one that clients may not trust.
        let has_own = view.web_certificate(host).is_some_and(|it| it.current.is_from_acme());
        let replaces_own = is_wanted && is_dependable && (is_public || !has_own);
        // The wildcard stands in until the name's own order has succeeded.
        let stands_in = is_issued && (is_wanted || is_public) && !has_own;
        Sharing { orders_wildcard, is_covered: replaces_own || stands_in, replaces_own }
    }
}

/// Writes only if the value differs, so that the map keeps sharing its memory with older plans.
fn store<V: Clone + PartialEq>(map: &mut OrdMap<String, V>, key: &str, value: Option<V>) {
    match value {
        _ if map.get(key) == value.as_ref() => {}
        Some(value) => drop(map.insert(key.to_owned(), value)),
        None => drop(map.remove(key)),
    }
}

fn include<K: Ord + Clone>(set: &mut OrdSet<K>, key: K, is_member: bool) {
    match is_member {
        _ if set.contains(&key) == is_member => {}
        true => drop(set.insert(key)),
        false => drop(set.remove(&key)),
    }
}

/// A short outage of the CA must not make every name order its own certificate, so failed renewals
/// only count in the last sixth of the lifetime.
fn is_running_out(record: &WebCertificate) -> bool {
    let pair = &record.current;
    let margin = Millis(pair.not_after.since(pair.not_before).0 / 6);
    record.failures > 0 && (!pair.is_from_acme() || record.due + margin > pair.not_after)
}
