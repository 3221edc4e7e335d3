//! `/shoal/containers/{id}/run`: starts a one-off command, and attaches the client to it.

use std::sync::Arc;

use docker_api::{ApiRequest, ApiResult};
use interfaces::runtime_faults::{FaultStyle, OrFault};
use node::Node;
use runtime::AttachOptions;
use types::Fault;

use super::containers::find;
use crate::attach::{DetachKeys, OnDisconnect, attach_client};

pub(crate) async fn start(node: Arc<Node>, mut request: ApiRequest) -> ApiResult {
    let facts = find(&node, &request.parameter)?;
    let hijack = request.hijack().ok_or_else(|| Fault::invalid("Upgrade", "set it to tcp"))?;
    let stdin = request.query.flag("stdin");

    let wanted = AttachOptions { stdin, stdout: true, stderr: true, recent: true, lossless: true };
    let streams = node.runtime.start_one_off(&facts.id, wanted).await.or_fault(FaultStyle::Node)?;

    // A change of leader breaks the connection, which must not interrupt a migration.
    let tty = facts.tty;
    let abandoned = match (tty, stdin) {
        (true, true) => OnDisconnect::HangUp { typed_into: true },
        (true, false) => OnDisconnect::KeepRunning,
        (false, _) => OnDisconnect::KeepRunningAndMarkEnd,
    };
    let (response, taken) = hijack.accept(docker_api::output_content_type(tty));
    tokio::spawn(async move {
        if let Some(client) = taken.await {
            attach_client(client, streams, tty, DetachKeys::none(), abandoned, async {}).await;
        }
    });
    Ok(response)
}
