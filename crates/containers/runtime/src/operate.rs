//! What the port asks for, step by step.
//!
//! Owns: start, stop, removal, logs, and the images' calls with their bounds in time.
//! Does not know: how a container is written to disk or kept up with.
//! Invariant: an operation that is given up half-way can be asked for again.

use std::sync::Arc;
use std::time::Duration;

use base::Millis;
use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use interfaces::runtime::{BoxStream, LogLine, LogOptions, PullItem, RegistryAuth, RuntimeError};
use interfaces::runtime_errors::{blocking, io_failed, refused};
use shim::files;
use shim::proto::{Attach, Request};
use tokio::io::AsyncWriteExt;
use tokio::sync::{OwnedMutexGuard, mpsc};

use crate::Inner;
use crate::binary::ShimBinary;
use crate::container::{Container, Phase};
use crate::events::ContainerEvent;
use crate::image::room::Room;
use crate::image::store::layers::SweepGuard;
use crate::image::{archive, pull};
use crate::log_driver;
use crate::logs::{FOLLOW_PERIOD, LogReader};
use crate::streams::{self, Reader, Writer};
use crate::sweep::{keep_layers, sweep_later};

/// Returns once the program has been executed, with clients that miss none of its output.
pub(crate) async fn start(
    inner: &Arc<Inner>,
    id: &str,
    clients: Vec<Attach>,
) -> Result<Vec<(Reader, Writer)>, RuntimeError> {
    let step = "start the container";
    if clients.len() > CLIENTS_MAX {
        return Err(refused(step, format!("more than {CLIENTS_MAX} clients are attached")));
    }
    let (_, layer) = inner.lock_layer(id).await?;
    let (container, turn) = inner.take_turn(id).await?;
    if container.record.standalone().is_some_and(|own| own.run == 0) {
        return Err(refused(step, "no run of it has been prepared"));
    }
    let binary = Arc::clone(&inner.binary);
    // Goes on even when the caller loses interest, so that the shim is always followed.
    let started = tokio::spawn(async move {
        let _layer = layer;
        launch(&container, &binary, clients.len(), turn).await?;
        let mut attached = Vec::new();
        for client in clients {
            attached.push(streams::attach(&container, Attach { lossless: true, ..client }).await?);
        }
        Ok(attached)
    });
    started.await.map_err(|_| refused(step, "the starting task ended"))?
}

pub(crate) async fn launch(
    container: &Arc<Container>,
    binary: &Arc<ShimBinary>,
    readers: usize,
    turn: OwnedMutexGuard<()>,
) -> Result<(), RuntimeError> {
    let own_start = container.phase() == Phase::Created;
    if own_start {
        container.launch(binary, readers).await?;
        log_driver::begin(container);
    }
    drop(turn);
    let settled = |phase: &Phase| !matches!(phase, Phase::Created | Phase::Starting);
    let phase = tokio::time::timeout(START_LIMIT, container.wait_for(settled))
        .await
        .map_err(|_| refused("start the container", "the shim does not answer"))?;
    match phase {
        Phase::Failed { error, .. } if own_start => Err(error),
        Phase::Lost if own_start => Err(refused("start the container", shim_words(container))),
        _ => Ok(()),
    }
}

/// Returns the last line that the shim logged before it died.
fn shim_words(container: &Container) -> String {
    let log = std::fs::read_to_string(container.dir.join(files::SHIM_LOG)).unwrap_or_default();
    let last = log.lines().rev().find(|line| !line.trim().is_empty());
    last.map_or_else(|| "the shim ended without a word".to_owned(), |line| line.trim().to_owned())
}

/// Signal, grace, kill.
pub(crate) async fn stop(container: &Arc<Container>, grace: Millis) -> Result<(), RuntimeError> {
    // Not held through the grace, which may have no end.
    let turn = container.shared.turn.lock().await;
    if !container.phase().is_alive() {
        return Ok(());
    }
    container.request(Request::Signal(container.record.stop_signal)).await;
    container.thaw()?;
    drop(turn);
    let ended = container.wait_for(Phase::has_ended);
    if tokio::time::timeout(grace.as_duration(), ended).await.is_ok() {
        return Ok(());
    }
    kill(container).await
}

