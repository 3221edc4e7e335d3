//! Starts and stops the manager when this node is promoted or demoted.
//!
//! A Raft log is only deleted if its own Raft group has continued without it. After a forced new
//! cluster or a restore, it may have the only copy of some entries, so it is set aside.

use std::sync::Arc;

use anyhow::Result;
use interfaces::Clock as _;
use interfaces::store::Store as _;
use pki::CertificateRole;
use types::last_copy::{self, Deletion};

use crate::{Member, Membership};

impl Membership {
    /// Starts or stops the manager to match the certificate's role. A manager that is no longer a
    /// Raft member rejoins, for example after it was demoted and immediately promoted again.
    pub(super) async fn follow_role(
        self: &Arc<Self>,
        managers: &[String],
        must_rejoin: bool,
    ) -> Result<()> {
        let mut active = self.change().await;
        let Some(member) = active.member.as_mut() else { return Ok(()) };

        match (member.tls.identity().role, member.manager.is_some()) {
            (CertificateRole::Manager, true) if must_rejoin => {
                self.rejoin_raft(member, managers).await?;
            }
            (CertificateRole::Manager, false) => {
                member.settings.set_remotes(managers);
                self.dir.save(&member.settings)?;
                // An interrupted demotion can leave a log behind.
                self.retire_manager(member).await?;

                let started = self.start_manager(&member.settings, &member.tls).await;
                member.manager = Some(self.discard_log_on_failure(started)?);
                tracing::info!("this node is now a manager");
            }
            // A log without a running manager means that a demotion was interrupted.
            (CertificateRole::Worker, is_running) if is_running || self.dir.has_log() => {
                self.retire_manager(member).await?;
                // A worker isn't notified when the unlock key changes.
                self.dir.keys().lock_with("")?;
                tracing::info!("this node is now a worker");
            }
            _ => {}
        }
        Ok(())
    }

    /// Stops the manager if it runs, and deletes its log or sets it aside.
    pub(super) async fn retire_manager(&self, member: &mut Member) -> Result<()> {
        let followed = member.agent.directives.borrow().raft_group;
        let mut is_replaced = !self.dir.has_log();
        if let Some(manager) = member.manager.take() {
            let view = manager.store().snapshot();
            is_replaced = view.cluster().is_some() && view.raft_group() == followed;
            manager.stop().await;
        }

        match last_copy::check(Deletion::RaftLog { is_forced: false, is_replaced }) {
            Ok(permit) => self.dir.clear_raft(permit),
            Err(_) => self.dir.set_log_aside(self.clock.now()),
        }
    }

    /// A new manager that fails to start has received no entry, and the next attempt must not
    /// mistake its files for an old log.
    pub(super) fn discard_log_on_failure<T>(&self, started: Result<T>) -> Result<T> {
        if started.is_err() {
            self.dir.clear_raft(last_copy::check(Deletion::IncompleteCopy)?)?;
        }
        started
    }
}
