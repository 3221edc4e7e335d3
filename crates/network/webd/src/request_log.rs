//! Keeps the most recent requests in memory, for `shoal web logs`.
//!
//! Each severity has its own ring, so neither successes nor scanners displace a service's errors.
//! A reader locks a ring for one record at a time, and loses records if it falls behind.

use std::collections::VecDeque;
use std::time::UNIX_EPOCH;

use parking_lot::Mutex;
use types::request_log::{NodeRequests, RequestCursor, RequestQuery, TAIL_MAX};

use crate::log_record::LogRecord;

/// The number of records of each severity.
const CAPACITIES: [usize; 3] = [8_192, 2_048, 2_048];

pub(crate) struct RequestLog {
    /// Tells this log's cursors from those of an earlier process.
    id: u64,
    rings: [Mutex<Ring>; 3],
}

#[derive(Default)]
struct Ring {
    records: VecDeque<LogRecord>,
    /// The sequence number of the oldest record.
    first: u64,
}

impl Ring {
    fn end(&self) -> u64 {
        self.first + self.records.len() as u64
    }

    fn get(&self, number: u64) -> Option<&LogRecord> {
        self.records.get(number.checked_sub(self.first)? as usize)
    }
}

impl RequestLog {
    pub(crate) fn new() -> Self {
        Self { id: now_ns() / 1_000_000, rings: Default::default() }
    }

    pub(crate) fn push(&self, mut record: LogRecord) {
        record.ended_ns = now_ns();
        let index = record.severity() as usize;

        let mut ring = self.rings[index].lock();
        if ring.records.len() == CAPACITIES[index] {
            ring.records.pop_front();
            ring.first += 1;
        }
        ring.records.push_back(record);
    }

    pub(crate) fn read(&self, query: &RequestQuery) -> NodeRequests {
        let starts = query.after.filter(|it| it.log == self.id).unwrap_or_default().next;
        let next = self.rings.each_ref().map(|ring| ring.lock().end());
        let mut found = Vec::new();
        // For each ring that has lost records: how many, and a time that they all precede.
        let mut gaps = Vec::new();

        for (index, ring) in self.rings.iter().enumerate().skip(query.severity as usize) {
            let mut oldest_ns = u64::MAX;
            for number in (starts[index]..next[index]).rev() {
                let ring = ring.lock();
                let Some(record) = ring.get(number) else {
                    gaps.push((number + 1 - starts[index], oldest_ns));
                    break;
                };
                oldest_ns = record.ended_ns;
                let copy = record.matches(query).then(|| record.clone());
                drop(ring);
                found.extend(copy);
            }
        }

        found.reverse();
        found.sort_by_key(|record| record.ended_ns);
        let limit = if query.after.is_some() { TAIL_MAX } else { query.tail.min(TAIL_MAX) };
        let (skipped, shown) = found.split_at(found.len().saturating_sub(limit));

        // Records from before the period that the reader has asked for aren't missed.
        let mut wanted_ns = query.since_ms.saturating_mul(1_000_000);
        if query.after.is_none() && shown.len() == limit {
            wanted_ns = shown.first().map_or(u64::MAX, |record| record.ended_ns);
        }
        let lost: u64 = gaps.iter().filter(|gap| gap.1 > wanted_ns).map(|gap| gap.0).sum();
        NodeRequests {
            entries: shown.iter().map(LogRecord::to_entry).collect(),
            cursor: RequestCursor { log: self.id, next },
            dropped: lost + query.after.map_or(0, |_| skipped.len() as u64),
        }
    }
}

fn now_ns() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as u64
}

#[cfg(test)]
mod tests {
    use types::request_log::Severity;

    use super::*;

    fn push(log: &RequestLog, status: u16, count: usize) {
        let mut record = LogRecord::default();
        record.status = status;
        if status == 404 {
            record.fail(Severity::ClientError, "no route");
        }
        (0..count).for_each(|_| log.push(record.clone()));
    }

    #[test]
    fn other_requests_do_not_displace_errors() {
        let log = RequestLog::new();
        for (status, count) in [(502, 1), (200, 10_000), (404, 10_000)] {
            push(&log, status, count);
        }
        let query = RequestQuery { severity: Severity::ServerError, tail: 9, ..Default::default() };
        let page = log.read(&query);
        assert_eq!((page.entries.len(), page.dropped), (1, 0));
        assert_eq!(log.rings[0].lock().records.len(), CAPACITIES[0]);
    }

    #[test]
    fn a_follower_gets_each_request_once_or_is_told_that_it_was_dropped() {
        let log = RequestLog::new();
        let mut query =
            RequestQuery { after: Some(RequestCursor::default()), ..Default::default() };
        for count in [3, 0, 1_500, 20_000, 1] {
            push(&log, 200, count);
            let page = log.read(&query);
            assert_eq!(page.entries.len(), count.min(TAIL_MAX));
            assert_eq!(page.entries.len() + page.dropped as usize, count);
            query.after = Some(page.cursor);
        }
    }
}
