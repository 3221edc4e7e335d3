//! Lists cluster volumes, and runs the move, start, backup and restore commands.
//!
//! A command writes its request into the volume's record and waits for the result, so it continues
//! even if the caller disconnects or the leader changes.

mod any_node;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use base::Timestamp;
use docker_api::object::ClusterVolume;
use interfaces::Store;
use interfaces::volumes::BackupKeys;
use state::{Change, SetAsideReasons, Snapshot};
use tokio::time::{Instant, timeout};
use types::{
    ErrorCode, Fault, Node, NodeId, ReplicaReport, TaskState, Volume, VolumeAction, VolumePhase,
};
use volumes::{JobRefusal, JobRequest, VolumeInput};

use super::find_volume::{NODE_SEPARATOR, Selector};
use super::{ClusterApi, ClusterRequest};

/// Long enough for terabytes over a slow link.
const WORK_MAX: Duration = Duration::from_secs(24 * 3_600);
/// For a lease to run out, or a task to start.
const START_MAX: Duration = Duration::from_secs(90);
/// The decider writes the same record, a few times a second at most.
const TRIES_MAX: usize = 10;
/// Polling is needed because losing leadership emits no store event.
const POLL_PERIOD: Duration = Duration::from_secs(1);
/// Gives the leader time to retry a failed step after the command's own change.
const SET_ASIDE_MAX: Duration = Duration::from_secs(3);

fn refusal(message: String) -> Fault {
    Fault::new(ErrorCode::FailedPrecondition, message)
}

/// Reads a record again while a command is under way.
fn current(view: &Snapshot, key: &str) -> Result<Arc<Volume>, Fault> {
    let gone = || Fault::new(ErrorCode::NotFound, format!("volume {key} has been removed"));
    view.volume(key).cloned().ok_or_else(gone)
}

/// `true` if the volume's node is down or its data is missing.
fn is_lost(view: &Snapshot, volume: &Volume) -> bool {
    let is_down = |node: NodeId| view.node(node).is_none_or(|node| node.is_lost());
    volume.phase == VolumePhase::Missing || volume.primary.is_some_and(is_down)
}

fn is_backed_up(volume: &Volume) -> bool {
    volume.policy().backup.is_some()
}

fn cannot_move(volume: &Volume, node: &Node, reason: &str) -> Fault {
    refusal(format!("{} cannot move to {}: {reason}", volume.name, node.hostname()))
}

/// The internal error that holds up the work on a volume.
fn set_aside_reason(view: &Snapshot, volume: &Volume) -> Option<String> {
    let reasons = SetAsideReasons::blocking_moves(view);
    // A job such as a backup leaves the tasks alone.
    match volume.job.is_some() && volume.phase.admits_tasks() {
        true => reasons.of_volume(volume),
        false => reasons.of_volume_or_services(volume),
    }
}

/// The volume's task couldn't start elsewhere, if it needs other data on a node that is lost.
fn check_not_anchored(view: &Snapshot, volume: &Volume) -> Result<(), Fault> {
    for service in view.placing_services(volume) {
        if let Some(anchor) = view.first_anchor(service)
            && view.node(anchor.node).is_none_or(|node| node.is_lost())
        {
            let node = view.node_name(anchor.node);
            let message =
                format!("service {} also needs {} on {node}", service.spec.name, anchor.data);
            let way = anchor.way_to_give_up(&service.spec);
            return Err(refusal(message).hint(format!("first {way}, with --detach")));
        }
    }
    Ok(())
}

/// After a cluster restore, a volume is left alone while a worker that hasn't reconnected may have
/// its newest data.
fn check_not_awaited(view: &Snapshot, volume: &Volume) -> Result<(), Fault> {
    let is_up =
        |node: Option<NodeId>| node.and_then(|id| view.node(id)).is_some_and(|it| it.is_peer());
    let awaited: Vec<NodeId> =
        view.awaited_workers().iter().copied().filter(|id| view.is_unheard(*id)).collect();
    let is_blocked = volume.primary.is_some_and(|primary| {
        awaited.contains(&primary) || !is_up(volume.primary) && !is_up(volume.standby)
    });
    if awaited.is_empty() || !is_blocked {
        return Ok(());
    }

    let names: Vec<String> = awaited.iter().map(|id| view.unambiguous_node_name(*id)).collect();
    let message = format!(
        "{} is waiting for nodes that have not reconnected since the restore: {}",
        volume.name,
        names.join(", ")
    );
    Err(refusal(message).hint(format!(
        "if the hosts are lost, run `shoal node rm --force {}`; otherwise run `shoal swarm rejoin \
         ADDRESS` on each",
        names.join(" ")
    )))
}

