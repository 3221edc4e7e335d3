//! Freezes the containers that write to a volume, so that a sync or a backup reads a consistent
//! state.
//!
//! The shims do the freezing, and thaw their containers automatically if the daemon stops
//! responding. A freeze counts only if every shim confirms that it held, and no container that uses
//! the volume started or exited meanwhile.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use ::replication::{DirectoryWriters, MetadataChanges, WrittenRanges};
use base::Millis;
use local_volumes::{WriteWatch, mapped_files};
use nix::time::{ClockId, clock_gettime};
use shim::proto::{FrameDecoder, ShimReport, ShimRequest};
use tokio::sync::OwnedMutexGuard;

use crate::ContainerRuntime;
use crate::container::{Container, Phase};

/// Freezes the containers of one volume, and tracks their writes for one reader. All calls block.
#[derive(Debug)]
pub struct VolumeWriters {
    runtime: ContainerRuntime,
    name: String,
    watch: io::Result<WriteWatch>,
    /// The file system that the directory was on when the watch began.
    device: Option<u64>,
    /// Files that were mapped at the last freeze.
    mapped: BTreeSet<u64>,
    holds: Vec<FreezeHandle>,
    /// The volumes of the last freeze, and their containers at that time.
    frozen_volumes: Vec<String>,
    phases: Vec<(String, Phase)>,
    frozen_at: Instant,
    extended_at: Instant,
}

/// The writers of several volumes. The first member holds the freeze for all of them.
struct WriterGroup<'a>(Vec<&'a mut VolumeWriters>);

/// A connection to a shim. Closing it thaws the container.
#[derive(Debug)]
struct FreezeHandle {
    stream: UnixStream,
    decoder: FrameDecoder,
    /// Blocks a pause by the user, and freezes by other readers.
    _turn: OwnedMutexGuard<()>,
}

impl ContainerRuntime {
    /// Starts tracking the writes to a volume. Blocks.
    #[must_use]
    pub fn volume_writers(&self, name: &str) -> VolumeWriters {
        let device = self.volumes().device(name).ok();
        VolumeWriters {
            runtime: self.clone(),
            name: name.to_owned(),
            watch: self.watch_volume(name),
            device,
            frozen_volumes: Vec::new(),
            mapped: BTreeSet::new(),
            holds: Vec::new(),
            phases: Vec::new(),
            frozen_at: Instant::now(),
            extended_at: Instant::now(),
        }
    }

    fn watch_volume(&self, name: &str) -> io::Result<WriteWatch> {
        self.inner.volumes.track_writes(name, &self.inner.options.instance_id)
    }

    /// Sorted by ID, so that two freezes lock the containers in the same order.
    fn with_any_volume(&self, names: &[String]) -> Vec<Arc<Container>> {
        let mut all = self.inner.all_containers();
        all.retain(|item| item.record.volumes.iter().any(|volume| names.contains(volume)));
        all
    }

    /// Fails if a standalone container uses the volume.
    pub fn check_no_standalone_user(&self, name: &str) -> io::Result<()> {
        match self.with_volume(name).iter().find(|item| item.record.standalone().is_some()) {
            Some(own) => {
                Err(io::Error::other(format!("container {} is using the volume", own.name())))
            }
            None => Ok(()),
        }
    }

    /// Also fails, with `ResourceBusy`, if a running task uses the volume.
    pub fn check_volume_idle(&self, name: &str) -> io::Result<()> {
        self.check_no_standalone_user(name)?;
        match self.with_volume(name).iter().find(|item| item.phase().is_alive()) {
            Some(alive) => Err(busy(alive, "is using the volume")),
            None => Ok(()),
        }
    }

    /// Returns the ID of the running task that has used the volume longest.
    #[must_use]
    pub fn task_with_volume(&self, name: &str) -> Option<String> {
        let all = self.with_volume(name).into_iter();
        let tasks =
            all.filter(|item| item.phase().is_alive() && item.record.standalone().is_none());
        let started =
            tasks.filter_map(|item| Some((*item.started_at.get()?, item.record.id.clone())));
        started.min().map(|(_, id)| id)
    }

    /// Returns the containers that use the volume, sorted by ID.
    pub(super) fn with_volume(&self, name: &str) -> Vec<Arc<Container>> {
        let mut all = self.inner.all_containers();
        all.retain(|item| item.record.volumes.iter().any(|volume| volume == name));
        all
    }
}

