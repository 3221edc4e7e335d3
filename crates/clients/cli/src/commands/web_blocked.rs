//! Warns about the routes that a command has left blocked.

use docker_api::object::WebRouteSummary;

use crate::client::Daemon;
use crate::output::printable;

const BLOCKED: &str = "blocked";

/// A warning is no reason to fail a command.
pub(super) async fn routes(daemon: &mut Daemon) -> Vec<WebRouteSummary> {
    daemon.get("/shoal/web").await.unwrap_or_default()
}

/// Leaves out the routes that are blocked in `before` too.
pub(super) async fn warn(daemon: &mut Daemon, before: &[WebRouteSummary]) {
    let known = warnings(before);
    for warning in warnings(&routes(daemon).await).iter().filter(|it| !known.contains(it)) {
        eprintln!("WARNING: {}", printable(warning));
    }
}

fn warnings(routes: &[WebRouteSummary]) -> Vec<String> {
    let describe = |it: &WebRouteSummary| {
        format!("{}{} is not served: run `shoal explain {}`", it.host, it.path, it.service)
    };
    routes
        .iter()
        .filter(|it| it.target == BLOCKED && !it.service.is_empty())
        .map(describe)
        .collect()
}
