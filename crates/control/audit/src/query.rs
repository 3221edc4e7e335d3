//! Reads the trail from its newest day backwards, until it has enough records.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::RangeInclusive;
use std::path::Path;

use base::Timestamp;
use types::audit::AuditRecord;

use crate::files::{self, FileName, day_of};

#[derive(Debug, Default)]
pub struct Found {
    /// The oldest comes first.
    pub records: Vec<AuditRecord>,
    /// Earlier records match too.
    pub has_more: bool,
    /// The files with a line that is no record.
    pub damaged: BTreeSet<FileName>,
}

pub(crate) fn find(
    dir: &Path,
    times: RangeInclusive<Timestamp>,
    count: usize,
    is_wanted: impl Fn(&AuditRecord) -> bool,
) -> io::Result<Found> {
    let days = day_of(*times.start())..=day_of(*times.end());
    let names = files::list(dir)?.into_keys().rev().filter(|name| days.contains(&name.day()));

    let mut found = Found::default();
    let mut newest = BTreeMap::new();
    for same_day in Vec::from_iter(names).chunk_by(|a, b| a.day() == b.day()) {
        for name in same_day {
            let bytes = match std::fs::read(name.path_in(dir)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                bytes => bytes?,
            };
            // The last line may still be on its way.
            let lines = bytes.split_inclusive(|byte| *byte == b'\n');
            for line in lines.filter(|line| line.ends_with(b"\n")) {
                match serde_json::from_slice::<AuditRecord>(line) {
                    Ok(record) if is_wanted(&record) => drop(newest.insert(order(&record), record)),
                    Ok(_) => {}
                    Err(_) => drop(found.damaged.insert(name.clone())),
                }
                if newest.len() > count {
                    newest.pop_first();
                    found.has_more = true;
                }
            }
        }
        if found.has_more {
            break;
        }
    }
    found.records = newest.into_values().collect();
    Ok(found)
}

/// The length puts the change `9.0` before `10.0`.
fn order(record: &AuditRecord) -> (Timestamp, usize, String) {
    (record.time, record.id.len(), record.id.clone())
}
