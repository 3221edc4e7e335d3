//! Creates, updates, removes and explains cluster volumes (CSI).
//!
//! A command stores what is wanted, and then waits for the leader's loop to call the driver.

use std::time::Duration;

use docker_api::object::ClusterVolume;
use interfaces::store::Store;
use state::{Change, RollbackTarget, Snapshot};
use types::csi::{CsiPhase, CsiSource, CsiSpec, CsiVolume, CsiVolumeRequest};
use types::{
    ErrorCode, Fault, Node, PluginKind, PluginRef, SecretOrConfigKind, Service, ServiceMode, Slot,
    VolumeId,
};

use super::{ClusterApi, ClusterRequest};

/// How long a command waits for the driver. The leader keeps trying after that.
const DRIVER_WAIT: Duration = Duration::from_secs(60);
/// How long `volume rm` waits for a volume whose tasks are already stopping.
const DETACH_WAIT: Duration = Duration::from_secs(30);
const SLOT_DIGITS_MAX: usize = 7;
const POLL_PERIOD: Duration = Duration::from_millis(50);
/// The leader's loop and the scheduler write to the record too.
const WRITE_ATTEMPTS_MAX: usize = 5;

impl ClusterRequest {
    /// Finds a volume by its name or its ID.
    pub fn csi_volume(&self, text: &str) -> Result<&CsiVolume, Fault> {
        let by_id = text.parse().ok().and_then(|id| self.view.csi_volume(id));
        let found = by_id.or_else(|| self.view.csi_volume_by_name(text));
        found.ok_or_else(|| missing(text))
    }

    /// Returns the volume once the driver has created it, or has taken too long.
    pub async fn create_csi_volume(
        &self,
        mut wanted: CsiVolumeRequest,
    ) -> Result<CsiVolume, Fault> {
        self.check_not_rehearsal("cluster volumes")?;
        wanted.validate()?;
        self.check_controller(&wanted.driver)?;
        for secret in &mut wanted.spec.secrets {
            let found = secret.secret.parse().ok().and_then(|id| self.view.data(id));
            if let Some(found) = found.filter(|it| it.kind == SecretOrConfigKind::Secret) {
                secret.secret.clone_from(&found.spec.name);
            }
        }

        // As for a local volume, repeating the command is not an error.
        let known = self.view.csi_volume_by_name(&wanted.name);
        let name = wanted.name.clone();
        let id = match known.filter(|it| it.request == wanted && it.phase != CsiPhase::Deleting) {
            Some(known) => known.id,
            None => {
                check_secrets_are_private(&self.view, &wanted.spec)?;
                let volume = CsiVolume::new(VolumeId(self.api.new_id()), wanted, self.api.now());
                let id = volume.id;
                self.write(vec![Change::set_csi_volume(volume)]).await?;
                id
            }
        };

        let volume = self.api.wait_for_csi(id, DRIVER_WAIT, |it| it.phase != CsiPhase::Creating);
        let volume = volume.await.ok_or_else(|| missing(&name))?;
        if volume.phase == CsiPhase::Rejected {
            self.write(vec![Change::remove_csi_volume(id)]).await?;
            let hint = format!(
                "if the driver has left a disk behind, its name is {}",
                volume.name_for_driver()
            );
            let message = format!("create {name}: {}", volume.error.unwrap_or_default());
            return Err(Fault::new(ErrorCode::Invalid, message).hint(hint));
        }
        Ok(volume)
    }

    /// Changes the availability. `expect` is the version that the user has seen.
    pub async fn update_csi_volume(
        &self,
        known: &CsiVolume,
        expect: u64,
        spec: CsiSpec,
    ) -> Result<(), Fault> {
        let availability = spec.availability;
        let is_only = |rest: CsiSpec| spec == CsiSpec { availability, ..rest };
        if !is_only(known.request.spec.clone()) && !is_only(CsiSpec::default()) {
            let message = "only the availability of a cluster volume can be changed";
            return Err(Fault::invalid("Spec", message));
        }

        self.change_csi_volume(known, |_, volume| {
            if volume.spec_version != expect {
                let what = format!("volume {}", volume.name());
                return Err(state::ApplyError::OutOfDate { what }.to_fault());
            }
            volume.request.spec.availability = availability;
            Ok(())
        })
        .await
    }

