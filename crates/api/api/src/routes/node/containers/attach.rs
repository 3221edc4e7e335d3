//! `/containers/{id}/attach` and its WebSocket variant, with log replay. A client that attaches
//! before the start misses no output.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;

use bytes::Bytes;
use docker_api::{ApiRequest, ApiResult};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use interfaces::runtime::{ContainerBackend, LogOptions, LogStream};
use interfaces::runtime_faults::{FaultStyle, OrFault};
use node::Node;
use runtime::{AttachOptions, ContainerInfo, InputWriter, OutputReader};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use types::Fault;

use super::find;
use super::logs::frame_line;
use super::{find_running, refuse_paused};
use crate::attach::{self, DetachKeys, OnDisconnect};
use crate::routes::node::system::is_running;
use crate::routes::run_to_completion;

type Streams = BoxFuture<'static, Option<(OutputReader, InputWriter)>>;

/// A client's share of a container's streams.
struct Attachment {
    past: BoxStream<'static, Bytes>,
    live: Streams,
    exit_recorded: BoxFuture<'static, ()>,
    /// Output is sent as it is, without the frames that tell stdout from stderr.
    is_raw: bool,
    has_input: bool,
    keys: DetachKeys,
}

pub(crate) async fn streams(node: Arc<Node>, mut request: ApiRequest) -> ApiResult {
    let attachment = open(node, &mut request, false).await?;
    let is_raw = attachment.is_raw;
    let kind = docker_api::output_content_type(is_raw);
    let Some(hijack) = request.hijack_for_input(attachment.has_input) else {
        let live = attachment.live.into_stream().filter_map(ready);
        let live = live.flat_map(move |streams| attach::output(streams, is_raw));
        let live = live.chain(attach::end_after(attachment.exit_recorded));
        return Ok(docker_api::stream(kind, attachment.past.map(Ok::<_, Infallible>).chain(live)));
    };
    let (response, taken) = hijack.accept(kind);
    tokio::spawn(async move { attachment.serve(taken.await?).await });
    Ok(response)
}

pub(crate) async fn websocket(node: Arc<Node>, mut request: ApiRequest) -> ApiResult {
    let (response, taken) = crate::websocket::accept(&mut request)?;
    let attachment = open(node, &mut request, true).await?;
    tokio::spawn(async move { attachment.serve(taken.await?).await });
    Ok(response)
}

impl Attachment {
    async fn serve<S>(mut self, mut client: S) -> Option<()>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        while let Some(bytes) = self.past.next().await {
            client.write_all(&bytes).await.ok()?;
        }
        let Some(streams) = self.live.await else {
            self.exit_recorded.await;
            return client.shutdown().await.ok();
        };
        let abandoned = OnDisconnect::KeepRunning;
        attach::attach_client(
            client,
            streams,
            self.is_raw,
            self.keys,
            abandoned,
            self.exit_recorded,
        )
        .await;
        Some(())
    }
}

async fn open(
    node: Arc<Node>,
    request: &mut ApiRequest,
    is_websocket: bool,
) -> Result<Attachment, Fault> {
    let facts = find(&node, &request.parameter)?;
    refuse_paused(&facts, "attach")?;
    let keys = DetachKeys::parse(request.query.get("detachKeys"))?;
    let flag = |name: &str| request.query.flag(name);
    let follows = flag("stream");
    let keys = if facts.tty { keys } else { DetachKeys::none() };
    let is_raw = facts.tty || is_websocket;
    // Only the shim can join past and coming output without a gap.
    let recent = flag("logs") && follows && is_running(&facts.state);
    let wanted = AttachOptions {
        stdin: follows && flag("stdin"),
        stdout: flag("stdout"),
        stderr: flag("stderr"),
        recent,
        // A slow viewer must not block a service.
        lossless: facts.standalone,
    };
    let mut past = futures::stream::empty().boxed();
    if flag("logs") && !recent && facts.started_at.is_some() {
        past = replay(&node, &facts, wanted, is_raw);
    }
    node.events.container(&facts, "attach", &[]);
    let exit_recorded = exit_recorded(&node, &facts).boxed();
    let live = match follows {
        true => run_to_completion(live(node, facts.id, wanted)).await?,
        false => ready(None).boxed(),
    };
    Ok(Attachment { past, live, exit_recorded, is_raw, has_input: wanted.stdin, keys })
}

/// The last step of a container's output. It checks the container only when it is first polled.
pub(super) fn exit_recorded(
    node: &Node,
    facts: &ContainerInfo,
) -> impl Future<Output = ()> + use<> {
    let containers = node.containers.clone();
    let id = facts.id.clone();
    async move { containers.wait_for_recorded_exit(&id).await }
}

async fn live(node: Arc<Node>, id: String, wanted: AttachOptions) -> Result<Streams, Fault> {
    if let Some(container) = node.containers.get(&id) {
        return Ok(node.containers.attach(&container, wanted).await?.map(Result::ok).boxed());
    }
    find_running(&node, &id)?;
    let streams = node.runtime.attach(&id, wanted).await.or_fault(FaultStyle::Node)?;
    Ok(ready(Some(streams)).boxed())
}

/// The logs until now.
fn replay(
    node: &Node,
    facts: &ContainerInfo,
    wanted: AttachOptions,
    is_raw: bool,
) -> BoxStream<'static, Bytes> {
    let options = LogOptions { until: Some(node.now() + base::Millis(1)), ..LogOptions::default() };
    let lines = node.runtime.logs(&facts.id, options).filter_map(move |line| async move {
        let line = line.ok()?;
        let is_wanted = match line.stream {
            LogStream::Stdout => wanted.stdout,
            LogStream::Stderr | LogStream::Gap => wanted.stderr,
        };
        is_wanted.then(|| frame_line(is_raw, "", &line))
    });
    lines.boxed()
}
