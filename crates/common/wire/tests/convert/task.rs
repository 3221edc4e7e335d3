//! Tasks.

use std::sync::Arc;

use base::{Id, Timestamp};
use types::{HostPort, NodeId, ObjectMeta, ServiceId, Slot, Task, TaskId, TaskState, TaskStatus};
use wire::v1;

#[test]
fn a_task_round_trips() {
    let some = Id::from_u128(7).unwrap();
    for state in TaskState::ALL {
        for (slot, node) in [(Slot::Node, Some(NodeId(some))), (Slot::Replica(3), None)] {
            let task = Task {
                id: TaskId(some),
                meta: ObjectMeta { version: 9, ..ObjectMeta::default() },
                service: ServiceId(some),
                revision: 4,
                slot,
                node,
                desired: TaskState::Running,
                status: TaskStatus {
                    state,
                    at: Timestamp(5),
                    error: Some("e".into()),
                    exit_code: Some(0),
                    ports: Some(Arc::new(vec![HostPort {
                        protocol: types::PortProtocol::Udp,
                        target: 53,
                        published: 5353,
                        host: "lo".into(),
                    }])),
                    ..TaskStatus::default()
                },
                network: Some(Box::new(types::TaskNetwork {
                    attachments: vec![types::Attachment::without_addresses(types::NetworkId::HOST)],
                    ..types::TaskNetwork::default()
                })),
                claims: Some(Box::new([("gpu".to_owned(), vec!["a".to_owned()])].into())),
            };
            assert_eq!(Task::try_from(v1::Task::from(&task)), Ok(task));
        }
    }
}

#[test]
fn an_unknown_state_is_refused() {
    let message = v1::TaskStatus { state: 77, ..v1::TaskStatus::default() };
    assert_eq!(TaskStatus::try_from(message).unwrap_err().field, "task.status.state");
}
