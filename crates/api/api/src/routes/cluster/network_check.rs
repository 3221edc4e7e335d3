//! `/shoal/networks/check`: streams the results of a network check.
//!
//! A network's paths are sent once all its nodes have responded or timed out.

use docker_api::object::{CheckLine, CheckProgress, CheckedPath, TunnelStatus};
use docker_api::{ApiRequest, ApiResult};
use futures::StreamExt;
use manager::ClusterRequest;
use manager::api::{self, CheckItem};

/// `network` may be given several times. Without it, all networks are checked.
pub(crate) async fn paths(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let names: Vec<String> = request.query.all("network").map(str::to_owned).collect();
    let only_bad = request.query.strict_flag("onlyBad")?;
    let items = cluster.api.check_networks(&names, only_bad)?;
    Ok(docker_api::json_lines(items.map(|item| match item {
        CheckItem::Progress { asked: requested, answered: responded } => {
            let progress = Some(CheckProgress { asked: requested, answered: responded });
            CheckLine { progress, ..CheckLine::default() }
        }
        CheckItem::Path(path) => CheckLine { path: Some(to_api(*path)), ..CheckLine::default() },
    })))
}

fn to_api(path: api::CheckedPath) -> CheckedPath {
    CheckedPath {
        network: path.network,
        node: path.node,
        peer: path.peer,
        address: path.address,
        loss_percent: path.loss_percent,
        round_trip_us: path.round_trip_us,
        mtu: path.mtu,
        mtu_wanted: path.mtu_wanted,
        problem: path.problem,
        peer_down: path.is_peer_down,
        tunnel: path.tunnel.map(TunnelStatus::from),
    }
}
