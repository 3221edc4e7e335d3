//! A command that waits for the service. It polls the real verdict, and the CLI's own rule turns
//! that into an exit status.

use base::{Millis, Timestamp};
use rollout::{Progress, Wait};
use types::delivery::{Patience, WaitResult};

use super::cluster::Cluster;
use super::event::Request;

/// It also polls after every change, so this only matters for verdicts that change with time.
const POLL_PERIOD: Millis = Millis::from_secs(10);

#[derive(Clone)]
pub(super) struct Command {
    pub request: Request,
    /// A later command has changed the service, so this one may get another result.
    pub is_superseded: bool,
    /// The run of a job that the command has started.
    pub run: Option<u64>,
    pub next_poll: Timestamp,
    wait: Wait,
    patience: Patience,
}

pub(super) struct Exit {
    pub is_success: bool,
    pub message: String,
}

impl Command {
    pub(super) fn new(request: Request, cluster: &Cluster) -> Self {
        let now = cluster.now();
        let runs_job =
            !cluster.is_stopped() && (request == Request::Run || !cluster.setup.is_scheduled);
        Self {
            request,
            is_superseded: false,
            run: cluster.run().filter(|_| runs_job),
            next_poll: now,
            wait: Wait { intent: request.intent(), since: now, version: None },
            patience: Patience::default(),
        }
    }

    pub(super) fn progress(&self, cluster: &Cluster) -> Progress {
        rollout::progress(cluster.view(), cluster.service(), &[], self.wait, cluster.now())
    }

    pub(super) fn poll(&mut self, cluster: &Cluster) -> Option<Exit> {
        let now = cluster.now();
        let progress = self.progress(cluster);
        self.wait.version = self.wait.version.or(progress.version);
        let result = self.patience.judge(progress.state, progress.ready, Millis(now.0));

        let next = now + progress.verifying.unwrap_or(POLL_PERIOD);
        self.next_poll = self.patience.ends_at().map_or(next, |at| next.min(Timestamp(at.0)));
        let is_success = match result {
            WaitResult::Wait => return None,
            WaitResult::Succeeded => true,
            WaitResult::Failed => false,
        };
        Some(Exit { is_success, message: progress.message })
    }
}