    /// Has the driver delete a volume and its data.
    pub async fn delete_csi_volume(&self, known: &CsiVolume) -> Result<(), Fault> {
        self.check_not_rehearsal("cluster volumes")?;
        check_unused(&self.view, known)?;
        if known.phase == CsiPhase::Rejected {
            return self.forget_csi_volume(known).await.map(drop);
        }

        let name = known.name();
        let forget = format!("to forget it without deleting it, run `shoal volume rm -f {name}`");
        let is_idle = |it: &CsiVolume| it.nodes().is_empty() && it.phase != CsiPhase::Creating;
        self.api.wait_for_csi(known.id, DETACH_WAIT, is_idle).await;
        self.change_csi_volume(known, |view, volume| {
            check_unused(view, volume)?;
            let is_unknown = view.csi_awaited_node(volume).is_some()
                || view.csi_unknown_mounts(volume).next().is_some();
            if is_unknown || !is_idle(volume) || volume.disk.is_none() {
                let status = match is_unknown {
                    true => "possibly mounted since before the restore".to_owned(),
                    false => view.csi_status(volume),
                };
                let message = format!("remove {name}: volume is {status}");
                return Err(Fault::new(ErrorCode::Conflict, message).hint(forget.clone()));
            }
            volume.phase = CsiPhase::Deleting;
            volume.error = None;
            Ok(())
        })
        .await?;

        let left = self.api.wait_for_csi(known.id, DRIVER_WAIT, |it| it.error.is_some()).await;
        let Some(left) = left else { return Ok(()) };
        let reason = left.error.unwrap_or_else(|| "the driver has not finished".to_owned());
        let fault = Fault::new(ErrorCode::Unavailable, format!("remove {name}: {reason}"));
        Err(fault.hint(format!("Shoal keeps trying; {forget}")))
    }

    /// Removes a volume's record without deleting its disk, and returns the record's last state.
    pub async fn forget_csi_volume(&self, known: &CsiVolume) -> Result<CsiVolume, Fault> {
        check_unused(&self.view, known)?;
        // Once the record is gone, nothing would detach the volume from a task that is stopping.
        self.api.wait_for_csi(known.id, DETACH_WAIT, |it| it.nodes().is_empty()).await;

        let view = self.api.snapshot();
        let volume = view.csi_volume(known.id).ok_or_else(|| missing(known.name()))?.clone();
        check_unused(&view, &volume)?;
        // Storing the record first makes the removal fail if a task has claimed it meanwhile.
        let changes =
            vec![Change::set_csi_volume(volume.clone()), Change::remove_csi_volume(volume.id)];
        self.write(changes).await.map(|_| volume)
    }

    /// The rows for `volume ls --cluster`.
    #[must_use]
    pub fn csi_volume_rows(&self) -> Vec<ClusterVolume> {
        let row = |volume: &CsiVolume| {
            let nodes = volume.attachments.keys().map(|node| self.view.node_name(*node));
            ClusterVolume {
                name: volume.name().to_owned(),
                node: nodes.collect::<Vec<_>>().join(","),
                csi_driver: Some(volume.driver().to_owned()),
                size_bytes: volume.disk.as_ref().map(|it| it.capacity_bytes).filter(|it| *it > 0),
                status: format!("CSI: {}", self.view.csi_status(volume)),
                ..ClusterVolume::default()
            }
        };
        self.view.csi_volumes().map(row).collect()
    }

    /// Describes the volumes that the service's tasks have claimed.
    pub(super) fn explain_csi_service(&self, service: &Service) -> Vec<String> {
        let is_own = |volume: &&CsiVolume| {
            let mut tasks = volume.claims.iter().filter_map(|claim| self.view.task(claim.task));
            tasks.any(|task| task.service == service.id)
        };
        let line = |it: &CsiVolume| format!("volume {} is {}", it.name(), self.view.csi_status(it));
        self.view.csi_volumes().filter(is_own).map(line).collect()
    }

    pub(super) fn explain_csi_node(&self, node: &Node) -> Vec<String> {
        let volumes = self.view.csi_volumes().filter(|it| it.attachments.contains_key(&node.id));
        let line = |it| state::CsiObstacle::Attached(it, node.id).describe(&self.view);
        volumes.map(line).collect()
    }

    /// Applies a user's change to the latest record.
    async fn change_csi_volume(
        &self,
        known: &CsiVolume,
        change: impl Fn(&Snapshot, &mut CsiVolume) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let mut attempts = 1;
        loop {
            let view = self.api.snapshot();
            let mut volume =
                view.csi_volume(known.id).ok_or_else(|| missing(known.name()))?.clone();
            change(&view, &mut volume)?;
            volume.spec_version += 1;
            volume.updated = self.api.now();

            match self.write(vec![Change::set_csi_volume(volume)]).await {
                Err(fault)
                    if fault.code == ErrorCode::OutOfDate && attempts < WRITE_ATTEMPTS_MAX =>
                {
                    attempts += 1;
                }
                result => return result.map(drop),
            }
        }
    }

    fn check_controller(&self, driver: &str) -> Result<(), Fault> {
        let wanted = PluginRef { kind: PluginKind::CsiController, name: driver.to_owned() };
        let raft_id = self.api.store.raft_id();
        let is_leader = |node: &Node| node.manager.as_ref().is_some_and(|it| it.raft_id == raft_id);
        let mut leader = self.view.managers().filter(|node| is_leader(node));
        if leader.any(|node| wanted.is_among(&node.description.plugins)) {
            return Ok(());
        }

        let fault = Fault::invalid("--driver", format!("the leader has no CSI plugin {driver}"));
        Err(fault.hint("install it on all nodes with `shoal plugin install --cluster`"))
    }
}