impl ClusterApi {
    /// Checks that backups can be set up for a volume that this node creates itself.
    ///
    /// # Errors
    /// Nobody has fetched their password yet.
    pub fn check_new_backup(&self, volume: &str) -> Result<(), Fault> {
        volumes::check_new_backup(&self.snapshot(), volume)
    }

    pub(super) fn with_volumes<T>(&self, read: impl FnOnce(VolumeInput<'_>) -> T) -> T {
        self.dispatcher.with_volumes(&self.snapshot(), &self.clock, read)
    }

    /// All named volumes of all nodes. Those with a record include the primary's report.
    #[must_use]
    pub fn volumes(&self) -> Vec<(ClusterVolume, Option<ReplicaReport>)> {
        self.with_volumes(|input| {
            let view = input.view;
            let mut all: Vec<_> = view
                .volumes()
                .map(|volume| {
                    (shown(input, volume), input.replica(volume, volume.primary).cloned())
                })
                .collect();
            for (node, report) in &input.facts.reports {
                let others = report.volumes.local.iter().filter(|local| {
                    view.volumes_named(&local.name).all(|item| item.primary != Some(*node))
                });
                all.extend(others.map(|local| {
                    (
                        ClusterVolume {
                            name: local.name.clone(),
                            node: view.node_name(*node),
                            size_bytes: local.size_bytes,
                            kept: local.retained_reason.clone().map(|reason| reason.text),
                            ..ClusterVolume::default()
                        },
                        None,
                    )
                }));
            }
            all.sort_by(|(a, _), (b, _)| (&a.name, &a.node).cmp(&(&b.name, &b.node)));
            all
        })
    }
}

fn shown(input: VolumeInput<'_>, volume: &Volume) -> ClusterVolume {
    let policy = volume.policy();
    // Backups in a previous target cannot be restored.
    let has_new_target = volume.backups.repository.is_some()
        && policy
            .backup
            .as_ref()
            .is_some_and(|item| volume.backups.repository_at(&item.target).is_none());
    let age =
        |at: Option<Timestamp>| at.filter(|_| !has_new_target).map(|at| input.now.since(at).0);
    let local = input.local(&volume.name, volume.primary);
    let retained = volume
        .retained
        .as_ref()
        .map(|stored| local.and_then(|local| local.retained_reason.as_ref()).unwrap_or(stored));
    ClusterVolume {
        name: volume.name.clone(),
        node: volume.primary.map(|node| input.view.node_name(node)).unwrap_or_default(),
        followed: !volume.services.is_empty(),
        holder: volume.standby.map(|node| input.view.node_name(node)),
        copy_age_ms: input.copy_age(volume).map(|age| age.0),
        copied: policy.is_replicated,
        backup_target: policy.backup.map(|backup| backup.target),
        backup_age_ms: age(volume.backup_done),
        verify_age_ms: age(volume.backups.verified),
        size_bytes: local.and_then(|local| local.size_bytes),
        csi_driver: None,
        kept: retained.map(|reason| reason.text.clone()),
        status: volumes::status(input, volume).join("; "),
    }
}

impl ClusterRequest {
    /// See [`volumes::unclaimed_directories`].
    #[must_use]
    pub fn unclaimed_directories(
        &self,
        spec: &types::ServiceSpec,
    ) -> std::collections::BTreeMap<String, Vec<types::NodeId>> {
        self.api.with_volumes(|input| {
            volumes::unclaimed_directories(VolumeInput { view: &self.view, ..input }, spec)
        })
    }

