//! The recorded form of task and update statuses with causes.

use std::path::Path;

use base::Timestamp;
use state::{Change, ChangeAuthor, ChangeSet, Proposal};
use types::{
    ServiceId, TaskCause, TaskId, TaskState, TaskStatus, UpdateCause, UpdateState, UpdateStatus,
};
use wire::{decode_proposal, encode_proposal, v1};

const FILE: &str = "causes";

fn task(cause: TaskCause) -> TaskStatus {
    TaskStatus { state: TaskState::Failed, stated_cause: Some(cause), ..TaskStatus::default() }
}

fn update() -> UpdateStatus {
    let mut status = UpdateStatus::new(
        UpdateState::RollbackStarted,
        Timestamp(1),
        UpdateCause::TasksFailed,
        "m",
    );
    status.stated_detail.as_mut().unwrap().waits_for_disk = true;
    status
}

#[test]
fn recorded_causes_are_read_whole() {
    // Later samples have these causes.
    let later = [TaskCause::AwaitsSecrets, TaskCause::SecretsAvailable, TaskCause::AwaitsPorts];
    let causes = TaskCause::ALL
        .iter()
        .filter(|it| !later.contains(it) && (**it as i32) < TaskCause::ImageMissing as i32);
    let reports = causes.map(|cause| (TaskId::MAX, task(*cause))).collect();
    let update = Change::SetUpdateStatus { id: ServiceId::MAX, expect: 2, status: Some(update()) };
    let changes = vec![
        ChangeSet::one(ChangeAuthor::Dispatch, Change::ReportTasks(reports)),
        ChangeSet::one(ChangeAuthor::Orchestrator, update),
    ];
    let proposal = Proposal::new(Timestamp(5), changes);

    if let Ok(dir) = std::env::var("SHOAL_RECORD_DIR") {
        std::fs::write(Path::new(&dir).join(FILE), encode_proposal(&proposal)).unwrap();
        return testkit::skip("it has written a new recording instead");
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/recorded/level-5").join(FILE);
    let stored = std::fs::read(path).unwrap();
    assert_eq!(decode_proposal(&stored).unwrap(), proposal);
    assert_eq!(encode_proposal(&proposal), stored);
}

#[test]
fn a_status_of_level_4_gains_no_field_on_its_way_into_a_snapshot() {
    let error = Some("the node restarted".into());
    let entry = v1::TaskStatus::from(&TaskStatus {
        error,
        stated_cause: None,
        ..task(TaskCause::NodeRestarted)
    });
    let applied = TaskStatus::try_from(entry).unwrap();
    assert!(applied.ended_with_node());
    assert_eq!(v1::TaskStatus::from(&applied).cause, 0);

    let applied = UpdateStatus::try_from(v1::UpdateStatus::from(&UpdateStatus {
        stated_detail: None,
        ..update()
    }))
    .unwrap();
    assert_eq!(v1::UpdateStatus::from(&applied).detail, None);
}
