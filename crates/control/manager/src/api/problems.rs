//! Gathers what this manager knows beyond the store, and derives the cluster's problems from both.

use std::time::Duration;

use interfaces::store::Store;
use problems::{LiveFacts, Problem, find_disconnected, find_problems};
use state::{Snapshot, StoredObject};

use super::ClusterApi;
use crate::ca::SigningCa;

/// Enough for a running node to reconnect after a quick change of leader.
const RECONNECT_TIME: Duration = Duration::from_secs(2);

impl ClusterApi {
    /// Like [`Self::problems`], but the result is only empty if every node is connected. After a
    /// power cut, the store shows ready nodes and running tasks until the grace period has passed.
    pub async fn verified_problems(&self, view: &Snapshot) -> Vec<Problem> {
        let found = self.problems(view, !self.is_leader());
        if !found.is_empty() || self.disconnected_nodes(view).is_empty() {
            return found;
        }

        tokio::time::sleep(RECONNECT_TIME).await;
        let view = self.store.snapshot();
        let found = self.problems(&view, !self.is_leader());
        if found.is_empty() { self.disconnected_nodes(&view) } else { found }
    }

    fn disconnected_nodes(&self, view: &Snapshot) -> Vec<Problem> {
        let sessions = self.dispatcher.greetings();
        find_disconnected(view, |node| sessions.contains_key(&node))
    }

    /// Returns the problems in `view`. A follower only finds those that the store shows.
    #[must_use]
    pub fn problems(&self, view: &Snapshot, is_leaderless: bool) -> Vec<Problem> {
        let reachability = self.dispatcher.reachability(view);
        let reasons = view.services().filter_map(|service| {
            view.isolate("reachability", service.id, || {
                (service.id, reachability.reachability_reasons(service))
            })
        });
        let ca =
            view.cluster().and_then(|it| pki::CaCertificate::from_pem(&it.ca_certificate).ok());
        let signing = view.cluster().and_then(|it| SigningCa::from_cluster(it).ok());
        let external = signing.filter(SigningCa::is_external);
        let mut facts = LiveFacts {
            is_leaderless,
            unreachable_services: reasons.filter(|(_, reasons)| !reasons.is_empty()).collect(),
            ca_expires: ca.map(|ca| ca.not_after()),
            certificate_lifetime: external.as_ref().and_then(|_| self.signer.own_lifetime()),
            signing_failure: external.and_then(|ca| self.signer.recent_failure(&ca)),
            ..LiveFacts::default()
        };
        if self.is_leader() {
            let members = self.store.members();
            let is_silent = |raft_id: u64| {
                members.iter().any(|it| it.raft_id == raft_id && it.voter && !it.reachable)
            };
            let silent = view.nodes().filter(|node| {
                node.manager.as_ref().is_some_and(|manager| is_silent(manager.raft_id))
            });
            facts.unreachable_managers = silent.map(|node| node.id).collect();
            facts.floating_outages = self.floating_outages();
            self.with_volumes(|input| {
                for volume in input.view.volumes() {
                    let id = volume.id;
                    view.isolate(
                        "volume-status",
                        StoredObject::Volume(volume.name.clone()),
                        || {
                            facts
                                .volume_conditions
                                .extend(volumes::condition(input, volume).map(|it| (id, it)));
                            facts.copy_ages.extend(input.copy_age(volume).map(|age| (id, age)));
                        },
                    );
                }
            });
        }
        find_problems(view, &facts, self.now())
    }
}