    /// See [`volumes::check_prepared_volumes`].
    pub fn check_prepared_volumes(
        &self,
        service: &str,
        found: &volumes::FoundDirectories,
    ) -> Result<(), Fault> {
        self.api.with_volumes(|input| volumes::check_prepared_volumes(input, service, found))
    }

    /// See [`volumes::unowned_empty_volumes`]. Each call reads the latest reports.
    #[must_use]
    pub fn unowned_empty_volumes(
        &self,
        spec: &types::ServiceSpec,
    ) -> std::collections::BTreeMap<types::NodeId, Vec<String>> {
        self.api.with_volumes(|input| volumes::unowned_empty_volumes(input, spec))
    }

    /// The volumes of the stacks that the caller may view.
    #[must_use]
    pub fn volumes_of_own_stacks(&self) -> Vec<ClusterVolume> {
        self.api.with_volumes(|input| {
            let all = input.view.volumes();
            let own = all.filter(|volume| access::sees_volume(input.view, &self.caller, volume));
            own.map(|volume| shown(input, volume)).collect()
        })
    }

    /// Finds the volume that `NAME` or `NAME@NODE` selects.
    pub fn volume(&self, text: &str) -> Result<Arc<Volume>, Fault> {
        self.api.with_volumes(|input| Selector::new(text).find_record(input, |_| true))
    }

    /// Like [`Self::volume`], for a command that only adds or reads backups. Volumes without any
    /// don't make the name ambiguous.
    pub fn backed_up_volume(&self, text: &str) -> Result<Arc<Volume>, Fault> {
        self.api.with_volumes(|input| Selector::new(text).find_record(input, is_backed_up))
    }

    pub(super) fn explain_volumes(&self, is_meant: impl Fn(&Volume) -> bool) -> Vec<String> {
        self.api.with_volumes(|input| {
            let set_aside = SetAsideReasons::all(input.view);
            input
                .view
                .volumes()
                .filter(|volume| is_meant(volume))
                .flat_map(|volume| {
                    volumes::explain(input, volume).into_iter().chain(set_aside.of_volume(volume))
                })
                .collect()
        })
    }

    /// Moves a volume, with all volumes that share a task with it. Naming its current node cancels
    /// a move.
    async fn move_record(&self, volume: &Volume, node: &Node) -> Result<String, Fault> {
        check_not_awaited(&self.view, volume)?;
        let name = &volume.name;
        let key = &volume.key();
        let host = node.hostname();
        self.edit(key, |input, volume| {
            if volume.primary != Some(node.id) {
                if let Some(service) = input.view.service_tied_to(volume) {
                    let reason = format!("service {service} only finds it on its present node");
                    let hint = "first mount it under a name without placeholders";
                    return Err(cannot_move(volume, node, &reason).hint(hint));
                }
                let busy = volume
                    .target
                    .filter(|target| *target != node.id)
                    .map(|_| "it is already moving to another node");
                let checked = busy.map_or_else(|| volumes::check_target(input, volume, node), Err);
                checked.map_err(|reason| cannot_move(volume, node, reason))?;
            }
            volume.target = Some(node.id);
            Ok(())
        })
        .await?;
        let volume =
            self.wait_for_volume(key, WORK_MAX, |_, volume| volume.target.is_none()).await?;
        let check_arrived = |volume: &Volume| {
            let reason = volume.outcome.clone().and_then(|outcome| outcome.result.err());
            let failure =
                || refusal(format!("{name}: {}", reason.as_deref().unwrap_or("not moved")));
            (volume.primary == Some(node.id)).then_some(()).ok_or_else(failure)
        };
        check_arrived(&volume)?;
        let used = self.wait_until_in_use(key).await;
        // The move goes back if the volume cannot be opened on the new node.
        check_arrived(&*current(&self.api.snapshot(), key)?).and(used)?;
        Ok(format!("{name} is on {host}"))
    }

