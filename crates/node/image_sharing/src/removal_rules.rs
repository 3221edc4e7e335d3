//! Decides which images may be pruned or evicted. `prune` and `eviction` gather the facts and act.

use std::collections::BTreeSet;
use std::time::Duration;

use supervision::Backoff;

use crate::ledger::Ledger;

/// The leader's answer on whether the cluster needs an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ImageNeed {
    Needed,
    Unneeded,
    Unknown,
}

/// What the cluster has to do with an image on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ImageRole {
    /// This node keeps it for the cluster.
    Replica,
    /// It was built or loaded in the cluster, so this may be its last copy.
    Shared,
    Unshared,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClusterContact {
    NoCluster,
    NoLeader,
    /// This is the cluster's only node.
    Alone,
    Connected,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PruneStep {
    Keep,
    Remove,
    /// Remove it unless the leader says that a service needs it.
    AskNeed,
    /// Remove it only if the leader agrees.
    AskConsent,
    /// Have another replica verify its copy, and then ask for the leader's consent.
    VerifyReplica,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EvictionStep {
    Keep,
    /// Pruning checks that another node has an intact copy.
    Prune,
    PruneIfInRegistry,
}

/// Spaces out attempts to evict the same images, each of which asks the leader and registries.
#[derive(Debug, Default)]
pub(crate) struct EvictionPacing {
    tried: BTreeSet<String>,
    /// `None` before the first attempt.
    pause: Option<Backoff>,
}

/// Decides about an image that no container uses.
pub(crate) fn decide_prune(role: ImageRole, contact: ClusterContact) -> PruneStep {
    match (role, contact) {
        (ImageRole::Replica, _) | (ImageRole::Shared, ClusterContact::NoLeader) => PruneStep::Keep,
        // Without a leader, a user must still be able to free the disk.
        (_, ClusterContact::NoCluster | ClusterContact::NoLeader) => PruneStep::Remove,
        (ImageRole::Unshared, _) => PruneStep::AskNeed,
        (ImageRole::Shared, ClusterContact::Alone) => PruneStep::AskConsent,
        (ImageRole::Shared, ClusterContact::Connected) => PruneStep::VerifyReplica,
    }
}

/// No user has asked for an eviction, so an image stays in case of doubt.
pub(crate) fn decide_eviction(role: ImageRole, need: ImageNeed) -> EvictionStep {
    match (role, need) {
        (ImageRole::Replica, _) | (_, ImageNeed::Needed | ImageNeed::Unknown) => EvictionStep::Keep,
        (ImageRole::Shared, ImageNeed::Unneeded) => EvictionStep::Prune,
        (ImageRole::Unshared, ImageNeed::Unneeded) => EvictionStep::PruneIfInRegistry,
    }
}

/// Images with a lower rank are evicted first. `None` if a user has asked for the image or has
/// given it one of its names.
pub(crate) fn eviction_rank(ledger: &Ledger, id: &str, names: &[String]) -> Option<u64> {
    let fetched = ledger.fetched.get(id)?;
    let is_fetched_name = |name: &String| {
        fetched.names.contains(name) || ledger.is_copy(&(name.clone(), id.to_owned()))
    };
    names.iter().all(is_fetched_name).then_some(fetched.at)
}

impl EvictionPacing {
    /// Returns `true`, and counts an attempt, if these candidates should be tried now.
    pub(crate) fn admit(&mut self, candidates: BTreeSet<String>, since_last: Duration) -> bool {
        let has_new = !candidates.is_subset(&self.tried);
        if !has_new && self.pause.as_ref().is_some_and(|pause| since_last < pause.delay()) {
            return false;
        }

        match &mut self.pause {
            Some(pause) if !has_new => pause.grow(),
            pause => *pause = Some(Backoff::new(PAUSE_MIN, PAUSE_MAX)),
        }
        self.tried = candidates;
        true
    }
}

const PAUSE_MIN: Duration = Duration::from_secs(10);
/// The longest pause while the disk stays full of other things.
const PAUSE_MAX: Duration = Duration::from_secs(300);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ledger::FetchedImage;

    #[test]
    fn a_member_never_prunes_a_shared_image_on_its_own() {
        use ClusterContact::{Alone, Connected, NoCluster, NoLeader};
        use PruneStep::{AskConsent, AskNeed, Keep, Remove, VerifyReplica};
        let steps = |role| [NoCluster, NoLeader, Alone, Connected].map(|it| decide_prune(role, it));
        assert_eq!(steps(ImageRole::Replica), [Keep; 4]);
        assert_eq!(steps(ImageRole::Shared), [Remove, Keep, AskConsent, VerifyReplica]);
        assert_eq!(steps(ImageRole::Unshared), [Remove, Remove, AskNeed, AskNeed]);
    }

    #[test]
    fn only_an_unneeded_image_that_can_be_fetched_again_is_evicted() {
        use EvictionStep::{Keep, Prune, PruneIfInRegistry};
        let roles = [ImageRole::Replica, ImageRole::Shared, ImageRole::Unshared];
        let steps = |need| roles.map(|role| decide_eviction(role, need));
        assert_eq!([ImageNeed::Needed, ImageNeed::Unknown].map(steps), [[Keep; 3]; 2]);
        assert_eq!(steps(ImageNeed::Unneeded), [Keep, Prune, PruneIfInRegistry]);
    }

    #[test]
    fn an_image_that_a_user_has_pulled_or_named_is_not_evicted() {
        let mut ledger = Ledger::default();
        ledger.fetched.insert("a".into(), FetchedImage { at: 7, names: ["task".into()].into() });
        ledger.received.insert(("copy".into(), "a".into()));
        assert_eq!(eviction_rank(&ledger, "a", &["task".into(), "copy".into()]), Some(7));
        assert_eq!(eviction_rank(&ledger, "a", &["task".into(), "mine".into()]), None);
        assert_eq!(eviction_rank(&ledger, "pulled", &[]), None);
    }

    #[test]
    fn fruitless_attempts_slow_down_until_there_is_a_new_candidate() {
        let mut pacing = EvictionPacing::default();
        let attempts = [("a", 0), ("a", 9), ("a", 10), ("a", 19), ("b", 0), ("b", 10)];
        let admitted = attempts
            .map(|(id, seconds)| pacing.admit([id.into()].into(), Duration::from_secs(seconds)));
        assert_eq!(admitted, [true, false, true, false, true, true]);
    }
}
