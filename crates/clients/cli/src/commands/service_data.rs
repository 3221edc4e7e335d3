//! `shoal service accept-data`.

use docker_api::percent_encode;
use http::Method;

use super::service::{Switch, restart};
use crate::args::service_options::Waiting;
use crate::client::Daemon;
use crate::error::CliError;

#[derive(clap::Args, Debug)]
pub(crate) struct AcceptData {
    /// The node that has the service's directories now, if that is another one
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    #[command(flatten)]
    waiting: Waiting,
    /// Service name or ID
    service: String,
    /// Accept only the directory at this path on the host; with --node, all directories of its
    /// replica; required if several replicas have their own
    path: Option<String>,
}

pub(super) async fn accept(daemon: &mut Daemon, args: AcceptData) -> Result<(), CliError> {
    let AcceptData { service, path, node, waiting } = args;
    let [name, path, node] = [Some(&service), path.as_ref(), node.as_ref()]
        .map(|text| percent_encode(text.map_or("", String::as_str)));
    let route = format!("/shoal/services/{name}/accept-data?path={path}&node={node}");
    daemon.execute(Method::POST, &route).await?;
    restart(daemon, &Switch { services: vec![service], waiting }).await
}
