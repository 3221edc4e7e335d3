//! Records how far a container's log has been delivered, so that forwarding resumes there.

use std::sync::Arc;

use base::Timestamp;
use interfaces::runtime::{BoxStream, LogLine, LogOptions, RuntimeError};
use serde::{Deserialize, Serialize};

use crate::LogSource;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ForwardPosition {
    /// The timestamp of the last delivered line, in nanoseconds.
    pub(super) at_ns: u64,
    /// The container has exited and all of its lines were delivered.
    #[serde(default)]
    is_over: bool,
    /// The last finished run of a standalone container.
    #[serde(default)]
    run: u64,
    /// The name of a FIFO that a log plugin may still have open.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) fifo: Option<String>,
}

impl ForwardPosition {
    pub(super) fn load(container: &dyn LogSource) -> Self {
        safefs::read_record(&container.dir().join(POSITION_FILE)).ok().flatten().unwrap_or_default()
    }

    /// Errors are ignored, because a removed container no longer has a directory.
    pub(super) fn save(&self, container: &dyn LogSource) {
        let _ = safefs::write_record(&container.dir().join(POSITION_FILE), self);
    }

    /// Continues after the last line of an earlier run. Returns `false` if there is nothing left to
    /// send.
    pub(super) fn resume(&mut self, container: &dyn LogSource) -> bool {
        let run = container.run();
        if self.is_over {
            if self.run == run {
                return false;
            }
            self.at_ns += 1;
            self.is_over = false;
            self.run = run;
        }
        !container.is_replaced()
    }

    /// Notes that all lines of this run have been delivered.
    pub(super) fn finish(&mut self, container: &dyn LogSource) {
        self.is_over = true;
        // A run whose program was never executed may be prepared again.
        self.run = if container.has_started() { container.run() } else { 0 };
    }

    /// Follows the log from the start of the position's millisecond.
    pub(super) fn follow(&self, container: &Arc<dyn LogSource>) -> LogLines {
        let since = (self.at_ns > 0).then_some(Timestamp(self.at_ns / 1_000_000));
        crate::read(
            Arc::clone(container),
            LogOptions { follow: true, since, ..LogOptions::default() },
        )
    }
}

pub(super) type LogLines = BoxStream<Result<LogLine, RuntimeError>>;

const POSITION_FILE: &str = "sent.json";