    /// Opens a volume whose node or disk is lost: from its newest copy, or empty if it has none.
    pub async fn start_volume(&self, volume: &Volume, accepts_loss: bool) -> Result<String, Fault> {
        check_not_awaited(&self.view, volume)?;
        let name = &volume.name;
        let key = &volume.key();
        check_not_anchored(&self.view, volume)?;
        let warnings = self.api.with_volumes(|input| volumes::start_warnings(input, volume));
        let before = self
            .edit(key, |input, volume| {
                let obstacle = volumes::check_start(input, volume)
                    .map_err(|reason| refusal(format!("{name}: {reason}")))?;
                if let Some(reason) = obstacle.filter(|_| !accepts_loss) {
                    return Err(refusal(reason).hint(
                        "use --accept-loss to start it from its standby copy, or empty if it has \
                         none",
                    ));
                }
                volume.accepts_loss = true;
                Ok(())
            })
            .await?;
        let volume = self.wait_for_volume(key, START_MAX, |_, volume| !volume.accepts_loss).await?;
        if volume.generation == before.generation && is_lost(&self.api.snapshot(), &volume) {
            let hint = self.explain_volumes(|volume| volume.id == before.id).join("\n");
            return Err(refusal(format!("{name} could not be started")).hint(hint));
        }
        self.wait_until_in_use(key).await?;
        let lines = self.explain_volumes(|volume| volume.id == before.id);
        Ok([lines, warnings].concat().join("\n"))
    }

    /// Stops reporting the writes that a volume has lost so far.
    pub async fn dismiss_volume_loss(&self, volume: &Volume) -> Result<String, Fault> {
        let name = &volume.name;
        let key = &volume.key();
        let has_losses = volume.losses.iter().any(|loss| !loss.is_dismissed);
        if !has_losses && volume.unprotected_until.is_none() {
            return Ok(format!("{name} has no lost writes to dismiss"));
        }

        self.edit(key, |_, volume| {
            volume.losses.iter_mut().for_each(|loss| loss.is_dismissed = true);
            volume.unprotected_until = None;
            Ok(())
        })
        .await?;
        Ok(match has_losses {
            true => format!("the lost writes of {name} are no longer reported"),
            false => format!("the time that {name} was unprotected is no longer reported"),
        })
    }

    /// Swaps a volume's data with a retained volume, on the node that has it.
    pub async fn use_volume(&self, text: &str, is_alone: bool) -> Result<String, Fault> {
        let (kept, selector) = text.split_at(text.find(NODE_SEPARATOR).unwrap_or(text.len()));
        let nodes: Vec<Arc<Node>> = self.api.with_volumes(|input| {
            let has_it = |node: &&Arc<Node>| {
                input.local(kept, Some(node.id)).is_some_and(|it| it.retained_reason.is_some())
            };
            input.view.nodes().filter(has_it).cloned().collect()
        });
        let missing = || {
            Fault::new(ErrorCode::NotFound, format!("no node has a retained volume named {kept}"))
                .hint("`shoal volume ls --cluster` lists retained volumes as NAME.kept-TIME")
        };
        let (name, first) = types::retained::origin(kept).zip(nodes.first()).ok_or_else(missing)?;

        let has_lost_it =
            |volume: &Volume| volume.losses.iter().any(|it| it.retained.as_deref() == Some(kept));
        let text = format!("{name}{selector}");
        let found = self.api.with_volumes(|input| Selector::new(&text).find(input, has_lost_it))?;
        let volume = self.recorded(&found, |_, _| Ok(())).await?;
        if nodes.iter().all(|node| volume.primary != Some(node.id)) {
            self.move_record(&volume, first).await?;
        }
        let action = VolumeAction::Use { kept: kept.to_owned() };
        self.run_volume_job(&volume, &JobRequest { is_alone, ..JobRequest::new(action) }).await
    }

    /// The warnings from the last backup of the volume and of the others in its group.
    #[must_use]
    pub fn backup_warnings(&self, volume: &Volume) -> Vec<String> {
        let view = self.api.snapshot();
        let group = volumes::group_of(&view, volume);
        let members = view.volumes().filter(|it| it.id == volume.id || group.contains(&it.id));
        let distinct: BTreeSet<&String> = members.flat_map(|it| &it.backups.warning).collect();
        distinct.into_iter().cloned().collect()
    }

