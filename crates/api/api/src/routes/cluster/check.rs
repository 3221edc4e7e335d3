//! `/shoal/networks/check`.
//!
//! Owns: the lines of a check. Does not know: how paths are looked at.
//! Invariant: a path comes when all nodes of its network have answered, or their time is over.

use docker_api::object::{CheckLine, CheckProgress, CheckedPath, TunnelStatus};
use docker_api::{Answer, ApiRequest};
use futures::StreamExt;
use manager::Turn;
use manager::api::{self, CheckItem};

/// Has the nodes look at their paths; `network` may be named several times, and not at all.
pub(crate) async fn paths(turn: Turn, request: ApiRequest) -> Answer {
    let names = request.query.all("network").map(str::to_owned).collect();
    let only_bad = request.query.strict_flag("onlyBad")?;
    let items = turn.check_networks(names, only_bad).await?;
    Ok(docker_api::lines(items.map(|item| match item {
        CheckItem::Progress { asked, answered } => {
            let progress = Some(CheckProgress { asked, answered });
            CheckLine { progress, ..CheckLine::default() }
        }
        CheckItem::Path(path) => CheckLine { path: Some(shown(*path)), ..CheckLine::default() },
    })))
}

fn shown(path: api::CheckedPath) -> CheckedPath {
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
        tunnel: path.tunnel.map(TunnelStatus::from),
    }
}
