//! `/secrets` and `/configs`. The legacy gRPC API has no equivalent.

use std::sync::Arc;

use docker_api::object::{Created, SecretOrConfigObject, SecretOrConfigRequest};
use docker_api::{ApiRequest, ApiResult};
use manager::ClusterRequest;
use manager::api::find;
use state::Snapshot;
use types::labels::LabelObject;
use types::{Fault, SecretOrConfig, SecretOrConfigKind};

use crate::server::set_object_name;
use crate::token_access;
use crate::viewer;

const FILTERS: &[&str] = &["id", "label", "name", "names"];

/// The same handlers for both kinds.
macro_rules! of_kind {
    ($module:ident, $kind:expr) => {
        pub(crate) mod $module {
            use super::{ApiRequest, ApiResult, ClusterRequest, SecretOrConfigKind};

            const KIND: SecretOrConfigKind = $kind;

            pub(crate) async fn list(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
                super::list(&cluster, &request, KIND)
            }

            pub(crate) async fn get(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
                super::get(&cluster, &request, KIND)
            }

            pub(crate) async fn create(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
                super::create(cluster, request, KIND).await
            }

            pub(crate) async fn update(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
                super::update(cluster, request, KIND).await
            }

            pub(crate) async fn compare(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
                super::compare(cluster, request, KIND).await
            }

            pub(crate) async fn remove(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
                super::remove(cluster, request, KIND).await
            }
        }
    };
}

of_kind!(secrets, SecretOrConfigKind::Secret);
of_kind!(configs, SecretOrConfigKind::Config);

fn list(cluster: &ClusterRequest, request: &ApiRequest, kind: SecretOrConfigKind) -> ApiResult {
    let filters = request.query.filters(FILTERS)?;
    let listed = |object: &&Arc<SecretOrConfig>| {
        object.kind == kind
            && token_access::is_visible_or_shared(&cluster.caller, &object.spec.labels)
            && filters.prefix("id", &object.id.to_string())
            && filters.any("name", |part| object.spec.name.contains(part))
            && filters.exact("names", &object.spec.name)
            && filters
                .labels("label", &viewer::resource_labels_for(&cluster.caller, &object.spec.labels))
    };
    let objects: Vec<SecretOrConfigObject> = cluster
        .view
        .secrets_and_configs()
        .filter(listed)
        .map(|object| for_caller(cluster, object))
        .collect();
    Ok(docker_api::list(objects.into_iter()))
}

fn get(cluster: &ClusterRequest, request: &ApiRequest, kind: SecretOrConfigKind) -> ApiResult {
    Ok(docker_api::json(&for_caller(cluster, resolve(&cluster.view, kind, &request.parameter)?)))
}

fn for_caller(cluster: &ClusterRequest, object: &SecretOrConfig) -> SecretOrConfigObject {
    let mut shown = SecretOrConfigObject::from_record(object);
    if !viewer::sees_resource(&cluster.caller, &object.spec.labels) {
        shown.spec = viewer::secret_or_config(shown.spec);
    }
    shown
}

pub(crate) fn resolve<'a>(
    view: &'a Snapshot,
    kind: SecretOrConfigKind,
    reference: &str,
) -> Result<&'a Arc<SecretOrConfig>, Fault> {
    let by_id = reference.parse().ok().and_then(|id| view.data(id));
    let known = by_id.filter(|object| object.kind == kind);
    if let Some(object) = known.or_else(|| view.secret_or_config_by_name(kind, reference)) {
        return Ok(object);
    }
    let begins = |object: &&Arc<SecretOrConfig>| {
        object.kind == kind && !reference.is_empty() && object.id.to_string().starts_with(reference)
    };
    find::exactly_one(kind.name(), reference, view.secrets_and_configs().filter(begins))
}

async fn create(
    cluster: ClusterRequest,
    mut request: ApiRequest,
    kind: SecretOrConfigKind,
) -> ApiResult {
    let spec = request.json::<SecretOrConfigRequest>().await?.into_spec(None)?;
    set_object_name(&request, &spec.name);
    let warning = docker_api::label_warning(label_object(kind), &spec.labels);
    let id = cluster.create_secret_or_config(kind, spec).await?.to_string();
    Ok(docker_api::with_warning(docker_api::created(&Created { id, warnings: None }), warning))
}