    /// The keys with which this manager can read a volume's backups while its node is down.
    #[must_use]
    pub fn backup_keys(&self, volume: &Volume) -> Option<BackupKeys> {
        crate::dispatcher::volume_orders::backup_keys(&self.view, volume, None)
    }

    /// Runs a job once the present one has ended, and returns a line for each volume in it.
    pub async fn run_volume_job(
        &self,
        volume: &Volume,
        request: &JobRequest,
    ) -> Result<String, Fault> {
        check_not_awaited(&self.view, volume)?;
        let key = &volume.key();
        let members = self.begin_job(key, request).await?;
        let mut lines = Vec::new();
        let mut has_failed = false;
        for (member, result) in members.iter().zip(self.await_job(&members).await?) {
            has_failed |= result.is_err();
            // A restore runs on another node if the volume's own is down.
            let node = member
                .job
                .as_ref()
                .map(|job| job.node)
                .filter(|node| member.primary != Some(*node));
            let node = node.filter(|_| request.action != VolumeAction::Verify);
            let place = node.map(|node| format!("; it is on {}", self.view.node_name(node)));
            lines.push(match result {
                Ok(message) => message + &place.unwrap_or_default(),
                Err(reason) => format!("{}: {reason}", member.name),
            });
        }
        if has_failed {
            return Err(refusal(lines.join("\n")));
        }
        if request.action.replaces_data() {
            match self.lost_companion(key) {
                Some(other) => lines.push(format!(
                    "its task also needs {other}, which is not available: see `shoal volume ls \
                     --cluster`"
                )),
                None => self.wait_until_in_use(key).await.map_err(|fault| Fault {
                    message: format!("{}\n{}", lines.join("\n"), fault.message),
                    ..fault
                })?,
            }
        }
        Ok(lines.join("\n"))
    }

    /// Cancels the backup, verification or prune that is under way for a volume and its group.
    pub async fn cancel_volume_job(&self, volume: &Volume) -> Result<String, Fault> {
        let name = &volume.name;
        let key = &volume.key();
        let mut tries = 0;
        loop {
            let members = self.api.with_volumes(|input| {
                current(input.view, key).map(|volume| volumes::cancel_job(input, &volume))
            })?;
            if members.is_empty() {
                return Err(refusal(format!("{name} is not being backed up, verified or pruned")));
            }
            let lines: Vec<_> =
                members.iter().map(|item| format!("{}: cancelled", item.name)).collect();
            let changes = members.into_iter().map(|item| Change::SetVolume(Box::new(item)));
            match self.write(changes.collect()).await {
                Err(fault) if fault.code == ErrorCode::OutOfDate && tries < TRIES_MAX => tries += 1,
                written => return written.map(|_| lines.join("\n")),
            }
        }
    }

    async fn begin_job(&self, key: &str, request: &JobRequest) -> Result<Vec<Volume>, Fault> {
        let ask =
            |input: VolumeInput<'_>, volume: &Volume| volumes::request_job(input, volume, request);
        let mut tries = 0;
        loop {
            let is_free = |_: &Snapshot, volume: &Volume| {
                self.api.with_volumes(|input| ask(input, volume)).err() != Some(JobRefusal::Busy)
            };
            let volume = self.wait_for_volume(key, WORK_MAX, is_free).await?;
            let name = &volume.name;
            tries += 1;
            let members = match self.api.with_volumes(|input| ask(input, &volume)) {
                Ok(members) => members,
                Err(JobRefusal::Busy) if tries < TRIES_MAX => continue,
                Err(JobRefusal::Impossible(reason)) => {
                    return Err(refusal(format!("{name}: {reason}")));
                }
                Err(JobRefusal::NotReady) if volume.primary.is_none() => {
                    let hint = "start its service, which creates it on a node, and try again";
                    return Err(
                        refusal(format!("{name} is not ready for this operation")).hint(hint)
                    );
                }
                Err(JobRefusal::Busy | JobRefusal::NotReady) => {
                    let hint = self.explain_volumes(|item| item.id == volume.id).join("\n");
                    return Err(
                        refusal(format!("{name} is not ready for this operation")).hint(hint)
                    );
                }
            };
            let changes = members.iter().map(|item| Change::SetVolume(Box::new(item.clone())));
            match self.write(changes.collect()).await {
                Err(fault) if fault.code == ErrorCode::OutOfDate && tries < TRIES_MAX => {}
                written => return written.map(|_| members),
            }
        }
    }

