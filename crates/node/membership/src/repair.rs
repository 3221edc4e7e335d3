//! Watches this node's manager, and carries out what the `recovery` crate decides for it.
//!
//! A halted store is reopened. One that is damaged, reverted or diverged is set aside, and the
//! manager rejoins under a new Raft ID. Until then, the node says what the user can do.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use interfaces::Clock as _;
use recovery::{Advice, Leadership, Step, StoreState, Survey, Usable};
use store::{Damage, DamageKind, OpenError, Trouble, TrustedLog};
use supervision::Backoff;
use tokio::time::Instant;
use types::{ConditionCode, NodeCondition};

use crate::stopped_manager::StopReason;
use crate::{Member, Membership, survey};

const CHECK_PERIOD: Duration = Duration::from_secs(2);
const RETRY_MAX: Duration = Duration::from_secs(15);
/// A store that halts again within this time counts as having failed to reopen.
const RELAPSE_TIME: Duration = Duration::from_secs(60);
/// How often the files beside the store are checked, unless something is being reported.
const FILES_PERIOD: Duration = Duration::from_secs(10);

/// Spaces out the attempts to deal with one kind of trouble.
struct Attempts {
    delays: Backoff,
    due: Instant,
}

impl Attempts {
    fn new() -> Self {
        Self { delays: Backoff::new(CHECK_PERIOD, RETRY_MAX), due: Instant::now() }
    }
}

/// Watches this node's store and the logs that it has set aside, until it is dropped.
pub(super) async fn run(node: Arc<Membership>) {
    let mut reopening = Attempts::new();
    let mut asking = Attempts::new();
    let mut last_trouble = None;
    let mut scan_at = Instant::now();
    loop {
        let trouble = node.report_store().await;
        if std::mem::replace(&mut last_trouble, trouble) != trouble {
            asking = Attempts::new();
        }
        if reopening.due.elapsed() > RELAPSE_TIME {
            reopening = Attempts::new();
        }

        let attempts = if trouble == Some(Trouble::Halted) { &mut reopening } else { &mut asking };
        if trouble.is_some() && attempts.due <= Instant::now() {
            if let Err(error) = node.recover().await {
                tracing::error!(error = format!("{error:#}"), "cannot repair this manager yet");
            }
            attempts.due = Instant::now() + attempts.delays.next_delay();
        }

        if trouble == Some(Trouble::Damaged)
            || node.has_condition(ConditionCode::LogSetAside)
            || scan_at <= Instant::now()
        {
            node.check_other_files().await;
            scan_at = Instant::now() + FILES_PERIOD;
        }
        clock::next_tick(CHECK_PERIOD).await;
    }
}

impl Membership {
    /// Updates the store's conditions, and returns the reason for a decision, if there is one.
    async fn report_store(&self) -> Option<Trouble> {
        let mut active = self.active.lock().await;
        let member = active.member.as_mut()?;
        let health = member.manager.as_ref().map(|manager| manager.store().raft().health());

        let message = match member.damage() {
            Some(damage) => Some(format!("its Raft store needs a repair: {}", damage.reason)),
            None => health.as_ref().and_then(|health| health.warning()).map(str::to_owned),
        };
        self.report_condition(ConditionCode::StoreDamaged, message);

        // A running manager reports its own halt.
        if member.manager.is_none() {
            let failure = match &member.stopped {
                Some(StopReason::Failure(error)) => Some(format!("store stopped: {error}")),
                Some(StopReason::Damage(_)) | None => None,
            };
            self.report_condition(ConditionCode::StoreStopped, failure);
        }

        let trouble = member.trouble();
        if trouble.is_none() {
            member.set_advice(None);
        }
        trouble
    }

    fn report_condition(&self, code: ConditionCode, message: Option<String>) {
        self.set_condition(code, message.map(|message| NodeCondition::new(code, message)));
    }

    /// Checks the files beside the store: its keys, and the logs that were set aside.
    async fn check_other_files(&self) {
        if let Some(member) = &self.active.lock().await.member
            && let Some(manager) = &member.manager
        {
            self.heal_manager_files(member);
            if manager.store().raft().is_voter() && member.has_sound_store() {
                self.dir.prune_kept_logs(self.clock.now());
            }
        }
        self.set_condition(ConditionCode::LogSetAside, self.dir.kept_logs_condition());
    }

