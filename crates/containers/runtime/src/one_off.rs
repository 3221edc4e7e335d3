//! Delays the start of a one-off command until its client has attached. The client misses no
//! output, and a container that has no client never runs.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::refused;
use shim::proto::AttachOptions;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use crate::attach::{InputWriter, OutputReader};
use crate::container::{Container, Phase};
use crate::{ContainerRuntime, Inner, lifecycle};

const STEP: &str = "cannot start the command";
/// How long the agent and the client wait for each other.
const WAIT_MAX: Duration = Duration::from_secs(60);

type Streams = (OutputReader, InputWriter);
type Client = (AttachOptions, oneshot::Sender<Streams>);
/// Holds a sender once the agent has asked for the start.
pub(crate) type StartGate = watch::Sender<Option<mpsc::Sender<Client>>>;

pub(crate) fn needs_client(container: &Container) -> bool {
    is_one_off(&container.record)
        && container.record.standalone().is_none()
        && container.phase() == Phase::Created
}

pub(crate) fn is_one_off(record: &crate::record::ContainerRecord) -> bool {
    record.shown.labels.contains_key(types::one_off::LABEL)
}

pub(crate) async fn start_with_client(
    inner: &Arc<Inner>,
    container: &Arc<Container>,
) -> Result<(), RuntimeError> {
    // A client attaches only once, so the start mustn't be turned away after that.
    let _permit = inner.acquire_data(container).await?;
    let (sender, mut clients) = mpsc::channel(1);
    container.start_gate.send_replace(Some(sender));
    let client = timeout(WAIT_MAX, clients.recv()).await.ok().flatten();
    let (wanted, reply) = client.ok_or_else(|| refused(STEP, "no client attached to it"))?;

    let mut attached = lifecycle::start(inner, &container.record.id, vec![wanted]).await?;
    if let Some(streams) = attached.pop() {
        // If the client has gone, the leader removes the job.
        let _ = reply.send(streams);
    }
    Ok(())
}

impl ContainerRuntime {
    /// Lets a one-off command start, and returns its streams. Only the first caller succeeds.
    pub fn start_one_off<'a>(
        &'a self,
        id: &'a str,
        wanted: AttachOptions,
    ) -> BoxFuture<'a, Result<Streams, RuntimeError>> {
        Box::pin(async move {
            let container = self.container(id)?;
            if !needs_client(&container) {
                return Err(refused(STEP, "the container is not waiting for a client"));
            }

            let mut gate = container.start_gate.subscribe();
            let opened = async { Option::clone(&*gate.wait_for(Option::is_some).await.ok()?) };
            let sender = timeout(WAIT_MAX, opened).await.ok().flatten();
            let sender = sender.ok_or_else(|| refused(STEP, "its task is not ready"))?;

            // A rejected message drops `reply`, which ends the wait below.
            let (reply, streams) = oneshot::channel();
            drop(sender.try_send((wanted, reply)));
            streams.await.map_err(|_| refused(STEP, "the container did not start for this client"))
        })
    }
}
