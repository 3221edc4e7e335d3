//! Makes sure that no long-running loop stops unnoticed.
//!
//! | The loop | Run it with | After a panic |
//! | --- | --- | --- |
//! | Runs until its owner stops it | [`TaskGroup`] | The process exits, as it does on a return |
//! | Ends once its input closes | [`essential`], [`essential_blocking`] | The process exits |
//! | Serves one object | [`Restarts`] | It starts again after a delay |
//!
//! This applies to a process that has called [`install`]. In any other, such as a test or the
//! simulation, panics pass through untouched.

mod backoff;
pub mod faults;
mod group;
mod panics;
mod process;
mod progress;
mod repairs;
mod restarts;
mod watchdog;

pub use backoff::Backoff;
pub use group::{TaskGroup, essential, essential_blocking};
pub use panics::{Panic, catch, catch_future, catch_quietly, panics_on_this_thread};
pub use process::{LogTarget, begin_exit, fail, install};
pub use progress::{LoopProgress, Turn};
pub use repairs::{FailingRepairs, Repair};
pub use restarts::{Restarts, describe_failing_loops};
pub use watchdog::start_watchdog;