    /// Decides on one step, and takes it.
    async fn recover(self: &Arc<Self>) -> Result<()> {
        let mut active = self.change().await;
        let Some(member) = active.member.as_mut() else { return Ok(()) };
        self.retry_stopped_manager(member).await;
        let has_halted = member.store_error().is_some();
        if let Some(damage) = member.damage().filter(|_| has_halted) {
            member.stop_manager(StopReason::Damage(damage)).await;
        }

        let Some(trouble) = member.trouble() else { return Ok(()) };
        let tls = Arc::clone(&member.tls);
        let own_address = member.settings.advertise.to_string();
        // A halted store only depends on its own disk.
        let managers =
            if trouble == Trouble::Halted { Vec::new() } else { member.managers_to_ask() };
        let store = member.manager.as_ref().map(|manager| manager.store().raft().clone());
        let damage = member.damage();
        // The agent may only know what this manager has told it. If the node has been demoted
        // meanwhile, no repair will ever correct that.
        if damage.as_ref().is_some_and(|damage| damage.kind == DamageKind::Superseded) {
            let verified = &member.agent.verified_managers;
            verified.send_if_modified(|it| std::mem::replace(it, managers.clone()) != managers);
        }
        // Commands must not wait for the other managers or the files.
        drop(active);

        let survey = survey::ask_managers(&tls, &own_address, managers).await;
        let raft_id = store.as_ref().map(|store| store.raft_id());
        let state = match (store, damage) {
            (Some(store), _) => store.observe().await,
            (None, Some(damage)) => self.observe_files(&damage, &survey).await,
            (None, None) => StoreState::Halted { does_disk_work: false },
        };

        let step = recovery::decide(&state, &survey);
        tracing::debug!(?trouble, ?step, "decided on this manager's recovery");
        let advice = match step {
            Step::Run => None,
            Step::Wait(advice) | Step::Stop(advice) => Some(advice),
            Step::Reopen => return self.reopen().await,
            Step::StepDown { has_led, managers } => {
                return self.step_down(raft_id, has_led, &managers).await;
            }
            Step::Rejoin { leader } => {
                self.withdraw_force_advice().await;
                match store::confirm_repair(&tls, self.options.raft_timing, leader.clone()).await {
                    Ok(trusted) => return self.rejoin_with_new_store(leader, trusted).await,
                    Err(advice) => Some(advice),
                }
            }
        };
        self.show_advice(advice).await;
        Ok(())
    }

    /// Call this as soon as a leader is known to exist.
    pub(super) async fn withdraw_force_advice(&self) {
        if let Some(member) = self.change().await.member.as_mut() {
            member.set_advice(member.advice.clone().map(Advice::beside_leader));
        }
    }

    async fn show_advice(&self, advice: Option<Advice>) {
        let mut active = self.change().await;
        let Some(member) = active.member.as_mut() else { return };
        if member.set_advice(advice)
            && let Some(error) = member.store_error()
        {
            tracing::error!("{error}");
        }
    }

    /// Adds what only the files of a stopped manager show.
    async fn observe_files(&self, damage: &Damage, survey: &Survey) -> StoreState {
        let mut state = damage.to_state(None);
        if let StoreState::Damaged { usable, differed_before, .. } = &mut state {
            *differed_before = self.earlier_divergence(damage).map(|it| it.display().to_string());
            if *usable == Usable::Unread && survey.leadership() == Leadership::NoLeader {
                *usable = self.read_usable().await;
            }
        }
        state
    }

    async fn read_usable(&self) -> Usable {
        match self.dir.raft_files().recover().await {
            Ok(recovered) => recovered.usable(),
            Err(error) if matches!(error.downcast_ref(), Some(OpenError::NoState)) => {
                Usable::Nothing
            }
            Err(error) if wiring::damage_of(&error).is_some() => Usable::Nothing,
            Err(error) => Usable::Unreadable(format!("{error:#}")),
        }
    }

