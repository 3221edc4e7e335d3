//! The recorded form of a task's missing bind sources, and of a service's record of them.

use std::sync::Arc;

use base::Timestamp;
use prost::Message;
use types::{BindSource, Service, TaskStatus};
use wire::v1;

#[test]
fn recorded_bind_sources_are_read_whole() {
    let stored = include_bytes!("../recorded/level-5/bind-sources").as_slice();
    let bind_sources = v1::Service::decode(stored).unwrap().bind_sources;
    let view = testkit::fixture("service db replicas=1").view;
    let plain = v1::Service::from(&**view.services().next().unwrap());
    let message = v1::Service { bind_sources, ..plain };

    let service = Service::try_from(message.clone()).unwrap();
    assert_eq!(service.bind_sources["/db"], BindSource { existed: true, since: Timestamp(5) });
    assert_eq!(v1::Service::from(&service), message);
}

#[test]
fn missing_bind_sources_are_stored_from_level_5() {
    let stored = include_bytes!("../recorded/level-5/missing-binds").as_slice();
    let status = TaskStatus::try_from(v1::TaskStatus::decode(stored).unwrap()).unwrap();
    assert_eq!(status.missing_binds, Some(Arc::new(vec![0, 2])));

    assert_eq!(v1::TaskStatus::from(&status).encode_to_vec(), stored);
}
