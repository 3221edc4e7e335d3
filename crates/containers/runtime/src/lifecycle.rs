//! Starts, stops, kills and removes containers.
//!
//! Every step has a time limit, and an operation that was abandoned halfway can be repeated.

use std::sync::Arc;
use std::time::Duration;

use base::Millis;
use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::{blocking, io_failed, program_failed, refused};
use shim::files;
use shim::proto::{AttachOptions, ShimRequest};
use tokio::sync::OwnedMutexGuard;

use crate::Inner;
use crate::attach::{self, InputWriter, OutputReader};
use crate::container::{Container, Phase};
use crate::events::ContainerEvent;
use crate::log_driver;
use crate::shim_binary::ShimBinary;

/// Returns once the container's process has been executed. The `clients` miss none of its output.
pub(crate) async fn start(
    inner: &Arc<Inner>,
    id: &str,
    clients: Vec<AttachOptions>,
) -> Result<Vec<(OutputReader, InputWriter)>, RuntimeError> {
    let step = "cannot start the container";
    if clients.len() > CLIENTS_MAX {
        return Err(refused(step, format!("more than {CLIENTS_MAX} clients are attached")));
    }
    let known = inner.existing(id)?;
    let permit = match (known.phase(), known.record.standalone()) {
        (Phase::Created, Some(_)) => inner.acquire_data_patiently(&known).await?,
        (Phase::Created, None) => inner.acquire_data(&known).await?,
        _ => None,
    };
    // Other containers may need the layer lock, so it is not held while a plugin is called.
    let volumes = match known.phase() {
        Phase::Created => inner.mount_plugin_volumes(&known.record).await?,
        _ => Vec::new(),
    };
    // The layer lock is always taken first. It keeps a start from mounting the layer while a copy
    // or a commit has it mounted.
    let (_, layer) = inner.lock_layer(id).await?;
    let (container, guard) = inner.lock_container(id).await?;
    if container.record.standalone().is_some_and(|own| own.run == 0) {
        return Err(refused(step, "it has not been prepared for starting"));
    }
    let inner = Arc::clone(inner);
    // Keeps running if the caller is cancelled, so that the shim is always monitored.
    let started = tokio::spawn(async move {
        let _held = (layer, permit);
        let forwarding = log_driver::prepare_forwarding(&inner, &container).await?;
        let launched = || {
            container.hold_until_exit(volumes);
            forwarding.start();
        };
        launch_then(&container, &inner.binary, clients.len(), guard, launched).await?;
        let mut attached = Vec::new();
        for client in clients {
            attached.push(
                attach::attach(&container, AttachOptions { lossless: true, ..client }).await?,
            );
        }
        Ok(attached)
    });
    started.await.map_err(|_| refused(step, "the start was interrupted"))?
}

pub(crate) async fn launch(
    container: &Arc<Container>,
    binary: &Arc<ShimBinary>,
    readers: usize,
    guard: OwnedMutexGuard<()>,
) -> Result<(), RuntimeError> {
    launch_then(container, binary, readers, guard, || {}).await
}

/// Calls `launched` once the shim exists, unless the container had been started before.
async fn launch_then(
    container: &Arc<Container>,
    binary: &Arc<ShimBinary>,
    readers: usize,
    guard: OwnedMutexGuard<()>,
    launched: impl FnOnce(),
) -> Result<(), RuntimeError> {
    let own_start = container.phase() == Phase::Created;
    if own_start {
        let spawned = container.launch(binary, readers).await;
        // Handing over the secrets can fail when the shim is already running.
        if container.phase() != Phase::Created {
            launched();
        }
        spawned?;
    }
    drop(guard);
    let settled = |phase: &Phase| !matches!(phase, Phase::Created | Phase::Starting);
    let phase = tokio::time::timeout(START_TIMEOUT, container.wait_for(settled))
        .await
        .map_err(|_| refused("cannot start the container", "the shim is not responding"))?;
    match phase {
        Phase::Failed { error, .. } if own_start => Err(error),
        Phase::Lost if own_start => {
            Err(program_failed("cannot start the container", &last_shim_message(container)))
        }
        _ => Ok(()),
    }
}

/// Returns the last line that the shim logged before it died.
fn last_shim_message(container: &Container) -> String {
    let log = std::fs::read_to_string(container.dir.join(files::SHIM_LOG)).unwrap_or_default();
    let last = log.lines().rev().find(|line| !line.trim().is_empty());
    last.map_or_else(
        || "the shim exited without reporting a result".to_owned(),
        |line| line.trim().to_owned(),
    )
}

