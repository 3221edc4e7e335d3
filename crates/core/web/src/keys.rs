//! Decides which nodes get each private key, and when a key must be replaced because of that.
//!
//! A node with a certificate for the API's name could collect administrators' tokens. The key of
//! every such certificate, including a wildcard, therefore stays on the managers.

use std::collections::BTreeSet;

use base::Timestamp;
use state::Snapshot;
use types::web::host_matches;
use types::{IssuedPair, Node, NodeRole, WebCertificate};

use crate::certificates;

/// A group of nodes that are sent the same routes and keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WebAudience {
    Managers,
    Workers,
    /// Nodes that don't serve the web.
    Others,
}

impl WebAudience {
    pub const ALL: [Self; 3] = [Self::Managers, Self::Workers, Self::Others];

    /// A manager counts as a worker from the start of its demotion.
    #[must_use]
    pub fn of(node: &Node) -> Self {
        match (node.spec.role, node.role) {
            _ if !node.spec.serves_web() => Self::Others,
            (NodeRole::Manager, NodeRole::Manager) => Self::Managers,
            _ => Self::Workers,
        }
    }
}

/// `true` if the certificate that is stored under `name` is valid for the API's name.
pub(crate) fn covers_api(api_name: &str, name: &str, pair: &IssuedPair) -> bool {
    host_matches(name, api_name) || pair.names.iter().any(|name| host_matches(name, api_name))
}

pub struct KeyPolicy<'a> {
    view: &'a Snapshot,
    api_name: Option<String>,
    /// The keys of all certificates that are valid for the API's name.
    api_keys: BTreeSet<&'a str>,
}

impl<'a> KeyPolicy<'a> {
    #[must_use]
    pub fn new(view: &'a Snapshot) -> Self {
        Self::among(view, view.web_certificates())
    }

    /// `records` must include all certificates that are valid for the API's name.
    pub(crate) fn among(
        view: &'a Snapshot,
        records: impl Iterator<Item = &'a WebCertificate>,
    ) -> Self {
        let api_name = view.web_settings().api_name;
        let mut api_keys = BTreeSet::new();
        if let Some(api_name) = &api_name {
            let covering = records.filter(|it| covers_api(api_name, &it.name, &it.current));
            api_keys.extend(covering.map(|record| record.current.key.0.as_str()));
        }
        Self { view, api_name, api_keys }
    }

    fn is_api_key(&self, name: &str, pair: &IssuedPair) -> bool {
        let Some(api_name) = &self.api_name else { return false };
        covers_api(api_name, name, pair) || self.api_keys.contains(pair.key.0.as_str())
    }

    pub(crate) fn is_api_record(&self, record: &WebCertificate) -> bool {
        self.api_name.as_ref() == Some(&record.name)
    }

    #[must_use]
    pub fn may_send(&self, record: &WebCertificate, audience: WebAudience) -> bool {
        match audience {
            WebAudience::Managers => true,
            WebAudience::Others => false,
            WebAudience::Workers => {
                !record.current.is_confined && !self.is_api_key(&record.name, &record.current)
            }
        }
    }

    /// Returns `true` if the key is valid for the API's name, workers may have it, and it can be
    /// replaced without interrupting a service.
    #[must_use]
    pub fn is_exposed(&self, record: &WebCertificate) -> bool {
        let pair = &record.current;
        if pair.is_confined || !self.is_api_key(&record.name, pair) {
            return false;
        }

        // Only an administrator can replace a secret, who isn't asked to without any workers.
        self.is_api_record(record) || self.view.has_workers() || pair.issuer != IssuedPair::SECRET
    }

    /// Returns `true` if the record must outlive its route. The same secret could come back with
    /// its stack, and would then pass for a key that no worker has had.
    #[must_use]
    pub fn must_remember(&self, record: &WebCertificate) -> bool {
        record.current.issuer == IssuedPair::SECRET && self.is_exposed(record)
    }

    /// Returns when the record of a name that is no longer served is removed.
    #[must_use]
    pub fn removal_time(&self, record: &WebCertificate) -> Timestamp {
        match self.must_remember(record) {
            true => record.current.not_after,
            false => certificates::removal_time(record),
        }
    }

    /// Returns `true` if the certificate is from before its names were recorded, and may have more
    /// than one.
    #[must_use]
    pub fn lacks_names(&self, pair: &IssuedPair) -> bool {
        pair.issuer == IssuedPair::SECRET && pair.names.is_empty()
    }

