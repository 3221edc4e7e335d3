//! Repairs a manager whose Raft store is damaged, reverted or diverged: it sets the files aside,
//! and rejoins under a new Raft ID.
//!
//! The `store` crate decides whether the other managers can be trusted. Until they can, the node
//! runs its tasks like a worker, and says what the user can do.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use interfaces::Clock as _;
use store::{Damage, DamageKind, OpenError, OwnEntries, Recovered, TrustedLog, Verdict};
use supervision::Backoff;
use tokio::time::Instant;
use types::{ConditionCode, NodeCondition};

use crate::kept_logs::Reason;
use crate::repair_advice::{Usable, last_resort, repeated, unconfirmed, without_leader};
use crate::{Member, Membership};

const CHECK_PERIOD: Duration = Duration::from_secs(2);
const RETRY_MAX: Duration = Duration::from_secs(15);
/// How often the files beside the store are checked, unless something is being reported.
const FILES_PERIOD: Duration = Duration::from_secs(10);
const WAITING: &str = "Shoal fetches the state again once the other managers have verified theirs";
const CHECKING: &str = "Shoal is checking how much of it can be kept";

/// A manager that doesn't run because of its store.
pub(super) struct DamagedManager {
    damage: Damage,
    advice: String,
}

impl DamagedManager {
    pub(super) fn new(damage: Damage, has_other_managers: bool) -> Self {
        let advice = match has_other_managers {
            true => WAITING.to_owned(),
            false => CHECKING.to_owned(),
        };
        Self { damage, advice }
    }

    pub(super) fn describe(&self) -> String {
        format!("this manager's Raft store can't be used: {}. {}", self.damage.reason, self.advice)
    }
}

/// Watches this node's store and the logs that it has set aside, until it is dropped.
pub(super) async fn run(node: Arc<Membership>) {
    let mut retry = Backoff::new(CHECK_PERIOD, RETRY_MAX);
    let mut repair_at = Instant::now();
    let mut logged = None;
    let mut scan_at = Instant::now();
    loop {
        let needs_repair = node.report_store().await;
        if !needs_repair {
            retry.reset();
        } else if repair_at <= Instant::now() {
            let obstacle = node.repair().await.unwrap_or_else(|error| Some(format!("{error:#}")));
            if obstacle.is_some() && obstacle != logged {
                tracing::error!(obstacle, "cannot repair this manager yet");
            }
            logged = obstacle;
            repair_at = Instant::now() + retry.next_delay();
        }

        if needs_repair
            || node.has_condition(ConditionCode::LogSetAside)
            || scan_at <= Instant::now()
        {
            node.check_other_files().await;
            scan_at = Instant::now() + FILES_PERIOD;
        }
        clock::next_tick(CHECK_PERIOD).await;
    }
}

impl Member {
    pub(super) fn damage(&self) -> Option<Damage> {
        match &self.manager {
            Some(manager) => manager.store().raft().health().damage,
            None => self.damaged.as_ref().map(|it| it.damage.clone()),
        }
    }

    /// `true` if the manager runs, and its checks have found nothing.
    pub(super) fn has_sound_store(&self) -> bool {
        let health = self.manager.as_ref().map(|manager| manager.store().raft().health());
        health.is_some_and(|health| health.is_sound())
    }

    /// The addresses of all managers that this node knows, except its own.
    pub(super) fn other_managers(&self) -> Vec<String> {
        self.settings.other_managers(self.agent.directives.borrow().managers.clone())
    }

    /// Shows the advice in `shoal info` if the manager isn't running, and returns it for the log.
    fn advise(&mut self, advice: String) -> Option<String> {
        if let Some(damaged) = &mut self.damaged {
            damaged.advice.clone_from(&advice);
        }
        Some(advice)
    }

    async fn stop_damaged_manager(&mut self, damage: Damage) {
        self.damaged = Some(DamagedManager::new(damage, !self.other_managers().is_empty()));
        if let Some(manager) = self.manager.take() {
            manager.stop().await;
        }
    }
}

impl Membership {
    /// Updates the store's condition, and returns `true` if the manager needs a repair.
    async fn report_store(&self) -> bool {
        let active = self.active.lock().await;
        let Some(member) = &active.member else { return false };
        let damage = member.damage();
        let health = member.manager.as_ref().map(|manager| manager.store().raft().health());

        let message = match &damage {
            Some(damage) => Some(format!("its Raft store needs a repair: {}", damage.reason)),
            None => health.as_ref().and_then(|health| health.warning()).map(str::to_owned),
        };
        let condition = message.map(|it| NodeCondition::new(ConditionCode::StoreDamaged, it));
        self.set_condition(ConditionCode::StoreDamaged, condition);
        damage.is_some()
    }

    /// Checks the files beside the store: its key, and the logs that were set aside.
    async fn check_other_files(&self) {
        if let Some(member) = &self.active.lock().await.member
            && let Some(manager) = &member.manager
        {
            manager.heal_data_key();
            if manager.store().raft().is_voter() && member.has_sound_store() {
                self.dir.prune_kept_logs(self.clock.now());
            }
        }
        self.set_condition(ConditionCode::LogSetAside, self.dir.kept_logs_condition());
    }