pub(crate) fn label_object(kind: SecretOrConfigKind) -> LabelObject {
    match kind {
        SecretOrConfigKind::Secret => LabelObject::Secret,
        SecretOrConfigKind::Config => LabelObject::Config,
    }
}

async fn update(
    cluster: ClusterRequest,
    mut request: ApiRequest,
    kind: SecretOrConfigKind,
) -> ApiResult {
    let expect = request.query.version(kind.name())?;
    let object = Arc::clone(resolve(&cluster.view, kind, &request.parameter)?);
    let mut spec = request.json::<SecretOrConfigRequest>().await?.into_spec(Some(&object.spec))?;
    if spec.name.is_empty() {
        spec.name.clone_from(&object.spec.name);
    }

    let warning = docker_api::label_warning(label_object(kind), &spec.labels);
    replace(&cluster, &object, expect, spec).await?;
    Ok(docker_api::with_warning(docker_api::empty(), warning))
}

pub(crate) async fn replace(
    cluster: &ClusterRequest,
    object: &SecretOrConfig,
    expect: u64,
    spec: types::SecretOrConfigSpec,
) -> Result<(), Fault> {
    // Other callers can't update these secrets at all, and get that error instead.
    if object.kind == SecretOrConfigKind::Secret && cluster.caller.is_admin() {
        crate::git_sync::secrets::check_update(&cluster.view, &spec)?;
    }
    cluster.update_secret_or_config(object.id, expect, spec).await
}

/// Says whether an update with this body would change anything. A digest in a label would do the
/// same, and let every reader of labels guess a password.
async fn compare(
    cluster: ClusterRequest,
    mut request: ApiRequest,
    kind: SecretOrConfigKind,
) -> ApiResult {
    let object = Arc::clone(resolve(&cluster.view, kind, &request.parameter)?);
    let spec = request.json::<SecretOrConfigRequest>().await?.into_spec(Some(&object.spec))?;
    // A deploy must send the content again to a service that was rolled back to an older one.
    let is_equal = spec == object.spec && !cluster.view.has_user_of_old_content(&object);
    Ok(docker_api::json(&docker_api::object::ContentComparison { equal: is_equal }))
}

async fn remove(
    cluster: ClusterRequest,
    request: ApiRequest,
    kind: SecretOrConfigKind,
) -> ApiResult {
    let object = resolve(&cluster.view, kind, &request.parameter)?;
    cluster.remove_secret_or_config(object.id).await?;

    let mounts = |task: &types::TaskSpec| task.container.files().any(|it| it.id == object.id);
    let warning = cluster.lost_releases_warning(mounts);
    Ok(docker_api::with_warning(docker_api::no_content(), warning))
}

#[cfg(test)]
mod tests {
    use base::{Id, Timestamp};
    use types::{ObjectMeta, SecretOrConfigId};

    use super::*;

    /// A secret whose name is `name`; `number` is its id.
    fn object(number: u128, kind: SecretOrConfigKind, name: &str) -> SecretOrConfig {
        let spec =
            types::SecretOrConfigSpec { name: name.into(), ..types::SecretOrConfigSpec::default() };
        let id = SecretOrConfigId(Id::from_u128(number).unwrap());
        let meta = ObjectMeta::default();
        SecretOrConfig { id, kind, meta, spec, content_version: 0, content_changes: 0 }
    }

    #[test]
    fn an_id_wins_over_a_name_and_a_name_over_an_id_prefix() {
        let item = object(1, SecretOrConfigKind::Secret, "one");
        let id = item.id.to_string();
        let named_so = object(2, SecretOrConfigKind::Secret, &id);
        let short = object(3, SecretOrConfigKind::Secret, &id[..4]);
        let config = object(4, SecretOrConfigKind::Config, "a");
        let other = config.id.to_string();
        let mut restore = state::SnapshotBuilder::new(1, Timestamp::ZERO);
        [item, named_so, short, config]
            .into_iter()
            .for_each(|object| restore.secret_or_config(object));
        let view = restore.finish().unwrap();
        let name = |text: &str| {
            resolve(&view, SecretOrConfigKind::Secret, text).map(|object| object.spec.name.clone())
        };
        assert_eq!(name(&id).unwrap(), "one");
        assert_eq!(name(&id[..4]).unwrap(), id[..4]);
        assert!(name(&id[..5]).unwrap_err().message.contains("ambiguous"));
        assert!(name(&other).unwrap_err().message.contains("not found"), "that is a config's");
    }
}
