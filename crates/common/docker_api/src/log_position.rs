//! Tracks a reader's position in a log, so that it can resume after a reconnect.
//!
//! No line is lost or repeated, even if several have the same timestamp.

/// A reader's position in one log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogPosition {
    at_ns: u64,
    /// Lines of that time which have been passed on.
    lines: u32,
    /// The number of the request that delivered the last of them.
    attempt: u32,
    /// Lines with that timestamp that are being repeated. `None` once new ones arrive.
    repeats: Option<u32>,
}

impl LogPosition {
    /// For a request of the log's last lines: all of its answer is new, and of later answers
    /// nothing that is older than it.
    #[must_use]
    pub fn at(attempt: u32, at_ns: u64) -> Self {
        Self { attempt, at_ns, ..Self::default() }
    }

    /// From when the log is to be asked for again.
    #[must_use]
    pub fn at_ns(&self) -> u64 {
        self.at_ns
    }

    /// `true` if a line has not been seen yet. `asked` counts the requests so far, including the
    /// one that delivered this line.
    pub fn is_new(&mut self, requested: u32, at_ns: u64) -> bool {
        if requested < self.attempt {
            // This line is from a response that was abandoned.
            return false;
        }
        if requested > self.attempt {
            self.attempt = requested;
            self.repeats = Some(self.lines);
        }
        if let Some(again) = &mut self.repeats {
            if at_ns < self.at_ns {
                return false;
            }
            if at_ns == self.at_ns && *again > 0 {
                *again -= 1;
                if *again == 0 {
                    // This was the last line before the interruption.
                    self.repeats = None;
                }
                return false;
            }
            self.repeats = None;
        }
        // A clock that was set back does not make lines old.
        self.lines = if at_ns == self.at_ns { self.lines + 1 } else { 1 };
        self.at_ns = at_ns;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_resumes_where_it_was_interrupted() {
        let log = [5, 7, 7, 7, 3, 9, 9];
        for broken in 0..=log.len() {
            let mut place = LogPosition::default();
            let mut read: Vec<usize> = Vec::new();
            for (number, at_ns) in log.iter().enumerate().take(broken) {
                assert!(place.is_new(0, *at_ns));
                read.push(number);
            }
            // The clock went back meanwhile. Lines older than the position are not sent again.
            let from = log.iter().position(|at_ns| *at_ns == place.at_ns()).unwrap_or(0);
            let again = log.iter().enumerate().skip(from);
            read.extend(again.filter(|(_, at_ns)| place.is_new(1, **at_ns)).map(|(nth, _)| nth));
            assert_eq!(read, (0..log.len()).collect::<Vec<_>>(), "after {broken} lines");
            assert!(!place.is_new(0, 100), "what was given up comes too late");
        }
    }

    #[test]
    fn a_reader_of_new_lines_gets_no_old_ones_after_a_reconnect() {
        assert!(LogPosition::at(1, 10).is_new(1, 9), "the last lines were asked for");
        let mut place = LogPosition::at(0, 10);
        assert!(!place.is_new(1, 9) && place.is_new(1, 10) && place.is_new(1, 10));
    }
}
