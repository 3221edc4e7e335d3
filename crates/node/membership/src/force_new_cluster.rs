//! `swarm init --force-new-cluster`: makes this manager the only one after the quorum is lost.
//!
//! Containers keep running. A cluster that still has a leader is never split in two, and a refusal
//! changes no Raft file.

use std::sync::Arc;
use std::time::Duration;

use agent::TaskDb;
use anyhow::Context as _;
use interfaces::Clock as _;
use interfaces::store::Store as _;
use pki::NodeTls;
use recovery::{Objection, StoreState, Survey, Usable};
use state::Snapshot;
use store::{Loss, Recovered};
use tokio::time::timeout;
use types::{ErrorCode, Fault, NodeId};
use wiring::RunningManager;

use super::{Active, FirstManager, InitOptions, Member, Membership, internal, stop_member, unlock};
use crate::kept_logs::mebibytes;
use crate::rebuilt_files::DamagedLog;
use crate::swarm_dir::MemberSettings;
use crate::{address, survey};

/// How long to wait for a leader to respond.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// The listen address that the CLI sends by default.
const LISTEN_DEFAULT: &str = "0.0.0.0:2377";

impl Membership {
    /// Makes this node the only manager of its cluster.
    pub(super) async fn force_new_cluster(
        self: &Arc<Self>,
        request: &InitOptions,
    ) -> Result<FirstManager, Fault> {
        let mut active = self.change().await;
        if active.locked {
            return Err(unlock::fault());
        }
        let is_member = !self.dir.has_garbled_settings() && !matches!(self.dir.load(), Ok(None));
        let known = match self.settings_to_force(&active, request, is_member).await {
            Ok(known) => known,
            Err(error) if unlock::is_locked(&error) => {
                active.set_lock(None);
                return Err(unlock::fault());
            }
            Err(error) => return Err(rejection(&format!("{error:#}"))),
        };
        let tls = self.dir.tls().map_err(|error| internal(&error))?;
        if tls.identity().role != pki::CertificateRole::Manager {
            return Err(rejection("this node is a worker").hint("run the command on a manager"));
        }
        let survey = self.ask_other_managers(active.member.as_ref(), &known, &tls).await?;
        let own = own_log(active.member.as_ref()).await;
        recovery::check_new_cluster(&own, &survey, request.accept_loss).map_err(refusal)?;
        let settings = addresses(request, &known).await?;
        if let Some(member) = &active.member
            && let Some(manager) = &member.manager
        {
            self.heal_manager_files(member);
            self.check_can_restart(manager).await?;
        }

        active.mark_starting();
        if let Some(member) = active.member.take() {
            stop_member(member).await;
        }
        let reformed = self.reform(&settings, &tls, &own, &survey, request.accept_loss).await;
        let reformed = match reformed {
            Err(refusal) if !is_member => return Err(refusal),
            other => other,
        };
        let settings = if reformed.is_ok() { settings } else { known };
        let started = async {
            if reformed.is_err() {
                return self.resume_member(settings.clone()).await;
            }
            self.dir.save(&settings)?;
            self.dir.set_original(None)?;
            self.start_member(settings.clone()).await
        };
        let started = started.await;
        active.error = started.as_ref().err().map(|error| format!("{error:#}"));
        active.member = started.ok();

        let warning = reformed?;
        if let Some(error) = active.error.clone().or_else(|| active.member.as_ref()?.store_error())
        {
            return Err(Fault::new(ErrorCode::Internal, error));
        }
        active.wait_until_ready().await?;
        tracing::info!("this node is now the cluster's only manager");
        let manager = active.member.as_ref().and_then(|member| member.manager.as_ref());
        let view = manager.map(|manager| manager.store().snapshot()).unwrap_or_default();
        Ok(FirstManager {
            node: NodeId(tls.identity().node),
            worker_token: view.cluster().map(|c| c.worker_token.clone()).unwrap_or_default(),
            address: settings.advertise.to_string(),
            warning,
        })
    }

    /// Also rebuilds a lost certificate. Without a usable `node.json`, the log has the settings.
    async fn settings_to_force(
        &self,
        active: &Active,
        request: &InitOptions,
        is_member: bool,
    ) -> anyhow::Result<MemberSettings> {
        let damaged =
            if request.accept_loss { DamagedLog::UseIntactPart } else { DamagedLog::Refuse };
        if active.member.is_none() {
            self.rebuild_lost_identity(damaged).await?;
        }
        if is_member {
            return self.dir.load()?.context("swarm/node.json is missing");
        }

        let settings = self.settings_from_log(named_addresses(request).await?, damaged).await;
        settings.context("swarm/node.json is missing or damaged")
    }

    /// This manager's own view isn't enough, because it may have failed to start, be cut off from
    /// the leader alone, or have been started from an old disk image.
    async fn ask_other_managers(
        &self,
        member: Option<&Member>,
        known: &MemberSettings,
        tls: &Arc<NodeTls>,
    ) -> Result<Survey, Fault> {
        if let Some(manager) = member.and_then(|member| member.manager.as_ref()) {
            let has_others = manager.store().members().len() != 1;
            let leader = manager.cluster.leader();
            if has_others && timeout(LEADER_TIMEOUT, leader.is_confirmed()).await == Ok(true) {
                let message = "the swarm has a leader, so there is no need to force a new cluster";
                return Err(rejection(message).hint("to remove managers, use `shoal node demote`"));
            }
            manager.store().raft().wait_for_strangers().await;
        }

        let others = match member {
            Some(member) => [member.managers_to_ask(), member.possible_managers()].concat(),
            None => known.other_managers(self.stored_managers().map_err(|it| internal(&it))?),
        };
        Ok(survey::ask_managers(tls, &known.advertise.to_string(), others).await)
    }

