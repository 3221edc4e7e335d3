//! The verdict on a service, with the reasons that only the leader's memory has.

use problems::{Finding, Topic};
use rollout::{Progress, Wait};
use types::Service;
use types::delivery::ProgressState;

use super::ClusterRequest;

impl ClusterRequest {
    #[must_use]
    pub fn progress(&self, service: &Service, wait: Wait) -> Progress {
        let live = self.reachability_problems().reasons(service);
        rollout::progress(&self.view, service, &live, wait, self.api.now())
    }

    /// Says what is behind a verdict of [`Self::progress`], if anything is wrong.
    #[must_use]
    pub fn diagnose_progress(&self, service: &Service, progress: &Progress) -> Option<Finding> {
        let topics = Topic::of_progress(progress);
        let live = match topics.contains(&Topic::Publishing) || topics.contains(&Topic::SetAside) {
            true => self.reachability_problems().reasons(service),
            false => Vec::new(),
        };
        self.diagnose(service, &live, topics)
    }

    /// The line of `explain` that has the verdict. The others give the reasons.
    pub(super) fn state_line(&self, service: &Service) -> Option<String> {
        let Progress { state, summary, .. } = self.progress(service, Wait::default());
        let summary = summary.map(|text| format!(" ({text})")).unwrap_or_default();
        (state != ProgressState::Done).then(|| format!("state: {}{summary}", state.description()))
    }
}
