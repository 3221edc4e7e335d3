//! Conversions of load reports, and of the orders that ask for them.
//!
//! Any worker can send a report, so its size and counts are bounded, and invalid entries are
//! skipped.

use types::delivery::{LoadOrder, LoadReport, RequestCounts, ServiceUse};
use types::{ServiceId, TaskId};

use crate::{id_bytes, v1};

const ENTRIES_MAX: usize = 50_000;
/// Far more than one proxy can send to one task between two reports.
const ATTEMPTS_MAX: u64 = 100_000_000;

same!(LoadOrder: counts_errors, is_judged, measures_requests, measures_cpu, may_sleep);

impl From<&LoadReport> for v1::LoadReport {
    fn from(report: &LoadReport) -> Self {
        let requests = report.requests.iter().map(|(task, counts)| v1::TaskRequests {
            task: id_bytes(task.0),
            attempts: counts.attempts,
            errors: counts.errors,
        });
        let mean = |id, value| v1::MeanLoad { id: id_bytes(id), value };
        let in_progress = report.in_progress_milli.iter().map(|(id, value)| mean(id.0, *value));
        let cpu = report.cpu_nanos.iter().map(|(id, value)| mean(id.0, *value));

        Self {
            requests: requests.take(ENTRIES_MAX).collect(),
            in_progress_milli: in_progress.take(ENTRIES_MAX).collect(),
            cpu_nanos: cpu.take(ENTRIES_MAX).collect(),
        }
    }
}

impl From<v1::LoadReport> for LoadReport {
    fn from(report: v1::LoadReport) -> Self {
        let requests = report.requests.iter().take(ENTRIES_MAX).filter_map(|it| {
            let counts = RequestCounts { attempts: it.attempts, errors: it.errors };
            let is_valid = it.errors <= it.attempts && it.attempts <= ATTEMPTS_MAX;
            TaskId::from_bytes(&it.task).zip(is_valid.then_some(counts))
        });
        let in_progress = report.in_progress_milli.iter().take(ENTRIES_MAX);
        let cpu = report.cpu_nanos.iter().take(ENTRIES_MAX);

        Self {
            requests: requests.collect(),
            in_progress_milli: in_progress
                .filter_map(|it| Some((ServiceId::from_bytes(&it.id)?, it.value)))
                .collect(),
            cpu_nanos: cpu.filter_map(|it| Some((TaskId::from_bytes(&it.id)?, it.value))).collect(),
        }
    }
}

impl From<&ServiceUse> for v1::UseReport {
    fn from(uses: &ServiceUse) -> Self {
        let services =
            uses.iter().map(|(id, used)| v1::ServiceUse { service: id_bytes(id.0), used: *used });
        Self { services: services.take(ENTRIES_MAX).collect() }
    }
}

impl From<v1::UseReport> for ServiceUse {
    fn from(report: v1::UseReport) -> Self {
        let services = report.services.iter().take(ENTRIES_MAX);
        services.filter_map(|it| Some((ServiceId::from_bytes(&it.service)?, it.used))).collect()
    }
}
