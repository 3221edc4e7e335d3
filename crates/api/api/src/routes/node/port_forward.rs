//! `/shoal/containers/{id}/port-forward`: connects the client to a TCP port of a container.

use std::sync::Arc;
use std::time::Duration;

use docker_api::{ApiRequest, ApiResult};
use interfaces::runtime::ContainerBackend;
use interfaces::runtime_faults::{FaultStyle, OrFault};
use node::Node;
use tokio::sync::Semaphore;
use types::{ErrorCode, Fault};

use super::containers::find_running;
use super::set_object_name;

const CONNECTIONS_MAX: usize = 256;
/// How long a client has to read the remaining data after the container has exited.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The limit protects the file descriptors of the whole process.
static CONNECTIONS: Semaphore = Semaphore::const_new(CONNECTIONS_MAX);

pub(crate) async fn connect(node: Arc<Node>, mut request: ApiRequest) -> ApiResult {
    let port = request.query.number::<u16>("port")?.filter(|port| *port != 0);
    let port = port.ok_or_else(|| Fault::invalid("port", "specify a port from 1 to 65535"))?;
    let facts = find_running(&node, &request.parameter)?;
    set_object_name(&request, &format!("{}:{port}", facts.name));
    let hijack = request.hijack().ok_or_else(|| Fault::invalid("Upgrade", "set it to tcp"))?;

    let permit = CONNECTIONS.try_acquire().map_err(|_| {
        let message = format!("the node already forwards {CONNECTIONS_MAX} connections");
        Fault::new(ErrorCode::Conflict, message).hint("close some of them")
    })?;
    let mut server =
        node.runtime.connect_to_port(&facts.id, port).await.or_fault(FaultStyle::Node)?;

    let awake = facts.service().map(|service| node.network.web().keep_awake(service));

    let (response, taken) = hijack.accept("application/octet-stream");
    tokio::spawn(async move {
        let _permit = permit;
        let _awake = awake;
        let Some(mut client) = taken.await else { return };
        // An open socket would keep the network namespace of a removed container alive.
        let exited = async {
            let _ = node.runtime.wait(&facts.id).await;
            tokio::time::sleep(DRAIN_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            _ = tokio::io::copy_bidirectional(&mut client, &mut server) => {}
            () = exited => {}
        }
    });
    Ok(response)
}
