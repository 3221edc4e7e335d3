//! The recorded form of a secret with a driver, and of a task that waits for its value.

use std::path::Path;

use base::Timestamp;
use state::{Change, ChangeAuthor, ChangeSet, Proposal};
use types::{
    SecretDriver, SecretOrConfigId, SecretOrConfigKind, SecretOrConfigSpec, TaskCause, TaskId,
    TaskState, TaskStatus,
};
use wire::{decode_proposal, encode_proposal};

const FILE: &str = "secret-driver";

fn proposal() -> Proposal {
    let options = [("role".to_owned(), "shop".to_owned())].into();
    let driver = Some(SecretDriver { name: "vault".into(), options });
    let spec = SecretOrConfigSpec { name: "key".into(), driver, ..SecretOrConfigSpec::default() };
    let kind = SecretOrConfigKind::Secret;
    let create =
        Change::CreateSecretOrConfig { id: SecretOrConfigId::MAX, kind, spec: spec.into() };

    let reports = [TaskCause::AwaitsSecrets, TaskCause::SecretsAvailable].map(|cause| {
        let state = TaskState::Pending;
        (TaskId::MAX, TaskStatus { state, stated_cause: Some(cause), ..TaskStatus::default() })
    });
    let changes = vec![
        ChangeSet::one(ChangeAuthor::Api, create),
        ChangeSet::one(ChangeAuthor::Dispatch, Change::ReportTasks(reports.into())),
    ];
    Proposal::new(Timestamp(5), changes)
}

#[test]
fn a_recorded_secret_driver_is_read_whole() {
    if let Ok(dir) = std::env::var("SHOAL_RECORD_DIR") {
        std::fs::write(Path::new(&dir).join(FILE), encode_proposal(&proposal())).unwrap();
        return testkit::skip("it has written a new recording instead");
    }

    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/recorded/level-5").join(FILE);
    let stored = std::fs::read(path).unwrap();
    assert_eq!(decode_proposal(&stored).unwrap(), proposal());
    assert_eq!(encode_proposal(&proposal()), stored);
}

#[test]
fn the_id_of_a_tasks_value_never_changes() {
    let id = SecretOrConfigId::MIN.for_task(TaskId::MIN);
    assert_eq!(id.0.as_u128(), 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c834);
}
