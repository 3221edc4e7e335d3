//! Load reports.

use types::delivery::{LoadReport, RequestCounts, ServiceUse};
use types::{ServiceId, TaskId};
use wire::{id_bytes, v1};

#[test]
fn reports_round_trip_without_their_invalid_entries() {
    let report = LoadReport {
        requests: [(TaskId::MIN, RequestCounts { attempts: 2, errors: 1 })].into(),
        in_progress_milli: [(ServiceId::MIN, 3)].into(),
        cpu_nanos: [(TaskId::MAX, 4)].into(),
    };
    let mut sent = v1::LoadReport::from(&report);
    sent.cpu_nanos.push(v1::MeanLoad::default());
    for (attempts, errors) in [(1, 2), (u64::MAX, 0)] {
        sent.requests.push(v1::TaskRequests { task: id_bytes(TaskId::MAX.0), attempts, errors });
    }
    assert_eq!(LoadReport::from(sent), report);

    let uses = ServiceUse::from([(ServiceId::MIN, true), (ServiceId::MAX, false)]);
    assert_eq!(ServiceUse::from(v1::UseReport::from(&uses)), uses);
}