/// Kills everything; returns when the end is known.
pub(crate) async fn kill(container: &Arc<Container>) -> Result<(), RuntimeError> {
    container.request(Request::KillAll).await;
    container.thaw()?;
    let ended = container.wait_for(Phase::has_ended);
    if tokio::time::timeout(SHIM_KILL_LIMIT, ended).await.is_ok() {
        return Ok(());
    }
    // The shim does not do it. Its own death is noticed by whoever follows it.
    let this = Arc::clone(container);
    blocking("kill the container", move || this.kill_group()).await?;
    tokio::time::timeout(KILL_LIMIT, container.wait_for(Phase::has_ended))
        .await
        .map(drop)
        .map_err(|_| refused("kill the container", "its shim does not report the end"))
}

/// Nothing is left afterwards.
pub(crate) async fn remove(inner: &Arc<Inner>, id: &str) -> Result<(), RuntimeError> {
    let Ok((container, turn)) = inner.take_turn(id).await else { return Ok(()) };
    if container.phase() != Phase::Created {
        kill(&container).await?;
    }
    if container.record.standalone().is_some() {
        // With `--rm` its last lines are still on their way to a log driver.
        drop(tokio::time::timeout(FORWARD_LIMIT, container.shared.forwarding.lock()).await);
    }
    let (this, owner) = (Arc::clone(&container), Arc::clone(inner));
    blocking("remove the container", move || {
        let _turn = turn;
        this.wait_for_shim(SHIM_END_LIMIT)?;
        this.kill_group()?;
        // First the record: a run directory without one is swept at the next start.
        owner.store.discard(&this.dir);
        if this.record.is_durable() {
            owner.sync_containers()?;
        }
        safefs::remove(&this.run_dir)
            .map_err(io_failed("remove the run directory", &this.run_dir))?;
        owner.view.remove(&this.record.id);
        owner.forget(&this.record.id);
        owner.release_volumes(&this.record);
        this.tell(ContainerEvent::Removed);
        this.end_waiting();
        Ok(())
    })
    .await?;
    sweep_later(inner);
    Ok(())
}

/// Lines of the output, and with `follow` until the container has ended.
pub(crate) fn logs(
    container: Result<Arc<Container>, RuntimeError>,
    options: LogOptions,
) -> BoxStream<Result<LogLine, RuntimeError>> {
    let (sender, receiver) = mpsc::channel(STREAM_ITEMS_MAX);
    tokio::spawn(async move {
        let result = match container {
            Ok(container) => send_logs(&container, options, &sender).await,
            Err(error) => Err(error),
        };
        if let Err(error) = result {
            let _ = sender.send(Err(error)).await;
        }
    });
    receiver_stream(receiver)
}

async fn send_logs(
    container: &Arc<Container>,
    options: LogOptions,
    sender: &mpsc::Sender<Result<LogLine, RuntimeError>>,
) -> Result<(), RuntimeError> {
    let follow = options.follow;
    let path = container.dir.join(files::LOG);
    let open_path = path.clone();
    let mut reader = blocking("open the log", move || {
        LogReader::open(&open_path, options).map_err(io_failed("open the log", &open_path))
    })
    .await?;
    loop {
        // Looked at before reading: what was printed before the end is read after it.
        let is_standing =
            container.record.standalone().is_some() && container.phase() == Phase::Created;
        let ended = container.is_over() || is_standing;
        let step = io_failed("read the log", &path);
        let (back, batch) = blocking("read the log", move || {
            let batch = reader.next_batch().map_err(step)?;
            Ok((reader, batch))
        })
        .await?;
        reader = back;
        let idle = batch.is_empty();
        for line in batch {
            if sender.send(Ok(line)).await.is_err() {
                return Ok(());
            }
        }
        if reader.has_ended() || idle && (!follow || ended) {
            return Ok(());
        }
        if idle {
            tokio::select! {
                biased;
                () = sender.closed() => return Ok(()),
                _ = container.wait_for(Phase::has_ended) => {}
                () = tokio::time::sleep(FOLLOW_PERIOD) => {}
            }
        }
    }
}

/// Progress, then the record or the error.
pub(crate) fn pull_image(
    inner: &Arc<Inner>,
    reference: String,
    auth: Option<RegistryAuth>,
) -> BoxStream<Result<PullItem, RuntimeError>> {
    let (sender, receiver) = mpsc::channel(STREAM_ITEMS_MAX);
    let inner = Arc::clone(inner);
    tokio::spawn(async move {
        let result = {
            let held: SweepGuard = Arc::new(keep_layers(&inner).await);
            let ways = inner.ways();
            let pull = pull::pull(&inner.store, &reference, auth, &ways, &sender, &held);
            // A panic must not look like the end of a pull that went well.
            let pull = std::panic::AssertUnwindSafe(pull).catch_unwind();
            tokio::select! {
                biased;
                // Nobody wants it any more.
                () = sender.closed() => Err(refused("pull the image", "nobody waits for it")),
                result = pull => result.unwrap_or_else(|_| {
                    Err(refused("pull the image", "it broke off; see the daemon's log"))
                }),
            }
        };
        let _ = sender.send(result.map(|image| PullItem::Done(image.record()))).await;
        sweep_later(&inner);
    });
    receiver_stream(receiver)
}