impl ClusterApi {
    /// Returns the volume once `is_done` or the time is up, or `None` once it is gone.
    async fn wait_for_csi(
        &self,
        id: VolumeId,
        limit: Duration,
        is_done: impl Fn(&CsiVolume) -> bool,
    ) -> Option<CsiVolume> {
        let deadline = tokio::time::Instant::now() + limit;
        loop {
            let volume = self.snapshot().csi_volume(id)?.clone();
            if is_done(&volume) || tokio::time::Instant::now() >= deadline {
                return Some(volume);
            }
            tokio::time::sleep(POLL_PERIOD).await;
        }
    }
}

/// A deploy token may have put its own code into a service that mounts a secret. It would get each
/// new value, even if only a rollback brings that mount back.
fn check_secrets_are_private(view: &Snapshot, wanted: &CsiSpec) -> Result<(), Fault> {
    let current = view.kept_specs().map(|spec| (spec.name.as_str(), &spec.task));
    let running = view
        .revisions()
        .filter_map(|it| Some((view.service(it.service)?.spec.name.as_str(), &*it.spec)));

    for (service, task) in current.chain(running) {
        let mut names = task.container.secrets.iter().map(|file| &file.name);
        if let Some(name) = names.find(|name| wanted.secrets.iter().any(|it| it.secret == **name)) {
            let message = format!("service {service} mounts secret {name}, or has mounted it");
            let hint = "create a separate secret for the driver";
            return Err(Fault::invalid("--secret", message).hint(hint));
        }
    }
    Ok(())
}

/// A service that names the volume counts even without a task, because it will want its data back.
fn check_unused(view: &Snapshot, volume: &CsiVolume) -> Result<(), Fault> {
    let names_it = |service: &Service| {
        service.spec.task.container.csi_mounts().any(|(_, mount)| {
            let slots = match service.spec.mode {
                ServiceMode::Replicated(count) if mount.source.contains("{{") => count.max(1),
                _ => 1,
            };
            (1..=u32::try_from(slots).unwrap_or(u32::MAX)).any(|slot| {
                let source = CsiSource::of(mount, &service.spec.name, Slot::Replica(slot));
                matches!(source, Some(CsiSource::Volume(name)) if name == volume.name())
            })
        })
    };

    let tasks = volume.claims.iter().filter_map(|claim| view.task(claim.task));
    let mut users = tasks.filter(|task| task.is_active()).filter_map(|it| view.service(it.service));
    let user = users.next().or_else(|| view.services().find(|service| names_it(service)));
    let Some(user) = user else { return check_not_wanted_later(view, volume) };

    let message =
        format!("remove {}: volume is in use by service {}", volume.name(), user.spec.name);
    Err(Fault::new(ErrorCode::Conflict, message)
        .hint("remove it from the service with `shoal service update --mount-rm`"))
}

/// A service may come back to any volume of its group, to the volumes of slots that it had before
/// it was scaled down, and to those that a rollback would mount. Draining such a volume says that
/// it is no longer needed.
fn check_not_wanted_later(view: &Snapshot, volume: &CsiVolume) -> Result<(), Fault> {
    let name = volume.name();
    let numbers =
        (0..name.len()).flat_map(|start| (1..=SLOT_DIGITS_MAX).map(move |it| start..start + it));
    let slots: Vec<u32> =
        numbers.filter_map(|digits| name.get(digits)?.parse().ok()).chain([1]).collect();
    let may_want = |service: &&std::sync::Arc<Service>| {
        // A change of scale during an update replaces the previous spec, but not this one.
        let before_update = view.resolve_rollback(service, RollbackTarget::BeforeFailure).ok();
        let specs = service.previous.iter().chain(before_update.as_ref().map(|(spec, _)| spec));
        let mut mounts = specs.chain([&service.spec]).flat_map(|it| it.task.container.csi_mounts());
        mounts.any(|(_, mount)| {
            let source =
                |slot: &u32| CsiSource::of(mount, &service.spec.name, Slot::Replica(*slot));
            slots.iter().filter_map(source).any(|source| source.matches(volume))
        })
    };

    let Some(user) = view.services().find(may_want).filter(|_| !volume.is_drained()) else {
        return Ok(());
    };
    let message = format!("remove {name}: service {} may need the volume again", user.spec.name);
    let hint = format!("if it won't, run `shoal volume update --availability drain {name}` first");
    Err(Fault::new(ErrorCode::Conflict, message).hint(hint))
}

fn missing(name: &str) -> Fault {
    Fault::new(ErrorCode::NotFound, format!("get {name}: no such volume"))
}
