//! Builds the agent with the real runtime, network and clock.

use agent::{Agent, AgentHandle, GrpcDialer};
use anyhow::Result;
use clock::SystemClock;
use futures::future::BoxFuture;
use node_network::NodeNetwork;
use runtime::ContainerRuntime;
use tokio::sync::watch;

pub type AgentOptions = agent::AgentOptions<ContainerRuntime, NodeNetwork, SystemClock, GrpcDialer>;

/// Returns an agent that starts when the future is polled and runs until `stopped`.
///
/// # Errors
/// Fails if the node's own record cannot be read.
pub fn agent(
    options: AgentOptions,
    stopped: watch::Receiver<bool>,
) -> Result<(BoxFuture<'static, ()>, AgentHandle)> {
    let (agent, handle) = Agent::new(options)?;
    let run = async move {
        if let Err(error) = agent.run(stopped).await {
            tracing::error!(error = %base::chain(&error), "the agent has stopped");
        }
    };
    Ok((Box::pin(run), handle))
}