impl VolumeWriters {
    /// Combines the writers of several volumes, so that one freeze covers them all.
    #[must_use]
    pub fn together(members: Vec<&mut Self>) -> impl DirectoryWriters {
        WriterGroup(members)
    }

    /// Returns why writes cannot be tracked, in which case changed files are read completely.
    #[must_use]
    pub fn untracked(&self) -> Option<&io::Error> {
        self.watch.as_ref().err()
    }

    /// Fails if a container's shim is too old to freeze it or to enforce its lease.
    pub fn check_shims(&self) -> io::Result<()> {
        let is_old = |item: &&Arc<Container>| {
            matches!(item.phase(), Phase::Running { .. })
                && item.features.load(Ordering::Relaxed) < 2
        };
        let reason =
            "was started by an older release; run `shoal service update --force` to replace it";
        let all = self.runtime.with_volume(&self.name);
        all.iter().find(is_old).map_or(Ok(()), |old| Err(busy(old, reason)))
    }

    /// The phases of the containers that have been started.
    fn phases(&self) -> Vec<(String, Phase)> {
        let all = self.runtime.with_any_volume(&self.frozen_volumes).into_iter();
        let all = all.map(|item| (item.record.id.clone(), item.phase()));
        all.filter(|(_, phase)| *phase != Phase::Created).collect()
    }

    /// Returns the directory's device, and starts a new watch if a mount has changed it.
    fn follow_device(&mut self) -> io::Result<u64> {
        let device = self.runtime.volumes().device(&self.name)?;
        if self.device.replace(device) != Some(device) {
            self.watch = self.runtime.watch_volume(&self.name);
        }
        Ok(device)
    }

    fn changes(&mut self) -> io::Result<WrittenRanges> {
        let device = self.follow_device()?;
        let taken = self.watch.as_ref().map(WriteWatch::take);
        let mut changes = taken.unwrap_or_default();
        changes.mapped.append(&mut self.mapped);
        // Most programs map no file, and a database has many processes.
        if changes.ranges.is_none() || !changes.mapped.is_empty() {
            let groups = &self.runtime.inner.cgroups;
            let mut frozen = self.runtime.with_volume(&self.name);
            frozen.retain(|item| item.phase().is_alive());
            let pids = frozen.iter().flat_map(|item| groups.processes(&item.record.cgroup));
            let device = changes.is_tracked.then_some(device);
            self.mapped = pids.flat_map(|pid| mapped_files(pid, device)).collect();
            changes.mapped.extend(&self.mapped);
        }
        Ok(changes)
    }

    fn freeze_volumes(&mut self, names: Vec<String>) -> io::Result<()> {
        self.frozen_volumes = names;
        self.phases = self.phases();
        let mut alive = self.runtime.with_any_volume(&self.frozen_volumes);
        alive.retain(|item| item.phase().is_alive());
        let mut holds =
            alive.iter().map(|item| FreezeHandle::open(item)).collect::<io::Result<Vec<_>>>()?;
        self.frozen_at = Instant::now();
        self.extended_at = Instant::now();
        // Send all requests before waiting for any response, so the containers freeze in parallel.
        holds
            .iter_mut()
            .for_each(|hold| hold.send(&ShimRequest::Freeze { until_ms: freeze_deadline() }));
        if let Some(at) = holds.iter_mut().position(|hold| !hold.is_frozen()) {
            return Err(busy(&alive[at], "could not be paused within a second"));
        }
        self.holds = holds;
        Ok(())
    }
}

impl DirectoryWriters for WriterGroup<'_> {
    fn freeze(&mut self) -> io::Result<WrittenRanges> {
        self.0.iter().try_for_each(|member| member.check_shims())?;
        let names = self.0.iter().map(|member| member.name.clone()).collect();
        self.0.first_mut().ok_or(io::ErrorKind::InvalidInput)?.freeze_volumes(names)?;
        self.changes_of(0)
    }

    fn changes_of(&mut self, member: usize) -> io::Result<WrittenRanges> {
        self.0.get_mut(member).ok_or(io::ErrorKind::InvalidInput)?.changes()
    }

    fn touched(&mut self, member: usize) -> MetadataChanges {
        self.0.get_mut(member).map(|member| member.touched(0)).unwrap_or_default()
    }

    fn keep_alive(&mut self) -> io::Result<()> {
        self.0.first_mut().map_or(Ok(()), |first| first.keep_alive())
    }

    fn thaw(&mut self) -> bool {
        self.0.first_mut().is_some_and(|first| first.thaw())
    }
}

