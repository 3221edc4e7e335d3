//! `/secrets` and `/configs`. The legacy gRPC API has no equivalent.

use std::sync::Arc;

use docker_api::object::{Created, Data, DataSpec};
use docker_api::{Answer, ApiRequest};
use manager::Turn;
use manager::api::find;
use state::Snapshot;
use types::{DataFile, DataKind, Fault};

use crate::server::about;

const FILTERS: &[&str] = &["id", "label", "name", "names"];

/// The same handlers for both kinds.
macro_rules! of_kind {
    ($module:ident, $kind:expr) => {
        pub(crate) mod $module {
            use super::{Answer, ApiRequest, DataKind, Turn};

            const KIND: DataKind = $kind;

            pub(crate) async fn list(turn: Turn, request: ApiRequest) -> Answer {
                super::list(&turn, &request, KIND)
            }

            pub(crate) async fn get(turn: Turn, request: ApiRequest) -> Answer {
                super::get(&turn, &request, KIND)
            }

            pub(crate) async fn create(turn: Turn, request: ApiRequest) -> Answer {
                super::create(turn, request, KIND).await
            }

            pub(crate) async fn update(turn: Turn, request: ApiRequest) -> Answer {
                super::update(turn, request, KIND).await
            }

            pub(crate) async fn compare(turn: Turn, request: ApiRequest) -> Answer {
                super::compare(turn, request, KIND).await
            }

            pub(crate) async fn remove(turn: Turn, request: ApiRequest) -> Answer {
                super::remove(turn, request, KIND).await
            }
        }
    };
}

of_kind!(secrets, DataKind::Secret);
of_kind!(configs, DataKind::Config);

fn list(turn: &Turn, request: &ApiRequest, kind: DataKind) -> Answer {
    let filters = request.query.filters(FILTERS)?;
    let listed = |object: &&Arc<DataFile>| {
        object.kind == kind
            && filters.prefix("id", &object.id.to_string())
            && filters.any("name", |part| object.spec.name.contains(part))
            && filters.exact("names", &object.spec.name)
            && filters.labels("label", &object.spec.labels)
    };
    let objects: Vec<Data> =
        turn.view.data_files().filter(listed).map(|object| Data::of(object)).collect();
    Ok(docker_api::list(objects.into_iter()))
}

fn get(turn: &Turn, request: &ApiRequest, kind: DataKind) -> Answer {
    Ok(docker_api::json(&Data::of(found(&turn.view, kind, &request.parameter)?)))
}

fn found<'a>(
    view: &'a Snapshot,
    kind: DataKind,
    reference: &str,
) -> Result<&'a Arc<DataFile>, Fault> {
    let by_id = reference.parse().ok().and_then(|id| view.data(id));
    let known = by_id.filter(|object| object.kind == kind);
    if let Some(object) = known.or_else(|| view.data_by_name(kind, reference)) {
        return Ok(object);
    }
    let begins = |object: &&Arc<DataFile>| {
        object.kind == kind && !reference.is_empty() && object.id.to_string().starts_with(reference)
    };
    find::one(kind.name(), reference, view.data_files().filter(begins))
}

async fn create(turn: Turn, mut request: ApiRequest, kind: DataKind) -> Answer {
    let spec = request.json::<DataSpec>().await?.read(None)?;
    about(&request, &spec.name);
    let id = turn.create_data(kind, spec).await?.to_string();
    Ok(docker_api::created(&Created { id, warnings: None }))
}

async fn update(turn: Turn, mut request: ApiRequest, kind: DataKind) -> Answer {
    let expect = request.query.version(kind.name())?;
    let object = Arc::clone(found(&turn.view, kind, &request.parameter)?);
    let mut spec = request.json::<DataSpec>().await?.read(Some(&object.spec.content))?;
    if spec.name.is_empty() {
        spec.name.clone_from(&object.spec.name);
    }
    turn.update_data(object.id, expect, spec).await?;
    Ok(docker_api::empty())
}

/// Says whether an update with this body would change anything. A digest in a label would do the
/// same, and let every reader of labels guess a password.
async fn compare(turn: Turn, mut request: ApiRequest, kind: DataKind) -> Answer {
    let object = Arc::clone(found(&turn.view, kind, &request.parameter)?);
    let spec = request.json::<DataSpec>().await?.read(Some(&object.spec.content))?;
    Ok(docker_api::json(&serde_json::json!({ "Equal": spec == object.spec })))
}

async fn remove(turn: Turn, request: ApiRequest, kind: DataKind) -> Answer {
    turn.remove_data(found(&turn.view, kind, &request.parameter)?.id).await?;
    Ok(docker_api::no_content())
}

#[cfg(test)]
mod tests {
    use base::{Id, Timestamp};
    use types::{DataId, Meta};

    use super::*;

    /// A secret whose name is `name`; `number` is its id.
    fn object(number: u128, kind: DataKind, name: &str) -> DataFile {
        let spec = types::DataSpec { name: name.into(), ..types::DataSpec::default() };
        let id = DataId(Id::from_u128(number).unwrap());
        DataFile { id, kind, meta: Meta::default(), spec, content_version: 0 }
    }

    #[test]
    fn an_id_wins_over_a_name_and_a_name_over_the_beginning_of_an_id() {
        let one = object(1, DataKind::Secret, "one");
        let id = one.id.to_string();
        let named_so = object(2, DataKind::Secret, &id);
        let short = object(3, DataKind::Secret, &id[..4]);
        let config = object(4, DataKind::Config, "a");
        let other = config.id.to_string();
        let mut restore = state::Restore::new(1, Timestamp::ZERO);
        [one, named_so, short, config].into_iter().for_each(|object| restore.data(object));
        let view = restore.finish().unwrap();
        let name = |text: &str| {
            found(&view, DataKind::Secret, text).map(|object| object.spec.name.clone())
        };
        assert_eq!(name(&id).unwrap(), "one");
        assert_eq!(name(&id[..4]).unwrap(), id[..4]);
        assert!(name(&id[..5]).unwrap_err().message.contains("ambiguous"));
        assert!(name(&other).unwrap_err().message.contains("not found"), "that is a config's");
    }
}
