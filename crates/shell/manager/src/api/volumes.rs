//! Volumes of the cluster, as users see and change them.
//!
//! Owns: the list, and commands: each writes a wish into the record and waits for its end.
//! Does not know: the steps in between. Invariant: a wish outlives its caller and this leader.

use std::sync::Arc;
use std::time::Duration;

use engine::object::ClusterVolume;
use ports::{Clock, Store};
use state::{Change, Snapshot};
use tokio::time::{Instant, timeout};
use types::{
    ErrorCode, Fault, Node, ReplicaReport, TaskState, Volume, VolumeAction, VolumeJob, VolumePhase,
};
use volumes::Input;

use super::{ClusterApi, Turn};

/// Terabytes over a slow line.
const WORK_MAX: Duration = Duration::from_secs(24 * 3_600);
/// For a lease to run out, or a task to start.
const START_MAX: Duration = Duration::from_secs(90);
/// The decider writes the same record, a few times a second at most.
const TRIES_MAX: usize = 10;
/// A lost leadership is no event of the store.
const LOOK_PERIOD: Duration = Duration::from_secs(1);

fn refusal(message: String) -> Fault {
    Fault::new(ErrorCode::FailedPrecondition, message)
}

fn find(view: &Snapshot, name: &str) -> Result<Arc<Volume>, Fault> {
    view.volume(name).cloned().ok_or_else(|| {
        Fault::new(ErrorCode::NotFound, format!("the swarm has no volume {name}"))
            .hint("it knows the volumes of services with one replica, and those with its labels")
    })
}