    /// The result of the job for each of its volumes.
    async fn await_job(&self, members: &[Volume]) -> Result<Vec<Result<String, String>>, Fault> {
        let mut results = Vec::new();
        for member in members {
            let number = member.job.as_ref().map(|job| job.number);
            let has_ended =
                |_: &Snapshot, volume: &Volume| volume.job.as_ref().map(|job| job.number) != number;
            let volume = self.wait_for_volume(&member.key(), WORK_MAX, has_ended).await?;
            let outcome = volume.outcome.clone().filter(|outcome| Some(outcome.number) == number);
            let unknown = || Err("the result is unknown".to_owned());
            results.push(outcome.map_or_else(unknown, |outcome| outcome.result));
        }
        Ok(results)
    }

    /// Another volume of the same task whose node is down or whose data is missing.
    fn lost_companion(&self, key: &str) -> Option<String> {
        let view = self.api.snapshot();
        let group = volumes::group_of(&view, view.volume(key)?);
        let mut others =
            view.volumes().filter(|item| item.key() != key && group.contains(&item.id));
        others.find(|item| is_lost(&view, item)).map(|item| item.name.clone())
    }

    async fn edit(
        &self,
        key: &str,
        change: impl Fn(VolumeInput<'_>, &mut Volume) -> Result<(), Fault>,
    ) -> Result<Volume, Fault> {
        let mut tries = 0;
        loop {
            let mut volume = Volume::clone(&*current(&self.api.snapshot(), key)?);
            self.api.with_volumes(|input| change(input, &mut volume))?;
            match self.write(vec![Change::SetVolume(Box::new(volume.clone()))]).await {
                Err(fault) if fault.code == ErrorCode::OutOfDate && tries < TRIES_MAX => tries += 1,
                written => return written.map(|_| volume),
            }
        }
    }

    /// Waits until the volume is open, and its tasks run.
    async fn wait_until_in_use(&self, key: &str) -> Result<(), Fault> {
        let is_used = |view: &Snapshot, volume: &Volume| {
            let services = view.placing_services(volume).filter(|it| !it.spec.mode.is_job());
            let tasks = services.flat_map(|service| view.tasks_of_service(service.id));
            let mut tasks =
                tasks.filter(|task| task.is_active() && view.mounts_volume(task, &volume.name));
            volume.phase.admits_tasks()
                && tasks.all(|task| {
                    task.status.state == TaskState::Running && task.node == volume.primary
                })
        };
        self.wait_for_volume(key, START_MAX, is_used).await.map(drop)
    }

    async fn wait_for_volume(
        &self,
        key: &str,
        limit: Duration,
        is_met: impl Fn(&Snapshot, &Volume) -> bool,
    ) -> Result<Arc<Volume>, Fault> {
        let started = Instant::now();
        let mut last_unblocked = started;
        let mut changes = self.api.store.watch();
        loop {
            let view = self.api.snapshot();
            let volume = current(&view, key)?;
            if is_met(&view, &volume) {
                return Ok(volume);
            }

            match set_aside_reason(&view, &volume) {
                None => last_unblocked = Instant::now(),
                Some(reason) if last_unblocked.elapsed() >= SET_ASIDE_MAX => {
                    let hint = "see `shoal status`; work that has begun resumes once that is fixed";
                    return Err(refusal(reason).hint(hint));
                }
                Some(_) => {}
            }

            let is_closed = matches!(
                timeout(POLL_PERIOD, changes.next()).await,
                Ok(interfaces::ChangeBatch::Closed)
            );
            if is_closed || started.elapsed() > limit || !self.api.is_leader() {
                let name = &volume.name;
                let fault = Fault::new(
                    ErrorCode::TimedOut,
                    format!(
                        "{name} or its task is not ready yet; the operation continues in the \
                         background"
                    ),
                );
                return Err(
                    fault.hint("see `shoal volume ls --cluster` and `shoal explain service`")
                );
            }
        }
    }
}
