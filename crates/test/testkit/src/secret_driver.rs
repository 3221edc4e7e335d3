//! Gives a fixture's service a secret that has a driver.

use state::{Change, ChangeAuthor, Snapshot};
use types::{
    FileReference, SecretDriver, SecretOrConfigId, SecretOrConfigKind, SecretOrConfigSpec,
    ServiceSpec,
};

use crate::{apply, service_id};

/// Creates the secret `key` with the driver `vault`, and updates the service to use it.
///
/// # Panics
/// Panics if there is no such service, or if the secret already exists.
pub fn add_driver_secret(view: &mut Snapshot, service: &str) -> SecretOrConfigId {
    let id = SecretOrConfigId::MAX;
    let driver = Some(SecretDriver { name: "vault".into(), ..SecretDriver::default() });
    let spec = SecretOrConfigSpec { name: "key".into(), driver, ..SecretOrConfigSpec::default() };
    let kind = SecretOrConfigKind::Secret;
    apply(view, ChangeAuthor::Api, Change::CreateSecretOrConfig { id, kind, spec: spec.into() });

    let known = view.service(service_id(service)).expect("the fixture has this service");
    let mut spec = ServiceSpec::clone(&known.spec);
    spec.task.container.secrets.push(FileReference {
        id,
        name: "key".into(),
        target: "key".into(),
        uid: "0".into(),
        gid: "0".into(),
        mode: 0o444,
        in_place: false,
    });
    let expect = known.meta.spec_version;
    let update = Change::UpdateService { id: known.id, expect, spec: spec.into() };
    apply(view, ChangeAuthor::Api, update);
    id
}