    /// A running manager's memory may be the last good copy, so it isn't stopped for a command that
    /// would fail.
    async fn check_can_restart(&self, manager: &RunningManager) -> Result<(), Fault> {
        let store = manager.store().raft();
        let metrics = store.metrics();
        let needed = 2 * store::limits::SEGMENT_BYTES + metrics.snapshot_bytes + metrics.log_bytes;
        let dir = self.dir.raft();
        if runtime::DiskUsage::of(&dir).is_ok_and(|disk| disk.free_bytes < needed) {
            let message = format!("{} needs {} of free space", dir.display(), mebibytes(needed));
            return Err(rejection(&message).hint("free some space, and try again"));
        }

        let has_halted = store.halted().borrow().is_some();
        match store.verify().await.err().and_then(|error| error.damage()) {
            Some(damage) if !has_halted => Err(rejection(&damage.reason).hint(
                "this manager is writing it again from memory, so try again in a few seconds",
            )),
            _ => Ok(()),
        }
    }

    /// Replaces the Raft files. Returns a warning if that has lost something.
    async fn reform(
        self: &Arc<Self>,
        settings: &MemberSettings,
        tls: &Arc<NodeTls>,
        before: &Usable,
        survey: &Survey,
        accepts_loss: bool,
    ) -> Result<Option<String>, Fault> {
        // This only reads, so a refusal can say what the flag would keep.
        let recovered = self.dir.raft_files().recover().await;
        let recovered = recovered.map_err(|error| {
            rejection(&format!("{error:#}"))
                .hint("run the command on another manager, or restore a backup on a new host")
        })?;

        // Only the files show how much a damaged manager can keep.
        let own =
            if *before == Usable::Distrusted { Usable::Distrusted } else { recovered.usable() };
        let overridden =
            recovery::check_new_cluster(&own, survey, accepts_loss).map_err(refusal)?;
        let mut warnings = Vec::from_iter(overridden.map(|it| format!("WARNING: {it}.")));

        let Recovered { view, index, last, loss } = recovered;
        if let Some(loss) = loss {
            let effect = describe_loss(&loss, last.end.index, &view);
            if !accepts_loss {
                return Err(rejection(&loss.reason).hint(format!(
                    "if you have a copy of the file, put it back. Otherwise, add --accept-loss, \
                     which keeps {effect}"
                )));
            }

            let kept = self.dir.keep_copy_of_log(self.clock.now()).map_err(|it| internal(&it))?;
            let text = format!("kept {effect}. The damaged files are in {}.", kept.display());
            tracing::warn!(loss.reason, "the new cluster has {text}");
            warnings.push(format!("WARNING: The new cluster has {text}"));
        }

        self.snapshot_before(crate::snapshots::Reason::ForcedCluster, view.clone()).await;
        let followed = TaskDb::open(&self.dir.tasks()).and_then(|db| db.epoch());
        let view = view.skipping_to_epoch(followed.map_err(|error| internal(&error.into()))?);
        let view = view.forced(NodeId(tls.identity().node), index, self.clock.now());
        let index = view.index();
        let raft_id = store::new_raft_id(self.parts.ids.generate().as_u128() as u64);
        let parts = self.manager_parts(settings, tls, raft_id);
        wiring::reform(parts, view, index).await.map_err(|error| internal(&error))?;
        Ok((!warnings.is_empty()).then(|| warnings.join("\n")))
    }
}

/// What is known about this manager's log before it is stopped.
async fn own_log(member: Option<&Member>) -> Usable {
    let Some(member) = member else { return Usable::Unread };
    if member.damage().is_some_and(|damage| damage.kind.is_history_wrong()) {
        return Usable::Distrusted;
    }

    let Some(manager) = &member.manager else { return Usable::Unread };
    match manager.store().raft().observe().await {
        StoreState::Running { log, .. } => log.place().map_or(Usable::Nothing, Usable::All),
        _ => Usable::Unread,
    }
}

fn describe_loss(loss: &Loss, last: u64, kept: &Snapshot) -> String {
    let lost = match loss.had - last {
        0 => "any later entries are lost".to_owned(),
        count => format!("at least {count} later entries are lost"),
    };
    format!("the changes up to {} (log entry {last}); {lost}", kept.time())
}

fn refusal(objection: Objection) -> Fault {
    rejection(&objection.to_string()).hint(objection.hint())
}

/// Returns the previous addresses, unless the request specifies new ones.
async fn addresses(request: &InitOptions, known: &MemberSettings) -> Result<MemberSettings, Fault> {
    let mut settings = match named_addresses(request).await? {
        Some(addresses) => MemberSettings::new(addresses, Vec::new()),
        None => known.clone(),
    };
    settings.remotes = vec![settings.advertise.to_string()];
    Ok(settings)
}

async fn named_addresses(request: &InitOptions) -> Result<Option<address::Addresses>, Fault> {
    let listen = &request.listen_addr;
    let advertise = &request.advertise_addr;
    let path = &request.data_path_addr;
    if advertise.is_empty() && path.is_empty() && listen == LISTEN_DEFAULT {
        return Ok(None);
    }
    address::read(listen, advertise, path).await.map(Some)
}

fn rejection(message: &str) -> Fault {
    let message = format!("--force-new-cluster: {message}");
    Fault::new(ErrorCode::FailedPrecondition, message)
}
