//! Streams retained logs.

use std::path::PathBuf;

use base::{Millis, Timestamp};
use futures::stream::{self, StreamExt};
use interfaces::runtime::{
    BoxStream, FormerTask, FormerTasks, LogLine, LogOptions, LogStream, RuntimeError,
};
use shim::files::LOG;
use types::TaskId;

use super::{ExpiredLogs, FormerLog, LogArchive};
use crate::selector::NANOS_PER_MILLI;
use crate::stream::{open, read_files};

/// A file's time can lag behind that of its last line.
const FILE_TIME_LAG: Millis = Millis::from_secs(2);

type FormerLines = BoxStream<Result<(FormerTask, LogLine), RuntimeError>>;

/// What a request needs of one service.
struct ServiceLogs {
    /// The oldest first.
    logs: Vec<(FormerLog, PathBuf)>,
    expiry_mark: Option<(FormerTask, LogLine)>,
}

impl LogArchive {
    /// Returns the retained log of one task.
    pub fn read_task(
        &self,
        id: TaskId,
        options: LogOptions,
    ) -> Option<BoxStream<Result<LogLine, RuntimeError>>> {
        let log = *self.index.lock().logs.iter().find(|log| log.task.id == id)?;
        Some(read_files(self.dir_of(&log).join(LOG), None, options))
    }

    pub fn read(&self, tasks: &FormerTasks, options: LogOptions) -> FormerLines {
        let is_requested = |from: Timestamp, until: Timestamp| {
            options.since.is_none_or(|since| since <= until + FILE_TIME_LAG)
                && options.until.is_none_or(|end| from <= end)
        };
        let index = self.index.lock();
        let select = |service| {
            let mut logs = Vec::from_iter(index.logs.iter().filter(|log| {
                log.task.service == service
                    && !tasks.skipped.contains(&log.task.id)
                    && is_requested(log.created, log.ended)
            }));
            logs.sort_by_key(|log| log.ended);
            let expired = index.expired.get(&service);
            let expired =
                expired.filter(|it| is_requested(Timestamp(it.from_ms), Timestamp(it.until_ms)));
            ServiceLogs {
                logs: logs.into_iter().map(|log| (*log, self.dir_of(log).join(LOG))).collect(),
                expiry_mark: expired
                    .and_then(|it| Some((FormerLog::named(service, &it.name)?.task, it.mark()))),
            }
        };

        let services = Vec::from_iter(tasks.services.iter().copied().map(select));
        let lines = stream::iter(services).then(move |service| service.read(options.clone()));
        Box::pin(lines.flatten())
    }
}

impl ServiceLogs {
    async fn read(self, options: LogOptions) -> FormerLines {
        // For each log that has lines of the tail, the time of the first one and their number.
        let mut found: Vec<(Timestamp, u64)> = Vec::new();
        let mut parts = Vec::new();
        let mut is_complete = false;
        for (log, path) in self.logs.into_iter().rev() {
            // Replicas have run at the same time, so only later lines take the place of this log's.
            let later = found.iter().filter(|(first, _)| *first > log.ended);
            let later: u64 = later.map(|(_, count)| count).sum();
            let tail = options.tail.map(|tail| tail.saturating_sub(later));
            if tail == Some(0) {
                is_complete = true;
                break;
            }

            let options = LogOptions { tail, ..options.clone() };
            if tail.is_some() {
                // An error comes again when the log is read.
                let opened = open(path.clone(), options.clone()).await;
                let own = opened.ok().and_then(|reader| reader.tail());
                is_complete |= own.map(|(_, count)| count) == tail;
                found.extend(own);
            }
            parts.push((log.task, path, options));
        }

        let mark = self.expiry_mark.filter(|_| !is_complete);
        let lines = stream::iter(parts.into_iter().rev()).flat_map(|(task, path, options)| {
            read_files(path, None, options).map(move |line| Ok((task, line?)))
        });
        Box::pin(stream::iter(mark.map(Ok)).chain(lines))
    }
}

impl ExpiredLogs {
    fn mark(&self) -> LogLine {
        let text = format!(
            "shoal: this node has deleted logs of earlier tasks from between {} and {}, because of \
             their age or to free disk space\n",
            Timestamp(self.from_ms),
            Timestamp(self.until_ms)
        );
        LogLine { stream: LogStream::Gap, at_ns: self.from_ms * NANOS_PER_MILLI, data: text.into() }
    }
}
