//! `/shoal/tokens`. A token is returned once, when it is created.

use base::Millis;
use docker_api::object::{CreatedToken, Grant, TokenRequest, TokenSummary};
use docker_api::{ApiRequest, ApiResult};
use manager::ClusterRequest;
use manager::api::TokenSpec;
use types::{ApiToken, Fault, Grants, Permission, StackScope};

use crate::server::set_object_name;

fn shown_grant((role, stacks): (Permission, &StackScope)) -> Grant {
    Grant { role: role.name().to_owned(), stacks: stacks.names().cloned().collect() }
}

pub(super) fn shown_grants(grants: &Grants) -> Vec<Grant> {
    grants.iter().map(shown_grant).collect()
}

pub(super) fn read_grants(grants: Vec<Grant>) -> Result<Grants, Fault> {
    let grant = |Grant { role, stacks }| {
        let role = Permission::named(&role).filter(|role| *role > Permission::Open);
        let role = role.ok_or_else(|| Fault::invalid("Role", "use view, deploy or admin"))?;
        Ok((role, StackScope::from_list(stacks)))
    };
    grants.into_iter().map(grant).collect()
}

pub(crate) async fn list(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    let summary = |token: &ApiToken| TokenSummary {
        name: token.name.clone(),
        role: shown_grant(token.grants.highest()).role,
        stacks: shown_grant(token.grants.highest()).stacks,
        grants: shown_grants(&token.grants),
        hosts: token.hosts.iter().cloned().collect(),
        quota: token.quota,
        created_by: token.created_by.clone(),
        created_at: token.created,
        expires_at: token.expires,
    };
    Ok(docker_api::json(&cluster.view.created_tokens().map(summary).collect::<Vec<_>>()))
}

pub(crate) async fn create(cluster: ClusterRequest, mut request: ApiRequest) -> ApiResult {
    let TokenRequest { name, role, stacks, mut grants, hosts, lifetime_ms, quota } =
        request.json().await?;
    set_object_name(&request, &name);
    if grants.is_empty() || !role.is_empty() || !stacks.is_empty() {
        grants.push(Grant { role, stacks });
    }

    let grants = read_grants(grants)?;
    let spec = TokenSpec { name, grants, hosts, lifetime: Millis(lifetime_ms), quota };
    let token = cluster.create_token(spec).await?;
    Ok(docker_api::created(&CreatedToken { token }))
}

pub(crate) async fn remove(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    cluster.remove_token(&request.parameter).await?;
    Ok(docker_api::no_content())
}