    /// Returns when the next attempt for this request is due.
    #[must_use]
    pub fn due(&self, record: Option<&WebCertificate>, request: &str) -> Timestamp {
        let is_urgent = |record: &WebCertificate| {
            let pair = &record.current;
            let is_misplaced =
                self.is_exposed(record) || pair.is_confined && !self.is_api_key(&record.name, pair);
            // Even a failed attempt replaces a certificate from the cluster's CA. Any other has to
            // wait after a failure.
            let may_try = record.failures == 0
                || pair.issuer == IssuedPair::CLUSTER && record.request != IssuedPair::CLUSTER;
            is_misplaced && may_try || self.lacks_names(pair)
        };
        if record.is_some_and(is_urgent) {
            Timestamp::ZERO
        } else {
            certificates::due(record, request)
        }
    }

    /// Prepares a new certificate for the store, and decides whether its key stays on the managers.
    #[must_use]
    pub fn admit(&self, name: &str, pair: IssuedPair) -> IssuedPair {
        let shares_it = |it: &WebCertificate| it.current.key == pair.key && !it.current.is_confined;
        let is_confined =
            self.is_api_key(name, &pair) && !self.view.web_certificates().any(shares_it);
        IssuedPair { is_confined, ..pair }
    }
}

#[cfg(test)]
mod tests {
    use state::{Change, ChangeAuthor, SnapshotBuilder};
    use types::{Record, RedactedString};

    use super::*;

    const LATER: Timestamp = Timestamp(1_000);

    /// A cluster with one worker, whose API is `api.a.test`.
    fn cluster(records: &[WebCertificate]) -> Snapshot {
        let fixture = testkit::fixture("node w ready").view;
        let mut cluster = (**fixture.cluster().unwrap()).clone();
        cluster.spec.labels.insert(types::web::API_NAME.into(), "api.a.test".into());
        let worker = (**fixture.nodes().next().unwrap()).clone();

        let mut builder = SnapshotBuilder::new(1, Timestamp(1));
        builder.cluster(cluster);
        builder.node(worker);
        let mut view = builder.finish().unwrap();
        for record in records {
            let change = Change::SetRecord(Record::Certificate(record.clone()).into());
            testkit::apply(&mut view, ChangeAuthor::Cluster, change);
        }
        view
    }

    fn record(name: &str, key: &str) -> WebCertificate {
        let current = IssuedPair { key: RedactedString(key.into()), ..IssuedPair::default() };
        WebCertificate { name: name.into(), current, due: LATER, ..WebCertificate::default() }
    }

    #[test]
    fn an_exposed_key_is_replaced_at_once() {
        let records = [record("api.a.test", "1"), record("*.a.test", "2"), record("b.test", "3")];
        let view = cluster(&records);
        let policy = KeyPolicy::new(&view);
        let is_due = records.each_ref().map(|it| policy.due(Some(it), "") < LATER);
        assert_eq!(is_due, [true, true, false]);

        let failed = WebCertificate { failures: 1, ..records[0].clone() };
        assert_eq!(policy.due(Some(&failed), ""), LATER);
    }

    #[test]
    fn the_release_that_a_worker_claims_gets_it_no_key() {
        let wildcard = record("*.a.test", "1");
        let view = cluster(std::slice::from_ref(&wildcard));
        let mut worker = Node::clone(view.nodes().next().unwrap());
        for level in 0..=types::limits::FORMAT_LEVEL {
            worker.description.format_level = level;
            assert!(!KeyPolicy::new(&view).may_send(&wildcard, WebAudience::of(&worker)));
        }
    }

    #[test]
    fn an_exposed_secret_is_remembered_until_it_expires() {
        let mut records = [record("*.a.test", "1"), record("b.test", "2")];
        for record in &mut records {
            record.current.issuer = IssuedPair::SECRET.into();
            record.current.not_after = LATER;
        }
        let view = cluster(&records);
        let times = records.each_ref().map(|it| KeyPolicy::new(&view).removal_time(it));
        assert_eq!(times, [LATER, Timestamp::ZERO]);
    }

    #[test]
    fn a_key_is_withheld_under_every_name_that_uses_it() {
        let records = [record("*.a.test", "1"), record("b.test", "1"), record("c.test", "2")];
        let view = cluster(&records);
        let sent = records.map(|it| KeyPolicy::new(&view).may_send(&it, WebAudience::Workers));
        assert_eq!(sent, [false, false, true]);
    }
}