    /// Returns what keeps the manager from being repaired, if anything does.
    async fn repair(self: &Arc<Self>) -> Result<Option<String>> {
        let (tls, managers, damage) = {
            let mut active = self.change().await;
            let Some(member) = active.member.as_mut() else { return Ok(None) };
            self.retry_damaged_manager(member).await;
            let Some(damage) = member.damage() else { return Ok(None) };

            let store = member.manager.as_ref().map(|manager| manager.store().raft());
            if store.is_some_and(|store| store.halted().borrow().is_some()) {
                member.stop_damaged_manager(damage.clone()).await;
            }
            if let Some(earlier) =
                self.earlier_divergence(&damage).filter(|_| member.damaged.is_some())
            {
                return Ok(member.advise(repeated(&earlier)));
            }
            (Arc::clone(&member.tls), member.other_managers(), damage)
        };

        // Commands must not wait for the other managers or the files, so the lock is released.
        let advice = if managers.is_empty() {
            last_resort(&self.usable(&damage).await)
        } else {
            match store::assess_repair(&tls, self.options.raft_timing, managers).await {
                Verdict::Trusted(trusted) => {
                    return self.rejoin_with_new_store(trusted).await.map(|()| None);
                }
                Verdict::Wait => WAITING.to_owned(),
                Verdict::Unconfirmed => unconfirmed(&self.dir.raft()),
                Verdict::NoLeader { newest } => without_leader(&self.usable(&damage).await, newest),
            }
        };

        let mut active = self.change().await;
        let member = active.member.as_mut().filter(|member| member.damage().is_some());
        Ok(member.and_then(|member| member.advise(advice)))
    }

    async fn usable(&self, damage: &Damage) -> Usable {
        if damage.kind != DamageKind::Files {
            return Usable::Distrusted;
        }
        match self.dir.raft_files().recover().await {
            Ok(Recovered { last, loss: Some(_), .. }) => Usable::Prefix(last),
            Ok(Recovered { last, .. }) => Usable::All(last),
            Err(error) if matches!(error.downcast_ref(), Some(OpenError::NoState)) => {
                Usable::Nothing
            }
            Err(error) if wiring::damage_of(&error).is_some() => Usable::Nothing,
            Err(error) => Usable::Unknown(format!("{error:#}")),
        }
    }

    /// The log that an earlier divergence has left, if this damage is another one.
    fn earlier_divergence(&self, damage: &Damage) -> Option<PathBuf> {
        self.dir.diverged_log().filter(|_| damage.kind == DamageKind::Diverged)
    }

    /// The user may have put a file back, or the disk may work again.
    async fn retry_damaged_manager(self: &Arc<Self>, member: &mut Member) {
        if !self.dir.has_log() {
            member.damaged = None;
        }
        // A full disk may have kept the store from recording that it has diverged.
        let may_retry = |it: &&mut DamagedManager| it.damage.kind != DamageKind::Diverged;
        let Some(damaged) = member.damaged.as_mut().filter(may_retry) else { return };

        match self.start_manager(&member.settings, &member.tls).await {
            Ok(manager) => {
                tracing::info!("this manager's Raft store can be used again");
                member.manager = Some(manager);
                member.damaged = None;
            }
            Err(error) => match wiring::damage_of(&error) {
                Some(damage) => damaged.damage = damage,
                None => damaged.damage.reason = format!("{error:#}"),
            },
        }
    }

    async fn rejoin_with_new_store(self: &Arc<Self>, trusted: TrustedLog) -> Result<()> {
        let mut active = self.change().await;
        let Some(member) = active.member.as_mut() else { return Ok(()) };

        // A running manager may have come to agree with a new leader since it was asked.
        if let Some(manager) = &member.manager
            && !manager.store().raft().condemn().await
        {
            return Ok(());
        }
        let Some(damage) = member.damage() else { return Ok(()) };
        member.stop_damaged_manager(damage.clone()).await;
        if self.earlier_divergence(&damage).is_some() {
            return Ok(());
        }

        let reason = match (self.dir.raft_files().own_entries(trusted).await, damage.kind) {
            (OwnEntries::Some { from, to }, _) => Reason::OwnEntries { from, to },
            (_, DamageKind::Diverged) => Reason::Diverged,
            (OwnEntries::Unknown, _) => Reason::Damaged,
            (OwnEntries::None, _) => Reason::Replaced,
        };
        let managers = member.other_managers();
        member.settings.set_remotes(&managers);
        self.dir.save(&member.settings)?;
        self.dir.set_log_aside(self.clock.now(), reason)?;

        // From here on, this is a promoted node without a log, whose join is retried as usual.
        member.damaged = None;
        let started = self.start_manager(&member.settings, &member.tls).await;
        member.manager = Some(self.discard_log_on_failure(started)?);
        tracing::warn!(damage.reason, "this manager has rejoined with a new Raft store");
        Ok(())
    }
}
