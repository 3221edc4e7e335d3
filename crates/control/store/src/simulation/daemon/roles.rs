//! Carries out promotions and demotions, like `role_change.rs` in `node/membership`.

use base::Millis;
use recovery::{ExclusionTimer, KeptReason, ManagerState, RoleStep};
use types::NodeRole;

use super::{Daemon, StartError};
use crate::simulation::host::Orders;
use crate::simulation::invariants;
use crate::simulation::scheduler::elapsed;
use crate::simulation::services::{Refusal, Service};
use crate::{Trouble, entry_digest, tasks};

impl Daemon {
    pub(super) async fn follow_orders(&self, exclusion: &mut ExclusionTimer) {
        let orders = self.with(|host| host.memory.orders.clone());
        let files = self.with(|host| host.files().clone());
        let managers = recovery::leader_first(&orders.leader, &files.managers);

        if let Some(role) = orders.role.filter(|role| *role != files.role) {
            // A certificate has the role that its signer knows, and that may be out of date.
            if self.net.call_leader(&managers, Service::renew_certificate).await != Ok(role) {
                return;
            }
            self.with(|host| host.files().role = role);
        }

        let is_excluded = self.is_excluded(&orders, &managers).await;
        let left = exclusion.left(is_excluded, Millis::from_duration(elapsed()));
        self.follow_role(&managers, left == Some(Millis::ZERO)).await;
    }

    async fn is_excluded(&self, orders: &Orders, managers: &[String]) -> bool {
        if !orders.connected {
            return false;
        }
        let Some(store) = self.store() else {
            return self.with(|host| host.damage()).is_some()
                && recovery::is_unlisted(&self.address(), managers);
        };
        let has_leader = store.trouble() != Some(Trouble::NoLeader);
        if !recovery::may_be_excluded(&self.address(), managers, has_leader) {
            return false;
        }

        let raft_id = store.raft_id();
        let response = self.net.call_leader(managers, move |it| it.has_member(raft_id)).await;
        matches!(response, Ok(false) | Err(Refusal::Denied | Refusal::Removed))
    }

    async fn follow_role(&self, managers: &[String], must_rejoin: bool) {
        let role = self.with(|host| host.files().role);
        let state = self.with(|host| match (host.store(), &host.memory.stopped) {
            (Some(_), _) | (_, Some(_)) if must_rejoin => ManagerState::Excluded,
            (Some(_), _) => ManagerState::Running,
            (None, Some(_)) => ManagerState::Faulty { has_log: host.has_log() },
            (None, None) => ManagerState::Absent { has_log: host.has_log() },
        });

        match recovery::decide_role(role, state) {
            RoleStep::Keep => {}
            RoleStep::Retire => self.retire_manager(managers).await,
            RoleStep::Start => {
                self.with(|host| host.files().remotes = managers.to_vec());
                self.retire_manager(managers).await;
                self.discard_log_on_failure(self.start_manager().await);
            }
            RoleStep::Rejoin => {
                let Ok(raft_id) = self.join_managers(managers).await else { return };
                tasks::reached("excluded manager rejoined");
                self.retire_manager(managers).await;
                self.with(|host| host.files().remotes = managers.to_vec());
                self.discard_log_on_failure(self.open_manager(raft_id).await);
            }
        }

        if role == NodeRole::Worker {
            self.keys.lock_with("").unwrap();
        }
    }

    async fn retire_manager(&self, managers: &[String]) {
        let is_sound = self.store().is_some_and(|store| store.health().is_sound());
        self.stop_manager().await;

        if self.with(|host| host.has_log()) {
            if is_sound && self.leader_has_log(managers).await {
                self.note("deletes its log");
                tasks::reached("log deleted");
                self.check_deletion();
                self.with(|host| host.empty_raft_dir());
            } else {
                self.note("sets its log aside");
                tasks::reached("log set aside");
                self.with(|host| host.set_log_aside(KeptReason::Superseded));
            }
        }
        self.with(|host| host.memory.stopped = None);
    }

    async fn leader_has_log(&self, managers: &[String]) -> bool {
        let Ok(key) = self.keys.require_data() else { return false };
        let last = entry_digest::last_change_on(&self.with(|host| host.raft_dir()), &key);
        let Ok(Some(last)) = last else { return false };
        self.net.call_leader(managers, move |service| service.has_entry(last)).await == Ok(true)
    }

    /// Call this before the log is deleted, or left to expire.
    pub(super) fn check_deletion(&self) {
        if let Some(state) = self.read_state() {
            invariants::check_deletion(&self.net.world.lock(), self.net.host, &state.view);
        }
    }

    pub(super) fn discard_log_on_failure(&self, started: Result<(), StartError>) {
        if started.is_err() && self.with(|host| host.has_log() && !host.disk.has_died()) {
            self.with(|host| host.empty_raft_dir());
        }
    }
}
