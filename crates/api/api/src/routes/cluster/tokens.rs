//! `/shoal/tokens`. A token is returned once, when it is created.

use base::Millis;
use docker_api::object::{CreatedToken, TokenRequest, TokenSummary};
use docker_api::{ApiRequest, ApiResult};
use manager::ClusterRequest;
use manager::api::TokenSpec;
use types::{ApiToken, Fault, Permission};

use crate::server::set_object_name;

pub(crate) async fn list(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    let summary = |token: &ApiToken| TokenSummary {
        name: token.name.clone(),
        role: token.role.permission.name().to_owned(),
        stacks: token.role.stacks.iter().flatten().cloned().collect(),
        hosts: token.hosts.iter().cloned().collect(),
        quota: token.quota,
        created_by: token.created_by.clone(),
        created_at: token.created,
        expires_at: token.expires,
    };
    Ok(docker_api::json(&cluster.view.tokens().map(summary).collect::<Vec<_>>()))
}

pub(crate) async fn create(cluster: ClusterRequest, mut request: ApiRequest) -> ApiResult {
    let TokenRequest { name, role, stacks, hosts, lifetime_ms, quota } = request.json().await?;
    set_object_name(&request, &name);
    let roles = [Permission::View, Permission::Deploy, Permission::Admin];
    let permission = roles.into_iter().find(|known| known.name() == role);
    let permission =
        permission.ok_or_else(|| Fault::invalid("Role", "use view, deploy or admin"))?;
    let stacks = stacks.into_iter().collect();
    let spec = TokenSpec { name, permission, stacks, hosts, lifetime: Millis(lifetime_ms), quota };
    let token = cluster.create_token(spec).await?;
    Ok(docker_api::created(&CreatedToken { token }))
}

pub(crate) async fn remove(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    cluster.remove_token(&request.parameter).await?;
    Ok(docker_api::no_content())
}
