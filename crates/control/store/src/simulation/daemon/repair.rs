//! Carries out the steps of `recovery::decide`, like `repair.rs` in `node/membership`.

use recovery::{Advice, Leadership, Step, StoreState, Survey, Usable};
use types::NodeId;

use super::{Daemon, StartError};
use crate::recover::{Recovered, recover_on};
use crate::repair::{self, TrustedLog};
use crate::simulation::chain::Chain;
use crate::simulation::host::{Host, StopReason};
use crate::simulation::{agent, invariants};
use crate::{Damage, DamageKind, OwnEntries, Trouble, tasks};

impl Daemon {
    pub(super) async fn recover(&self) {
        self.retry_stopped_manager().await;
        let has_halted = self.store().is_some_and(|store| store.halted().borrow().is_some());
        if let Some(damage) = self.with(|host| host.damage()).filter(|_| has_halted) {
            self.stop_because(StopReason::Damage(damage)).await;
        }

        let Some(trouble) = self.with(|host| host.trouble()) else { return };
        let managers = if trouble == Trouble::Halted { Vec::new() } else { self.managers_to_ask() };
        if self.with(|host| host.damage()).is_some_and(|it| it.kind == DamageKind::Superseded) {
            self.with(|host| agent::follow_verified_managers(host, managers.clone()));
        }
        let survey = self.net.survey(&self.address(), managers).await;
        let state = match (self.store(), self.with(|host| host.damage())) {
            (Some(store), _) => store.observe().await,
            (None, Some(damage)) => self.observe_files(&damage, &survey),
            (None, None) => StoreState::Halted { does_disk_work: false },
        };

        let step = recovery::decide(&state, &survey);
        self.note(&format!("decides: {step:?}"));
        let advice = self.perform(step).await;
        self.with(|host| host.show_advice(advice));
    }

    async fn perform(&self, step: Step) -> Option<Advice> {
        match step {
            Step::Run => None,
            Step::Wait(advice) | Step::Stop(advice) => Some(advice),
            Step::Reopen => {
                tasks::reached("halted store reopened");
                self.stop_because(StopReason::Failure).await;
                self.retry_stopped_manager().await;
                None
            }
            Step::StepDown { has_led, managers } => {
                self.with(|host| host.files().remotes = managers);
                self.store()?.step_down(has_led).await;
                self.stop_because(StopReason::Damage(self.with(|host| host.damage())?)).await;
                Some(Advice::AwaitRepair)
            }
            Step::Rejoin { leader } => {
                self.with(Host::withdraw_force_advice);
                let node = self.with(|host| host.node);
                match repair::confirm(&self.net, node.0, &leader).await {
                    Ok(trusted) => self.rejoin(leader, &trusted).await,
                    Err(advice) => return Some(advice),
                }
                None
            }
        }
    }

    pub(super) fn managers_to_ask(&self) -> Vec<String> {
        let mut addresses = self.other_managers();
        let Some(store) = self.store() else { return addresses };
        let view = store.view().cluster;

        addresses.extend(store.members().into_iter().map(|member| member.address));
        let admitted = store.strangers().into_iter().filter(|it| !view.is_removed(NodeId(it.node)));
        addresses.extend(admitted.map(|stranger| stranger.address));
        addresses
    }

    fn observe_files(&self, damage: &Damage, survey: &Survey) -> StoreState {
        let mut state = damage.to_state(None);
        if let StoreState::Damaged { usable, differed_before, .. } = &mut state {
            *differed_before = self.has_differed_before(damage).then(|| "its old log".to_owned());
            if *usable == Usable::Unread && survey.leadership() == Leadership::NoLeader {
                *usable = self.read_state().map_or(Usable::Nothing, |state| state.usable());
            }
        }
        state
    }

    /// What a new cluster could keep of the files.
    pub(super) fn read_state(&self) -> Option<Recovered<Chain>> {
        let key = self.keys.require_data().ok()?;
        let recovered = recover_on(&self.with(|host| host.raft_dir()), &key, Chain::default());
        recovered.ok().filter(|recovered| recovered.view.cluster.cluster().is_some())
    }

    fn has_differed_before(&self, damage: &Damage) -> bool {
        damage.kind == DamageKind::Diverged
            && self.with(|host| host.files().kept_logs.iter().any(|kept| kept.is_divergence()))
    }

    async fn stop_because(&self, reason: StopReason) {
        self.with(|host| host.memory.stopped = Some(reason));
        self.stop_manager().await;
    }

    async fn retry_stopped_manager(&self) {
        let stopped = self.with(|host| {
            host.memory.stopped = host.memory.stopped.take().filter(|_| host.has_log());
            host.memory.stopped.clone()
        });
        match &stopped {
            Some(StopReason::Damage(damage)) if damage.kind.is_history_wrong() => return,
            None => return,
            Some(_) => {}
        }

        let reason = match self.start_manager().await {
            Ok(()) => None,
            Err(StartError::Stopped(damage @ StopReason::Damage(_))) => Some(damage),
            Err(_) => stopped,
        };
        self.with(|host| host.memory.stopped = reason);
    }

    async fn rejoin(&self, leader: String, trusted: &TrustedLog) {
        if let Some(store) = self.store()
            && !store.condemn().await
        {
            return;
        }
        let Some(damage) = self.with(|host| host.damage()) else { return };
        self.stop_because(StopReason::Damage(damage.clone())).await;
        if self.has_differed_before(&damage) {
            return;
        }

        let dir = self.with(|host| host.raft_dir());
        let key = self.keys.require_data();
        let own = key.map_or(OwnEntries::Unknown, |key| trusted.own_entries_on(&dir, &key));
        let reason = own.reason_to_keep(damage.kind);
        self.note(&format!("is repaired, and keeps its log: {reason:?}"));
        tasks::reached("manager repaired");
        invariants::check_own_entries(&self.net.world.lock(), own);
        if reason.is_replaced() {
            self.check_deletion();
        }

        let managers = recovery::leader_first(&leader, &self.other_managers());
        self.with(|host| {
            host.files().remotes.clone_from(&managers);
            host.set_log_aside(reason);
            host.memory.stopped = None;
            if damage.kind.is_history_wrong() {
                agent::follow_verified_managers(host, managers);
            }
        });
        self.discard_log_on_failure(self.start_manager().await);
    }
}
