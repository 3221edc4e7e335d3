//! Starts the membership that is stored on disk, and retries a start that has failed, for example
//! on a full disk or a busy port.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::future::BoxFuture;
use supervision::Backoff;

use crate::rebuilt_files::DamagedLog;
use crate::swarm_dir::MemberSettings;
use crate::{Active, Member, Membership, copies, unlock};

const RETRY_FIRST: Duration = Duration::from_secs(2);
const RETRY_MAX: Duration = Duration::from_secs(10);

impl Membership {
    /// Starts the membership that is stored on disk, if there is one.
    pub fn resume(self: &Arc<Self>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut active = self.change().await;
            active.mark_starting();
            active.clear_lock().await;
            match self.dir.load().transpose() {
                // Outside a cluster, no cluster state needs to be kept.
                None => self.forget_networks().await,
                Some(stored) => self.start_stored(&mut active, stored).await,
            }
        })
    }

    /// Runs until it is dropped.
    pub(super) async fn retry_failed_starts(self: &Arc<Self>) {
        let mut retry = Backoff::new(RETRY_FIRST, RETRY_MAX);
        loop {
            self.status.wait_for_failed_start().await;
            tokio::time::sleep(retry.next_delay()).await;

            // A command may have dealt with it meanwhile, and a rejected copy must stay stopped.
            let mut active = self.change().await;
            let has_failed = active.member.is_none() && active.error.is_some() && !active.locked;
            if has_failed
                && self.dir.original().is_none()
                && let Some(stored) = self.dir.load().transpose()
            {
                self.start_stored(&mut active, stored).await;
            }
            if active.error.is_none() {
                retry.reset();
            }
        }
    }

    async fn start_stored(self: &Arc<Self>, active: &mut Active, stored: Result<MemberSettings>) {
        let earlier = active.error.take();
        let stored = self.rebuild_garbled_settings(stored).await;
        let listen = stored.as_ref().ok().map(|settings| settings.listen);
        if let Ok(settings) = &stored {
            self.restore_network_map(settings).await;
        }

        match async { self.resume_member(stored?).await }.await {
            Ok(member) => active.member = Some(member),
            Err(error) if unlock::is_locked(&error) => {
                tracing::warn!("this manager is locked: run `shoal swarm unlock`");
                active.set_lock(listen.filter(|_| !self.awaits_remote_unlock()));
            }
            Err(error) => {
                let error = match self.dir.lost_membership() {
                    Some(_) => format!("{error:#}. To repair this node, {}", crate::JOIN_AGAIN),
                    None if self.dir.has_log() && self.dir.load().is_err() => format!(
                        "{error:#}. Unless a later release has written node.json, empty that file \
                         and restart the daemon, which rebuilds it"
                    ),
                    None => format!("{error:#}"),
                };
                if earlier.as_ref() != Some(&error) {
                    tracing::error!(error, "cannot resume this node's swarm membership");
                }
                active.error = Some(error);
            }
        }
    }

    pub(super) async fn resume_member(
        self: &Arc<Self>,
        settings: MemberSettings,
    ) -> Result<Member> {
        if let Some(original) = self.dir.original() {
            anyhow::bail!(copies::rejection(&original));
        }
        self.rebuild_lost_identity(DamagedLog::Refuse).await?;
        // A locked manager can't check for its original, so it must not take a new address yet.
        let pki::NodeIdentity { role, cluster, .. } = self.dir.tls()?.identity();
        if let Some(original) = self.find_original(&settings).await {
            anyhow::bail!(self.record_rejection(&original));
        }

        self.snapshot_before_upgrade(types::ClusterId(cluster)).await;
        let started = self.start_member(self.follow_host(settings)?).await;
        if role == pki::CertificateRole::Worker || self.dir.has_log() {
            return started;
        }
        started.with_context(|| {
            format!(
                "{}. Put the files back, or let the other managers elect a leader. If no manager \
                 has its files, run `shoal swarm restore` on a new host. Fetching the state failed",
                self.dir.missing_log()
            )
        })
    }
}
