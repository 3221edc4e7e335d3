//! Gathers what this manager knows beyond the store, and derives the cluster's problems from both.

use interfaces::store::Store;
use problems::{LiveFacts, Problem, find_problems};
use state::Snapshot;

use super::ClusterApi;

impl ClusterApi {
    /// Returns the problems in `view`. A follower only finds those that the store shows.
    #[must_use]
    pub fn problems(&self, view: &Snapshot, is_leaderless: bool) -> Vec<Problem> {
        let reachability = self.dispatcher.reachability(view);
        let reasons = view.services().map(|service| (service.id, reachability.reasons(service)));
        let ca = view
            .cluster()
            .and_then(|it| pki::RootCa::from_pem(&it.ca_certificate, &it.ca_key).ok());
        let mut facts = LiveFacts {
            is_leaderless,
            unreachable_services: reasons.filter(|(_, reasons)| !reasons.is_empty()).collect(),
            ca_expires: ca.map(|ca| ca.not_after()),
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
            facts.volume_conditions = self.with_volumes(|input| {
                let all = input.view.volumes();
                all.filter_map(|item| Some((item.id, volumes::condition(input, item)?))).collect()
            });
            facts.copy_ages = self.with_volumes(|input| {
                let volumes = input.view.volumes();
                volumes.filter_map(|volume| Some((volume.id, input.copy_age(volume)?))).collect()
            });
        }
        find_problems(view, &facts, self.now())
    }
}