/// Sends the stop signal, and kills the container after the grace period. The shim remembers both,
/// so a repeated stop neither signals the container again nor extends its grace period.
pub(crate) async fn stop(container: &Arc<Container>, grace: Millis) -> Result<(), RuntimeError> {
    // Not held during the grace period, which can be unlimited.
    let guard = container.shared.operation_lock.lock().await;
    if !container.phase().is_alive() {
        return Ok(());
    }
    let signal = container.record.stop_signal;
    let began = tokio::time::Instant::now();
    container.emit(ContainerEvent::Stopping(signal));
    container.request(ShimRequest::Stop { signal, grace_ms: grace.0 }).await;
    // A frozen process does not handle signals until it is thawed.
    container.thaw()?;
    drop(guard);

    // The shim of an earlier release leaves the kill to the daemon. A current one may be first.
    let ended = container.wait_for(Phase::has_ended);
    let is_overdue = tokio::time::timeout(grace.as_duration(), ended).await.is_err();
    if is_overdue || began.elapsed() >= grace.as_duration() {
        container.emit(ContainerEvent::Stopping(nix::libc::SIGKILL));
        kill(container).await?;
    }
    container.emit(ContainerEvent::Stopped);
    Ok(())
}

/// Kills all of the container's processes, and returns once its exit is known.
pub(crate) async fn kill(container: &Arc<Container>) -> Result<(), RuntimeError> {
    container.request(ShimRequest::KillAll).await;
    container.thaw()?;
    let ended = container.wait_for(Phase::has_ended);
    if tokio::time::timeout(SHIM_KILL_TIMEOUT, ended).await.is_ok() {
        return Ok(());
    }
    // The shim hasn't killed it, so kill the cgroup directly. The monitor notices the shim's exit.
    let this = Arc::clone(container);
    blocking("cannot kill the container", move || this.kill_cgroup()).await?;
    tokio::time::timeout(KILL_TIMEOUT, container.wait_for(Phase::has_ended))
        .await
        .map(drop)
        .map_err(|_| refused("cannot kill the container", "its shim did not report that it exited"))
}

/// Kills the container and removes everything that belongs to it.
pub(crate) async fn remove(inner: &Arc<Inner>, id: &str) -> Result<(), RuntimeError> {
    let Ok((container, guard)) = inner.lock_container(id).await else {
        inner.holders.forget(id);
        return Ok(());
    };
    if container.phase() != Phase::Created {
        inner.holders.mark_leaving(&container);
        kill(&container).await?;
        container.plugin_volumes_released().await;
    }
    if container.record.standalone().is_some() {
        // With `--rm`, the last lines may still be on their way to a log driver.
        drop(tokio::time::timeout(LOG_FLUSH_TIMEOUT, container.shared.forwarding.lock()).await);
    }
    let this = Arc::clone(&container);
    let owner = Arc::clone(inner);
    blocking("cannot remove the container", move || {
        let _guard = guard;
        this.wait_for_shim(SHIM_EXIT_TIMEOUT)?;
        this.kill_cgroup()?;
        owner.retain_log(&this);
        // Remove the record first: a run directory without a record is cleaned up at the next
        // start.
        owner.images.discard(&this.dir);
        if this.record.is_durable() {
            owner.sync_containers()?;
        }
        safefs::remove(&this.run_dir)
            .map_err(io_failed("cannot remove the run directory", &this.run_dir))?;
        owner.docker_log_links.remove(&this.record.id);
        owner.forget(&this.record.id);
        owner.holders.forget(&this.record.id);
        owner.release_volumes(&this.record);
        this.emit(ContainerEvent::Removed);
        this.wake_waiters();
        Ok(())
    })
    .await?;
    inner.remove_anonymous_plugin_volumes(&container.record).await;
    inner.images.request_gc();
    Ok(())
}

/// From spawning the shim until the process has been executed.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(50);

/// A healthy shim kills its container within milliseconds.
const SHIM_KILL_TIMEOUT: Duration = Duration::from_secs(10);
const KILL_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a shim may take to remove the cgroups and exit after its last report.
pub(crate) const SHIM_EXIT_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a removal waits for the log driver to deliver the container's last lines.
const LOG_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// How many clients may attach at the start: half of the connections that a shim accepts.
const CLIENTS_MAX: usize = 64;
