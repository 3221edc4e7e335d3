//! Keeps a task waiting while another container may hold its data, and reports which one.

use interfaces::Clock;
use interfaces::network::NodeNetworking;
use interfaces::runtime::{ContainerBackend, DataHolder};
use types::writable_data::Conflict;
use types::{TaskCause, TaskStatus};

use super::{StepOutcome, TaskLoop, is_wanted};

impl<R: ContainerBackend, N: NodeNetworking, C: Clock> TaskLoop<R, N, C> {
    /// The start then begins again, because the task's leases may have expired meanwhile.
    pub(super) async fn wait_for_holder(&mut self, holder: &DataHolder) -> StepOutcome {
        let cause = match holder.conflict {
            Conflict::Leaving => TaskCause::AwaitsWriter,
            Conflict::Undeclared => TaskCause::DataHeld,
        };
        self.report_cause(cause, &holder.to_string()).await;

        let id = self.id();
        let mut wanted = self.wanted.clone();
        tokio::select! {
            biased;
            _ = wanted.wait_for(|wanted| !is_wanted(*wanted)) => {}
            Ok(_) = self.start_hold.wait_for(Option::is_some) => {}
            () = self.node.runtime.wait_for_holder(&id, holder) => {}
        }
        self.report_cause(TaskCause::Other, "starting").await;
        StepOutcome::Cancelled
    }

    /// Waits while the managers hold the task back, for a writer that may be on another node.
    pub(super) async fn wait_for_release(&mut self) -> StepOutcome {
        let mut wanted = self.wanted.clone();
        loop {
            let Some(hold) = self.start_hold.borrow_and_update().clone() else { break };
            let cause = if hold.needs_user { TaskCause::DataHeld } else { TaskCause::AwaitsWriter };
            self.report_cause(cause, &hold.reason).await;
            let has_changed = tokio::select! {
                biased;
                _ = wanted.wait_for(|wanted| !is_wanted(*wanted)) => false,
                changed = self.start_hold.changed() => changed.is_ok(),
            };
            if !has_changed {
                break;
            }
        }
        self.report_cause(TaskCause::Other, self.status.state.name()).await;
        StepOutcome::Cancelled
    }

    async fn report_cause(&mut self, cause: TaskCause, message: &str) {
        let message = Some(message.into());
        self.report(TaskStatus { message, stated_cause: Some(cause), ..self.status.clone() }).await;
    }
}