    /// The log that an earlier divergence has left, if this damage is another one.
    fn earlier_divergence(&self, damage: &Damage) -> Option<PathBuf> {
        self.dir.diverged_log().filter(|_| damage.kind == DamageKind::Diverged)
    }

    /// The user may have put a file back, or the disk may work again.
    async fn retry_stopped_manager(self: &Arc<Self>, member: &mut Member) {
        if !self.dir.has_log() {
            member.stopped = None;
        }
        // A full disk may have kept the store from recording that its files must not be used.
        let damage = member.damage();
        if member.stopped.is_none() || damage.as_ref().is_some_and(|it| it.kind.is_history_wrong())
        {
            return;
        }

        match self.start_manager(&member.settings, &member.tls).await {
            Ok(manager) => {
                tracing::info!("this manager's Raft store can be used again");
                member.manager = Some(manager);
                member.stopped = None;
                member.set_advice(None);
            }
            Err(error) => {
                member.stopped = Some(match (StopReason::of(&error), damage) {
                    // Another error doesn't show that the damage is gone.
                    (StopReason::Failure(reason), Some(damage)) => {
                        StopReason::Damage(Damage { reason, ..damage })
                    }
                    (reason, _) => reason,
                });
            }
        }
    }

    async fn reopen(self: &Arc<Self>) -> Result<()> {
        let mut active = self.change().await;
        let member = active.member.as_mut().filter(|it| it.trouble() == Some(Trouble::Halted));
        let Some(member) = member else { return Ok(()) };

        tracing::info!("the disk works again; reopening the Raft store");
        self.heal_manager_files(member);
        member.stop_manager(StopReason::Failure("it is being reopened".to_owned())).await;
        self.retry_stopped_manager(member).await;
        Ok(())
    }

    async fn step_down(
        &self,
        raft_id: Option<u64>,
        has_led: bool,
        managers: &[String],
    ) -> Result<()> {
        let mut active = self.change().await;
        let Some(member) = active.member.as_mut() else { return Ok(()) };
        // The manager may have been replaced since the decision.
        let manager = member.manager.as_ref();
        let manager = manager.filter(|it| Some(it.store().raft().raft_id()) == raft_id);
        let Some(manager) = manager else { return Ok(()) };

        // The old files may name no other manager, and a stopped manager gets no calls.
        member.settings.set_remotes(managers);
        let saved = self.dir.save(&member.settings);
        manager.store().raft().step_down(has_led).await;
        if let Some(damage) = member.damage() {
            member.stop_manager(StopReason::Damage(damage)).await;
        }
        member.set_advice(Some(Advice::AwaitRepair));
        saved
    }

    async fn rejoin_with_new_store(
        self: &Arc<Self>,
        leader: String,
        trusted: TrustedLog,
    ) -> Result<()> {
        let mut active = self.change().await;
        let Some(member) = active.member.as_mut() else { return Ok(()) };

        // A running manager may have come to agree with a new leader since it was asked.
        if let Some(manager) = &member.manager
            && !manager.store().raft().condemn().await
        {
            return Ok(());
        }
        let Some(damage) = member.damage() else { return Ok(()) };
        member.stop_manager(StopReason::Damage(damage.clone())).await;
        if self.earlier_divergence(&damage).is_some() {
            return Ok(());
        }

        let reason = self.dir.raft_files().own_entries(trusted).await.reason_to_keep(damage.kind);
        let managers = recovery::leader_first(&leader, &member.other_managers());
        member.settings.set_remotes(&managers);
        self.dir.save(&member.settings)?;
        self.dir.set_log_aside(self.clock.now(), reason)?;
        if damage.kind.is_history_wrong() {
            member.agent.verified_managers.send_replace(managers);
        }

        // From here on, this is a promoted node without a log, whose join is retried as usual.
        member.stopped = None;
        member.set_advice(None);
        let started = self.start_manager(&member.settings, &member.tls).await;
        member.manager = Some(self.discard_log_on_failure(started)?);
        tracing::warn!(damage.reason, "this manager has rejoined with a new Raft store");
        Ok(())
    }
}