impl DirectoryWriters for VolumeWriters {
    fn freeze(&mut self) -> io::Result<WrittenRanges> {
        WriterGroup(vec![self]).freeze()
    }

    fn touched(&mut self, _member: usize) -> MetadataChanges {
        match (self.follow_device(), &self.watch) {
            (Ok(_), Ok(watch)) => watch.take_touched(&self.runtime.volumes().path(&self.name)),
            _ => MetadataChanges::Untracked,
        }
    }

    fn keep_alive(&mut self) -> io::Result<()> {
        // After a longer silence the shims have thawed their containers, and will report that.
        if self.holds.is_empty()
            || !(FREEZE_LEASE / 4..FREEZE_LEASE).contains(&self.extended_at.elapsed())
        {
            return Ok(());
        }
        if self.frozen_at.elapsed() > PAUSE_MAX {
            let problem = format!("its containers would be paused for more than {PAUSE_MAX:?}");
            return Err(io::Error::new(io::ErrorKind::TimedOut, problem));
        }
        self.extended_at = Instant::now();
        let request = ShimRequest::KeepFrozen { until_ms: freeze_deadline() };
        self.holds.iter_mut().for_each(|hold| hold.send(&request));
        Ok(())
    }

    fn thaw(&mut self) -> bool {
        // A container that started or exited during the freeze may have written to the volume.
        let is_same = self.phases().iter().all(|item| self.phases.contains(item));
        self.holds.iter_mut().for_each(|hold| hold.send(&ShimRequest::Thaw));
        // Wait for each shim's response before releasing its lock.
        let broken = self.holds.drain(..).map(|mut hold| hold.is_frozen()).filter(|held| !held);
        broken.count() == 0 && is_same
    }
}

impl FreezeHandle {
    fn open(container: &Container) -> io::Result<Self> {
        let deadline = Instant::now() + FREEZE_LEASE;
        let guard = loop {
            match Arc::clone(&container.shared.operation_lock).try_lock_owned() {
                Ok(guard) if container.phase() != Phase::Starting => break guard,
                _ if Instant::now() > deadline => return Err(busy(container, "is being changed")),
                _ => {}
            }
            std::thread::sleep(Duration::from_millis(5));
        };
        let stream = File::open(&container.run_dir).and_then(|dir| {
            UnixStream::connect(format!(
                "/proc/self/fd/{}/{}",
                dir.as_raw_fd(),
                shim::files::SOCKET
            ))
        });
        let stream = stream.map_err(|_| busy(container, "is stopping"))?;
        stream.set_read_timeout(Some(FREEZE_LEASE))?;
        Ok(Self { stream, decoder: FrameDecoder::default(), _turn: guard })
    }

    /// Errors are ignored, because a dead shim is noticed when its response is read.
    fn send(&mut self, request: &ShimRequest) {
        let _ = self.stream.write_all(&request.encode());
    }

    fn is_frozen(&mut self) -> bool {
        let mut buffer = [0; 4096];
        loop {
            match self.decoder.next_report() {
                Ok(Some(ShimReport::Frozen(is_so))) => return is_so,
                Ok(Some(_)) => {}
                Ok(None) => match self.stream.read(&mut buffer) {
                    Ok(0) | Err(_) => return false,
                    Ok(count) => self.decoder.push(&buffer[..count]),
                },
                Err(_) => return false,
            }
        }
    }
}

fn busy(container: &Container, reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::ResourceBusy, format!("container {} {reason}", container.name()))
}

fn freeze_deadline() -> u64 {
    let now = clock_gettime(ClockId::CLOCK_BOOTTIME).map_or(Duration::ZERO, Into::into);
    Millis::from_duration(now + FREEZE_LEASE).0
}

/// A shim thaws its container this long after the reader's last sign of progress.
const FREEZE_LEASE: Duration = Duration::from_secs(2);

/// Enough to read about 15 GB of untracked files.
const PAUSE_MAX: Duration = Duration::from_secs(10);