/// Progress, then a record for each image of the archive or the error.
pub(crate) fn load_image(
    inner: &Arc<Inner>,
    stream: BoxStream<std::io::Result<Bytes>>,
) -> BoxStream<Result<PullItem, RuntimeError>> {
    let (sender, receiver) = mpsc::channel(STREAM_ITEMS_MAX);
    let inner = Arc::clone(inner);
    tokio::spawn(async move {
        if let Err(error) = load(&inner, stream, &sender).await {
            let _ = sender.send(Err(error)).await;
        }
        sweep_later(&inner);
    });
    receiver_stream(receiver)
}

async fn load(
    inner: &Arc<Inner>,
    mut stream: BoxStream<std::io::Result<Bytes>>,
    sender: &mpsc::Sender<Result<PullItem, RuntimeError>>,
) -> Result<(), RuntimeError> {
    let _kept = keep_layers(inner).await;
    let dir = inner.store.ingest_path()?;
    let path = dir.join("archive");
    let step = io_failed("receive the archive", &path);
    let received = async {
        let mut file = tokio::fs::File::create(&path).await.map_err(&step)?;
        let mut room = Room::new(&dir);
        loop {
            let next = tokio::time::timeout(CHUNK_LIMIT, stream.next())
                .await
                .map_err(|_| refused("receive the archive", "the sender has stopped"))?;
            let Some(chunk) = next else { break };
            let chunk = chunk.map_err(&step)?;
            room.take(chunk.len() as u64).map_err(&step)?;
            file.write_all(&chunk).await.map_err(&step)?;
        }
        file.flush().await.map_err(&step)
    };
    let loaded = match received.await {
        Ok(()) => {
            let (store, progress) = (Arc::clone(&inner.store), sender.clone());
            blocking("load the archive", move || {
                archive::load(&store, &path, &mut |item| {
                    // A slow reader misses steps, not the end.
                    let _ = progress.try_send(Ok(PullItem::Progress(item)));
                })
            })
            .await
        }
        Err(error) => Err(error),
    };
    inner.store.discard(&dir);
    for image in loaded? {
        let _ = sender.send(Ok(PullItem::Done(image.record()))).await;
    }
    Ok(())
}

/// Docker's lines.
pub(crate) async fn remove_image(
    inner: &Arc<Inner>,
    reference: String,
    force: bool,
) -> Result<Vec<String>, RuntimeError> {
    let this = Arc::clone(inner);
    let lines = blocking("remove the image", move || {
        let in_use = |image_id: &str| {
            let containers = this.all_containers();
            let user = containers.iter().find(|container| container.record.image_id == image_id);
            user.map(|container| container.name())
        };
        this.store.remove(&reference, force, in_use)
    })
    .await?;
    sweep_later(inner);
    Ok(lines)
}

pub(crate) fn receiver_stream<T: Send + 'static>(receiver: mpsc::Receiver<T>) -> BoxStream<T> {
    Box::pin(futures::stream::unfold(receiver, |mut receiver| async move {
        let item = receiver.recv().await?;
        Some((item, receiver))
    }))
}

/// From the spawn of the shim to the executed program.
const START_LIMIT: Duration = Duration::from_secs(50);

/// A shim kills within milliseconds unless it or the machine is in trouble.
const SHIM_KILL_LIMIT: Duration = Duration::from_secs(10);
const KILL_LIMIT: Duration = Duration::from_secs(30);

/// After its report a shim removes the groups and ends.
pub(crate) const SHIM_END_LIMIT: Duration = Duration::from_secs(15);

/// For the receiver of a log driver to take the last lines of a container that is removed.
const FORWARD_LIMIT: Duration = Duration::from_secs(2);

/// Clients that are attached from the start: half of the connections that a shim takes.
const CLIENTS_MAX: usize = 64;

/// Between two pieces of an archive.
const CHUNK_LIMIT: Duration = Duration::from_secs(60);

/// Items waiting for a slow reader.
const STREAM_ITEMS_MAX: usize = 256;
