//! Hands over this node's replicated volumes and stops its tasks in order when its host shuts down.

use std::time::Duration;

use interfaces::runtime::{ContainerBackend as _, ContainerState};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use types::{ConditionCode, ErrorCode, Fault, NodeCondition, limits};

use crate::Membership;

/// Time for the load balancers of all nodes to stop sending new connections here.
const WITHDRAWAL_TIME: Duration = Duration::from_secs(1);
/// Less than the five minutes that the systemd unit allows. Tasks that are left then get their stop
/// signal together, whatever they depend on.
const ORDERED_STOP_MAX: Duration = Duration::from_secs(240);
/// The part of that time for moving volumes. A volume that takes longer fails over instead.
const HANDOVER_MAX: Duration = Duration::from_secs(120);
/// Enough for a typical `floating_ip_hook`. There may be no node to take an address over.
const FLOATING_HANDOVER_MAX: Duration = Duration::from_secs(5);
/// Long enough for an election. Nothing moves without a leader, as when all hosts shut down.
const RECONNECT_MAX: Duration = Duration::from_secs(5);

impl Membership {
    /// Stops all tasks, each before those that it depends on. The node gets no new ones until its
    /// daemon restarts. Returns `false` if it is not in a cluster.
    pub async fn halt_tasks(&self) -> Result<bool, Fault> {
        let member = self.status.member().await;
        if let Some(member) = &member {
            let condition = NodeCondition::new(ConditionCode::ShuttingDown, "shutting down");
            self.set_condition(ConditionCode::ShuttingDown, Some(condition));
            let deadline = Instant::now() + ORDERED_STOP_MAX;
            let mut orders = member.orders.clone();
            if orders.borrow().connected {
                sleep(WITHDRAWAL_TIME).await;
                let _ = timeout(FLOATING_HANDOVER_MAX, self.network().wait_for_floating_handover())
                    .await;
            }

            // Tasks keep serving until their volume's move stops them.
            let leader_is_gone = async {
                while orders.wait_for(|it| !it.connected).await.is_ok()
                    && timeout(RECONNECT_MAX, orders.wait_for(|it| it.connected))
                        .await
                        .is_ok_and(|waited| waited.is_ok())
                {}
            };
            tokio::select! {
                biased;
                _ = timeout(HANDOVER_MAX, self.parts.volumes.wait_for_handovers()) => {}
                () = leader_is_gone => {}
            }

            member.halt.send_replace(true);
            let _ = timeout_at(deadline, orders.wait_for(|it| it.is_halted)).await;
        }
        // A locked or failed member has no agent, but its tasks are running.
        self.stop_task_containers().await?;
        Ok(member.is_some())
    }

    /// Stops the containers of all tasks at once, and keeps them for their logs.
    pub(super) async fn stop_task_containers(&self) -> Result<(), Fault> {
        let runtime = &self.parts.runtime;
        let failed =
            |error| Fault::new(ErrorCode::Internal, format!("cannot stop a task: {error}"));
        let mut running = runtime.observe().await.map_err(failed)?;
        running.retain(|container| matches!(container.state, ContainerState::Running { .. }));
        // A running agent has the database open, and has already used the tasks' own periods.
        let has_graces = !running.is_empty() && self.status.member_now().is_none();
        let graces = if has_graces { self.stop_graces() } else { Default::default() };
        let stops = running.iter().map(|container| {
            let recorded = || runtime.describe_task(&container.id)?.stop_grace;
            let grace = graces.get(&container.id).copied().or_else(recorded);
            runtime.stop(&container.id, grace.unwrap_or(limits::STOP_GRACE_DEFAULT))
        });
        let results = futures::future::join_all(stops).await;
        results.into_iter().try_for_each(|result| result.map(drop)).map_err(failed)
    }
}