impl ClusterApi {
    fn with_volumes<T>(&self, read: impl FnOnce(Input<'_>) -> T) -> T {
        let (view, facts) = (self.snapshot(), self.dispatcher.volumes.borrow());
        read(Input {
            view: &view,
            facts: &facts,
            now: self.now(),
            monotonic: self.clock.monotonic(),
        })
    }

    /// All named volumes of all nodes, with the home's report of those that have a record.
    #[must_use]
    pub fn volumes(&self) -> Vec<(ClusterVolume, Option<ReplicaReport>)> {
        self.with_volumes(|input| {
            let view = input.view;
            let mut all: Vec<_> = view
                .volumes()
                .map(|volume| (shown(input, volume), input.replica(volume, volume.home).cloned()))
                .collect();
            for (node, report) in &input.facts.reports {
                let others = report.volumes.local.iter().filter(|local| {
                    view.volume(&local.name).is_none_or(|one| one.home != Some(*node))
                });
                all.extend(others.map(|local| {
                    (
                        ClusterVolume {
                            name: local.name.clone(),
                            node: view.node_name(*node),
                            size_bytes: local.size_bytes,
                            kept: local.kept.clone(),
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

fn shown(input: Input<'_>, volume: &Volume) -> ClusterVolume {
    let policy = volume.policy();
    ClusterVolume {
        name: volume.name.clone(),
        node: volume.home.map(|node| input.view.node_name(node)).unwrap_or_default(),
        followed: !volume.services.is_empty(),
        holder: volume.holder.map(|node| input.view.node_name(node)),
        copy_age_ms: input.copy_age(volume).map(|age| age.0),
        copied: policy.is_copied,
        backup_target: policy.backup.map(|backup| backup.target),
        backup_age_ms: volume.backup_done.map(|at| input.now.since(at).0),
        size_bytes: input.local(&volume.name, volume.home).and_then(|local| local.size_bytes),
        kept: None,
        status: volumes::status(input, volume).join("; "),
    }
}

impl Turn {
    pub fn volume(&self, name: &str) -> Result<Arc<Volume>, Fault> {
        find(&self.view, name)
    }

    pub(super) fn explain_volumes(&self, is_meant: impl Fn(&Volume) -> bool) -> Vec<String> {
        self.api.with_volumes(|input| {
            input
                .view
                .volumes()
                .filter(|volume| is_meant(volume))
                .flat_map(|volume| volumes::explain(input, volume))
                .collect()
        })
    }

    /// Moves a volume with all that share a task with it. Its present node calls a move off.
    pub async fn move_volume(&self, name: &str, node: &Node) -> Result<String, Fault> {
        let host = node.hostname();
        self.edit(name, |input, volume| {
            if volume.home != Some(node.id) {
                let busy = volume
                    .target
                    .filter(|target| *target != node.id)
                    .map(|_| "it is moving elsewhere");
                let checked = busy.map_or_else(|| volumes::check_target(input, volume, node), Err);
                checked.map_err(|why| refusal(format!("{name} cannot move to {host}: {why}")))?;
            }
            volume.target = Some(node.id);
            Ok(())
        })
        .await?;
        let volume = self.until(name, WORK_MAX, |_, volume| volume.target.is_none()).await?;
        if volume.home != Some(node.id) {
            let why = volume.outcome.clone().and_then(|outcome| outcome.result.err());
            return Err(refusal(format!("{name}: {}", why.as_deref().unwrap_or("not moved"))));
        }
        self.until_used(name).await?;
        Ok(format!("{name} is on {host}"))
    }

    /// Opens a volume whose node or disk is lost: from its newest copy, or empty if it has none.
    pub async fn start_volume(&self, name: &str, accepts_loss: bool) -> Result<String, Fault> {
        let before = self
            .edit(name, |input, volume| {
                let obstacle = volumes::check_start(input, volume)
                    .map_err(|why| refusal(format!("{name}: {why}")))?;
                if let Some(why) = obstacle.filter(|_| !accepts_loss) {
                    return Err(refusal(why)
                        .hint("--accept-loss starts it from its copy, or empty without one"));
                }
                volume.accepts_loss = true;
                Ok(())
            })
            .await?;
        self.until(name, START_MAX, |_, volume| !volume.accepts_loss).await?;
        self.until_used(name).await?;
        Ok(self.explain_volumes(|volume| volume.id == before.id).join("\n"))
    }

    /// Exchanges a volume's data with kept data, on the node that has that.
    pub async fn use_volume(&self, kept: &str) -> Result<String, Fault> {
        let node = self.api.with_volumes(|input| {
            input
                .view
                .nodes()
                .find(|node| {
                    input.local(kept, Some(node.id)).is_some_and(|local| local.kept.is_some())
                })
                .cloned()
        });
        let missing = || {
            Fault::new(ErrorCode::NotFound, format!("no node has kept data of the name {kept}"))
                .hint("`shoal volume ls --cluster` lists it as NAME.kept-TIME")
        };
        let ((name, _), node) = kept.rsplit_once(".kept-").zip(node).ok_or_else(missing)?;
        if self.volume(name)?.home != Some(node.id) {
            self.move_volume(name, &node).await?;
        }
        self.run_volume_job(name, VolumeAction::Use { kept: kept.to_owned() }).await
    }

    /// Has the home do a job, after the one that it is at.
    pub async fn run_volume_job(&self, name: &str, action: VolumeAction) -> Result<String, Fault> {
        if self.volume(name)?.policy().backup.is_none()
            && !matches!(action, VolumeAction::Use { .. })
        {
            return Err(refusal(format!("{name} has no backups: give it the label shoal.backup")));
        }
        self.until(name, WORK_MAX, |_, volume| volume.job.is_none()).await?;
        let asked = self
            .edit(name, |input, volume| {
                let is_idle = volume.job.is_none()
                    && volume.target.is_none()
                    && volume.phase == VolumePhase::Open;
                let node =
                    volume.home.filter(|_| is_idle && input.replica(volume, volume.home).is_some());
                let node = node.ok_or_else(|| {
                    refusal(format!("{name} is not ready for that"))
                        .hint(volumes::explain(input, volume).join("\n"))
                })?;
                volume.job = Some(VolumeJob {
                    number: input.view.index() + 1,
                    node,
                    action: action.clone(),
                });
                Ok(())
            })
            .await?;
        let volume = self.until(name, WORK_MAX, |_, volume| volume.job != asked.job).await?;
        let outcome = volume
            .outcome
            .clone()
            .filter(|one| asked.job.is_some_and(|job| job.number == one.number));
        let result = outcome
            .map_or_else(|| Err("the result is not known".to_owned()), |outcome| outcome.result);
        let said = result.map_err(|why| refusal(format!("{name}: {why}")))?;
        if action.replaces_data() {
            self.until_used(name).await?;
        }
        Ok(said)
    }

    async fn edit(
        &self,
        name: &str,
        change: impl Fn(Input<'_>, &mut Volume) -> Result<(), Fault>,
    ) -> Result<Volume, Fault> {
        let mut tries = 0;
        loop {
            let mut volume = Volume::clone(&*find(&self.api.snapshot(), name)?);
            self.api.with_volumes(|input| change(input, &mut volume))?;
            match self.write(vec![Change::SetVolume(Box::new(volume.clone()))]).await {
                Err(fault) if fault.code == ErrorCode::OutOfDate && tries < TRIES_MAX => tries += 1,
                written => return written.map(|_| volume),
            }
        }
    }

    /// Waits until the volume is open, and its tasks run.
    async fn until_used(&self, name: &str) -> Result<(), Fault> {
        let is_used = |view: &Snapshot, volume: &Volume| {
            let tasks = volume.services.iter().flat_map(|id| view.tasks_of_service(*id));
            let mut tasks = tasks.filter(|task| task.is_active() && view.mounts_volume(task, name));
            volume.phase.admits_tasks()
                && tasks
                    .all(|task| task.status.state == TaskState::Running && task.node == volume.home)
        };
        self.until(name, START_MAX, is_used).await.map(drop)
    }

    async fn until(
        &self,
        name: &str,
        limit: Duration,
        is_met: impl Fn(&Snapshot, &Volume) -> bool,
    ) -> Result<Arc<Volume>, Fault> {
        let (begun, mut changes) = (Instant::now(), self.api.store.watch());
        loop {
            let view = self.api.snapshot();
            let volume = find(&view, name)?;
            if is_met(&view, &volume) {
                return Ok(volume);
            }
            let is_closed =
                matches!(timeout(LOOK_PERIOD, changes.next()).await, Ok(ports::Batch::Closed));
            if is_closed || begun.elapsed() > limit || !self.api.is_led_here() {
                let fault = Fault::new(
                    ErrorCode::TimedOut,
                    format!("{name} or its task is not ready yet; the work goes on"),
                );
                return Err(
                    fault.hint("see `shoal volume ls --cluster` and `shoal explain service`")
                );
            }
        }
    }
}
