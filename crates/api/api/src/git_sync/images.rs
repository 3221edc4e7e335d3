//! Makes a commit wait for an image that doesn't exist yet, since commits often arrive first.

use docker_api::object::DeploySteps;
use docker_api::percent_encode;
use futures::StreamExt;
use manager::ClusterRequest;
use types::{ErrorCode, Fault};

use crate::routes::node_queries::{QueryFailure, ask_nodes};

/// Fails if no node has an image that its registry doesn't have either.
pub(super) async fn check(cluster: &ClusterRequest, plan: &DeploySteps) -> Result<(), Fault> {
    for image in &plan.missing_images {
        let path = format!("/shoal/node/has-image?name={}", percent_encode(image));
        let mut answers = ask_nodes::<bool>(cluster, "", path)?;
        let mut may_exist = false;
        while !may_exist && let Some(answer) = answers.next().await {
            may_exist = match answer {
                Ok((_, has_image)) => has_image,
                // A node that doesn't respond can't run a task either.
                Err(error) => matches!(error.failure, QueryFailure::OlderRelease),
            };
        }

        if !may_exist {
            let message = format!(
                "waiting for image {image}, which is neither in its registry nor on a node: the \
                 commit will be deployed at the first poll after the image is pushed"
            );
            return Err(Fault::new(ErrorCode::FailedPrecondition, message));
        }
    }
    Ok(())
}
