//! `POST /containers/{id}/attach`, with log replay. A client that attaches before the start misses
//! no output.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;

use bytes::Bytes;
use docker_api::{ApiRequest, ApiResult, StdStream};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use interfaces::runtime::{ContainerBackend, LogOptions, LogStream};
use node::Node;
use runtime::{AttachOptions, ContainerInfo, InputWriter, OutputReader};
use tokio::io::AsyncWriteExt;
use types::Fault;

use super::find;
use super::{find_running, refuse_paused};
use crate::attach::{self, DetachKeys, OnDisconnect};
use crate::routes::node::system::is_running;
use crate::routes::{fault, run_to_completion};

type Streams = BoxFuture<'static, Option<(OutputReader, InputWriter)>>;

pub(crate) async fn streams(node: Arc<Node>, mut request: ApiRequest) -> ApiResult {
    let facts = find(&node, &request.parameter)?;
    refuse_paused(&facts, "attach")?;
    let keys = DetachKeys::parse(request.query.get("detachKeys"))?;
    let flag = |name: &str| request.query.flag(name);
    let follows = flag("stream");
    let tty = facts.tty;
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
        past = replay(&node, &facts, wanted);
    }
    node.events.container(&facts, "attach", &[]);
    let live = match follows {
        true => run_to_completion(live(node, facts.id, wanted)).await?,
        false => ready(None).boxed(),
    };
    let kind = docker_api::output_content_type(tty);
    let Some(hijack) = request.hijack() else {
        let live = live.into_stream().filter_map(ready);
        let live = live.flat_map(move |streams| attach::output(streams, tty));
        return Ok(docker_api::stream(kind, past.map(Ok::<_, Infallible>).chain(live)));
    };
    let (response, taken) = hijack.accept(kind);
    tokio::spawn(async move {
        let mut client = taken.await?;
        while let Some(bytes) = past.next().await {
            client.write_all(&bytes).await.ok()?;
        }
        let Some(streams) = live.await else { return client.shutdown().await.ok() };
        let keys = if tty { keys } else { DetachKeys::none() };
        attach::attach_client(client, streams, tty, keys, OnDisconnect::KeepRunning).await;
        Some(())
    });
    Ok(response)
}

async fn live(node: Arc<Node>, id: String, wanted: AttachOptions) -> Result<Streams, Fault> {
    if let Some(container) = node.containers.get(&id) {
        return Ok(node.containers.attach(&container, wanted).await?.map(Result::ok).boxed());
    }
    find_running(&node, &id)?;
    let streams = node.runtime.attach(&id, wanted).await.map_err(|error| fault(&error))?;
    Ok(ready(Some(streams)).boxed())
}

/// The logs until now.
fn replay(node: &Node, facts: &ContainerInfo, wanted: AttachOptions) -> BoxStream<'static, Bytes> {
    let tty = facts.tty;
    let options = LogOptions { until: Some(node.now() + base::Millis(1)), ..LogOptions::default() };
    let lines = node.runtime.logs(&facts.id, options).filter_map(move |line| async move {
        let line = line.ok()?;
        let (stream, is_wanted) = match line.stream {
            LogStream::Stdout => (StdStream::Stdout, wanted.stdout),
            LogStream::Stderr => (StdStream::Stderr, wanted.stderr),
        };
        is_wanted.then(|| docker_api::output(tty, stream, &[&line.data]))
    });
    lines.boxed()
}
