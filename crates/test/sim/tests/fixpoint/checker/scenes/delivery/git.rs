//! Plays the leader's part in a deploy from Git, and checks what `stack status` would say about it.

use base::Timestamp;
use rollout::Progress;
use rollout::git::{late_failure, pending_steps};
use types::delivery::ProgressState;
use types::git_follow::{GitDeploy, GitFollow, SyncedService};

use super::{Scene, is_good};

pub(super) const STACK: &str = "shop";

/// The commit's name is the image that it asks for.
#[derive(Default)]
pub(super) struct Sync(GitFollow);

impl Sync {
    /// Returns the ID of the deploy.
    pub(super) fn begin(&mut self, commit: &str, started: Timestamp) -> String {
        let id = format!("deploy of {commit}");
        self.0.name = STACK.into();
        self.0.accept(commit);
        self.0.deploy =
            GitDeploy { id: id.clone(), started, is_running: true, ..GitDeploy::default() };
        id
    }
}

impl Scene {
    pub(super) fn finish_sync(&mut self, progress: &Progress) {
        let spec_version = self.web().meta.spec_version;
        let Some(Sync(follow)) = &mut self.sync else { return };

        follow.deploy.is_running = false;
        follow.services.insert("web".into(), SyncedService { spec_version, ..<_>::default() });
        if progress.state == ProgressState::Failed {
            follow.deploy.error.clone_from(&progress.message);
        }
    }

    /// A stack that is synced and waits for nothing serves its commit, unless a user stepped in.
    pub(super) fn check_sync(&self) -> Result<(), String> {
        let Some(Sync(follow)) = &self.sync else { return Ok(()) };
        let view = self.world.cluster.view();
        let now = self.world.cluster.now();
        let is_synced = !follow.services.is_empty()
            && !follow.deploy.is_running
            && follow.deploy.error.is_empty()
            && late_failure(view, follow).is_none()
            && pending_steps(view, follow, now).is_empty();

        let is_serving = is_synced
            && is_good(&follow.commit)
            && self.serving().iter().all(|task| self.image(task) == follow.commit);
        if is_synced && !is_serving && self.withdrawn.is_none() {
            return Err(format!("{} is synced, but not serving", follow.commit));
        }
        Ok(())
    }
}
