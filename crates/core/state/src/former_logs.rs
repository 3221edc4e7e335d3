//! Records which nodes have run tasks that have left a service's history, so that a request for the
//! service's logs only has to ask those.

use std::sync::Arc;

use base::{Millis, Timestamp};
use types::{Feature, FormerLogs, Record, RecordKind, ServiceId, Task};

use crate::Snapshot;
use crate::visits::counted;

/// A record changes at most this often, however many tasks are removed.
const STEP: Millis = Millis::from_secs(600);

impl Snapshot {
    pub fn former_logs(&self, service: ServiceId) -> impl Iterator<Item = &FormerLogs> {
        let from = self.records.range((RecordKind::FormerLogs, service.to_string())..);
        counted(from.map_while(move |(_, record)| match &**record {
            Record::FormerLogs(logs) if logs.service == service => Some(logs),
            _ => None,
        }))
    }

    pub(crate) fn remember_former_log(&mut self, now: Timestamp, task: &Task) {
        let service = task.service;
        let Some(node) = self.node_of(task).map(|node| node.id) else { return };
        if !self.supports(Feature::FormerLogs) || self.service(service).is_none() {
            return;
        }

        let record = Record::FormerLogs(FormerLogs { service, node, until: now + STEP });
        let known = self.records.get(&record.key()).map(Arc::as_ref);
        if !matches!(known, Some(Record::FormerLogs(known)) if known.until >= now) {
            self.records.insert(record.key(), Arc::new(record));
        }
    }

    pub(crate) fn forget_former_logs(&mut self, all: Vec<FormerLogs>) {
        for logs in all {
            self.records.remove(&Record::FormerLogs(logs).key());
        }
    }

    pub(crate) fn former_logs_on(&self, node: types::NodeId) -> Vec<FormerLogs> {
        let all = self.records_of(RecordKind::FormerLogs).filter_map(|record| match record {
            Record::FormerLogs(logs) if logs.node == node => Some(*logs),
            _ => None,
        });
        all.collect()
    }
}
