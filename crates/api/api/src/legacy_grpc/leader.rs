//! Sends writes, log requests and network checks to a leader that still runs the first release.
//!
//! A change that release has no call for is rejected completely.

use base::Id;
use futures::StreamExt as _;
use futures::future::{BoxFuture, ready};
use manager::api::{CheckStream, LogRequest, LogStream, cluster_record};
use manager::{ClusterApi, LegacyLeader};
use state::{Change, Snapshot};
use tonic::transport::Channel;
use tonic::{Response, Status};
use types::{ErrorCode, Fault, NodeRole};
use wire::v1;
use wire::v1::control_client::ControlClient;
use wire::{id_bytes, status_to_fault};

use super::views;

/// A client for the leader, while a cluster is upgraded from the first release.
pub(crate) struct LegacyLeaderClient {
    client: ControlClient<Channel>,
    view: Snapshot,
}

impl LegacyLeaderClient {
    pub(crate) fn connect(cluster: &ClusterApi, address: &str) -> Result<Self, Fault> {
        let client = ControlClient::new(cluster.leader().channel(address)?)
            .max_encoding_message_size(wire::MESSAGE_BYTES_MAX);
        Ok(Self { client, view: cluster.snapshot() })
    }

    async fn change(&self, changes: Vec<Change>) -> Result<Option<Id>, Fault> {
        let mut client = self.client.clone();
        let pools = changes.iter().find_map(|change| match change {
            Change::AddAddressPools(pools) => Some(pools.clone()),
            _ => None,
        });
        // The leader adds the other changes of a write itself.
        let Some(first) = changes.into_iter().next() else { return Ok(None) };
        match first {
            Change::CreateService { spec, .. } => {
                let request = v1::CreateServiceRequest { spec: Some((&*spec).into()) };
                let created = done(client.create_service(request).await)?;
                wire::id(&created.id, "id").map(Some)
            }
            Change::UpdateService { id, expect, spec } => {
                let id = id_bytes(id.0);
                let spec = Some((&*spec).into());
                let request = v1::UpdateServiceRequest { id, spec_version: expect, spec };
                done(client.update_service(request).await).map(|_| None)
            }
            Change::RemoveService(id) => {
                done(client.remove_service(named(&id)).await).map(|_| None)
            }
            Change::UpdateNode { id, expect, spec } => {
                let id = id_bytes(id.0);
                let spec = Some((&spec).into());
                let request = v1::UpdateNodeRequest { id, spec_version: expect, spec };
                done(client.update_node(request).await).map(|_| None)
            }
            Change::RemoveNode(id) => {
                // Whether force is needed was checked already.
                let request = v1::RemoveNodeRequest { r#ref: id.to_string(), force: true };
                done(client.remove_node(request).await).map(|_| None)
            }
            Change::CreateNetwork { spec, .. } => {
                let request = v1::CreateNetworkRequest { spec: Some((&*spec).into()) };
                let created = done(client.create_network(request).await)?;
                wire::id(&created.id, "id").map(Some)
            }
            Change::RemoveNetwork(id) => {
                done(client.remove_network(named(&id)).await).map(|_| None)
            }
            Change::UpdateCluster { expect, spec } => {
                let request = v1::UpdateClusterRequest {
                    spec_version: expect,
                    spec: Some((&*spec).into()),
                    add_address_pools: pools.unwrap_or_default(),
                };
                done(client.update_cluster(request).await).map(|_| None)
            }
            Change::SetJoinTokens { worker, .. } => {
                let role = match worker == cluster_record(&self.view)?.worker_token {
                    true => NodeRole::Manager,
                    false => NodeRole::Worker,
                };
                let request = v1::RotateJoinTokenRequest { role: role as i32 };
                done(client.rotate_join_token(request).await).map(|_| None)
            }
            Change::RotateNetworkKey { .. } => {
                let request = v1::RotateNetworkKeyRequest {};
                done(client.rotate_network_key(request).await).map(|_| None)
            }
            _ => {
                let message = "the leader runs an older release that does not support this";
                Err(Fault::new(ErrorCode::Unavailable, message)
                    .hint("try again after upgrading all managers"))
            }
        }
    }
}

impl LegacyLeader for LegacyLeaderClient {
    fn write(&self, changes: Vec<Change>) -> BoxFuture<'_, Result<Option<Id>, Fault>> {
        Box::pin(self.change(changes))
    }

    fn logs(&self, request: LogRequest) -> BoxFuture<'_, Result<LogStream, Fault>> {
        let LogRequest { targets: services, follow, tail, since, until } = request;
        let request = v1::LogsRequest { services, follow, tail, since, until };
        let mut client = self.client.clone();
        Box::pin(async move {
            let items = done(client.logs(request).await)?;
            let item = |item: Result<_, Status>| match item {
                Ok(item) => views::read_log_item(item).transpose(),
                Err(status) => Some(Err(status_to_fault(&status))),
            };
            let items: LogStream = items.filter_map(move |entry| ready(item(entry))).boxed();
            Ok(items)
        })
    }

    fn check_networks(
        &self,
        refs: Vec<String>,
        only_bad: bool,
    ) -> BoxFuture<'_, Result<CheckStream, Fault>> {
        let mut client = self.client.clone();
        Box::pin(async move {
            let request = v1::CheckNetworksRequest { refs, only_bad };
            let items = done(client.check_networks(request).await)?;
            let item = |item: Result<_, Status>| item.ok().and_then(views::read_check_item);
            let items: CheckStream = items.filter_map(move |entry| ready(item(entry))).boxed();
            Ok(items)
        })
    }
}

fn named(id: &impl std::fmt::Display) -> v1::ObjectRef {
    v1::ObjectRef { r#ref: id.to_string() }
}

fn done<T>(response: Result<Response<T>, Status>) -> Result<T, Fault> {
    response.map(Response::into_inner).map_err(|status| status_to_fault(&status))
}
