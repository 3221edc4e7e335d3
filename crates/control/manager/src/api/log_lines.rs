//! Reassembles long log lines from the chunks that nodes store.
//!
//! A partial line is only buffered briefly, and only up to a size limit.

use std::collections::{BTreeMap, VecDeque};

use base::Millis;
use futures::StreamExt;
use interfaces::{AnyClock, Clock};
use types::{Fault, TaskId};

use super::logs::{LogItem, LogStream, TaskLine};

/// Bytes of a line that are kept back; Docker's own readers take a line of any length.
const LINE_BYTES_MAX: usize = 1024 * 1024;
/// A node cuts a long line into chunks of 16 KiB, so a much shorter one ends its line. That is how
/// the last words of a task without a newline keep their place.
const CHUNK_BYTES_MIN: usize = 8 * 1024;
/// The limit for all partial lines together, since many tasks may write long ones.
const ALL_BYTES_MAX: usize = 16 * LINE_BYTES_MAX;
/// The chunks of a line arrive together. Anything still unfinished after this long is passed on.
const PARTIAL_LINE_WAIT: Millis = Millis::from_secs(1);

/// Returns the stream with each line reassembled.
pub(super) fn join_lines(
    items: LogStream,
    clock: AnyClock,
) -> impl futures::Stream<Item = Result<LogItem, Fault>> + Send {
    let state = (items, LineJoiner::default(), clock);
    futures::stream::unfold(state, |(mut items, mut joined, clock)| async move {
        loop {
            if let Some(line) = joined.ready.pop_front() {
                return Some((Ok(LogItem::Line(line)), (items, joined, clock)));
            }
            let next = match joined.since {
                _ if joined.ended => return None,
                None => items.next().await,
                Some(since) => tokio::select! {
                    biased;
                    () = clock.sleep_until(Millis(since.0 + PARTIAL_LINE_WAIT.0)) => {
                        joined.flush();
                        continue;
                    }
                    next = items.next() => next,
                },
            };
            match next {
                Some(Ok(LogItem::Line(line))) => {
                    joined.add(line, clock.monotonic());
                }
                Some(other) => {
                    joined.ended = other.is_err();
                    return Some((other, (items, joined, clock)));
                }
                None => {
                    joined.flush();
                    joined.ended = true;
                }
            }
        }
    })
}

#[derive(Default)]
struct LineJoiner {
    /// By task and stream.
    open: BTreeMap<(TaskId, bool), TaskLine>,
    bytes: usize,
    /// When the first of them came.
    since: Option<Millis>,
    ready: VecDeque<TaskLine>,
    ended: bool,
}

impl LineJoiner {
    fn add(&mut self, piece: TaskLine, now: Millis) {
        if piece.is_gap {
            self.flush();
        }
        let key = (piece.task, piece.stderr);
        let is_last = piece.data.len() < CHUNK_BYTES_MIN || piece.data.ends_with(b"\n");
        let line = match self.open.remove(&key) {
            None => piece,
            Some(mut line) => {
                self.bytes -= line.data.len();
                line.data = [&line.data[..], &piece.data[..]].concat().into();
                line
            }
        };
        if is_last || line.data.len() >= LINE_BYTES_MAX {
            self.ready.push_back(line);
        } else {
            self.bytes += line.data.len();
            self.open.insert(key, line);
        }
        match self.open.is_empty() {
            true => self.since = None,
            false if self.bytes >= ALL_BYTES_MAX => self.flush(),
            false => drop(self.since.get_or_insert(now)),
        }
    }

    fn flush(&mut self) {
        self.ready.extend(std::mem::take(&mut self.open).into_values());
        self.bytes = 0;
        self.since = None;
    }
}

#[cfg(test)]
mod tests {
    use base::Id;
    use bytes::Bytes;
    use types::{NodeId, ServiceId};

    use super::*;

    fn piece(task: u8, data: &str) -> TaskLine {
        TaskLine {
            task: TaskId(Id::from_u128(task.into()).unwrap()),
            task_name: String::new(),
            service: ServiceId::MIN,
            node: NodeId::MIN,
            node_name: String::new(),
            stderr: false,
            is_gap: false,
            at_ns: 0,
            data: Bytes::copy_from_slice(data.as_bytes()),
        }
    }

    #[test]
    fn interleaved_chunks_are_joined_per_line() {
        let mut joined = LineJoiner::default();
        let long = "x".repeat(16 * 1024);
        for (task, data) in [(1, &*long), (2, "short\n"), (2, "dying"), (1, "ends\n"), (3, &long)] {
            joined.add(piece(task, data), Millis(5));
        }
        let texts = |joined: &mut LineJoiner| -> Vec<String> {
            let ready = std::mem::take(&mut joined.ready).into_iter();
            ready.map(|line| String::from_utf8(line.data.to_vec()).unwrap()).collect()
        };
        assert_eq!(texts(&mut joined), ["short\n", "dying", &format!("{long}ends\n")]);
        assert_eq!(joined.since, Some(Millis(5)));
        joined.flush();
        assert_eq!((texts(&mut joined), joined.since, joined.bytes), (vec![long], None, 0));
    }

    #[test]
    fn an_endless_line_is_passed_on_in_large_chunks() {
        let mut joined = LineJoiner::default();
        let part = "x".repeat(LINE_BYTES_MAX / 4);
        (0..8).for_each(|_| joined.add(piece(1, &part), Millis(0)));
        assert_eq!((joined.ready.len(), joined.bytes, joined.since), (2, 0, None));
    }
}
