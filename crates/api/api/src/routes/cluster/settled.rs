//! Lets the test harness wait until the cluster has settled. Only debug builds have this route.

use std::time::Duration;

use docker_api::{ApiRequest, ApiResult};
use manager::ClusterRequest;
use types::{ErrorCode, Fault};

/// The harness repeats the request, so that it notices a change of leader.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Succeeds once every node that isn't down has applied the networks of the current state.
pub(crate) async fn wait(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    match cluster.api.wait_for_nodes(cluster.view.index(), WAIT_MAX).await {
        true => Ok(docker_api::no_content()),
        false => Err(Fault::new(ErrorCode::TimedOut, "some nodes are behind")),
    }
}
