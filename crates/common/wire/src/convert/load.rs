//! Conversions of load reports, and of the watches that ask for them.

use types::Fault;
use types::delivery::{LoadReport, LoadWatch, RequestCounts, ServiceLoad, TaskLoad};

use super::{all, id};
use crate::{id_bytes, v1};

same!(LoadWatch: service, wants_requests, wants_cpu, wants_use, is_asleep, preview_tasks);

impl From<&LoadReport> for v1::LoadReport {
    fn from(report: &LoadReport) -> Self {
        let task = |load: &TaskLoad| v1::TaskLoad {
            task: id_bytes(load.task.0),
            attempts: load.requests.attempts,
            errors: load.requests.errors,
            in_progress_milli: load.in_progress_milli,
            cpu_nanos: load.cpu_nanos,
        };
        let service = |load: &ServiceLoad| v1::ServiceLoad {
            service: id_bytes(load.service.0),
            tasks: load.tasks.iter().map(task).collect(),
            is_used: load.is_used,
            wants_wake: load.wants_wake,
        };
        Self { services: report.services.iter().map(service).collect() }
    }
}

impl TryFrom<v1::LoadReport> for LoadReport {
    type Error = Fault;

    fn try_from(report: v1::LoadReport) -> Result<Self, Fault> {
        Ok(Self { services: all(report.services)? })
    }
}

impl TryFrom<v1::ServiceLoad> for ServiceLoad {
    type Error = Fault;

    fn try_from(load: v1::ServiceLoad) -> Result<Self, Fault> {
        Ok(Self {
            service: id(&load.service, "load.service")?,
            tasks: all(load.tasks)?,
            is_used: load.is_used,
            wants_wake: load.wants_wake,
        })
    }
}

impl TryFrom<v1::TaskLoad> for TaskLoad {
    type Error = Fault;

    fn try_from(load: v1::TaskLoad) -> Result<Self, Fault> {
        Ok(Self {
            task: id(&load.task, "load.task")?,
            requests: RequestCounts { attempts: load.attempts, errors: load.errors },
            in_progress_milli: load.in_progress_milli,
            cpu_nanos: load.cpu_nanos,
        })
    }
}
