//! Reads container logs, and forwards them to log drivers such as syslog, GELF and Fluentd,
//! or to a log plugin.
//!
//! The shim writes each container's output to files. [`read`] streams those files, and [`forward`]
//! sends them to a driver's receiver. Both see the container only through [`LogSource`]. The
//! [`LogArchive`] keeps the files of a task after its container is gone.

mod archive;
mod driver;
mod files;
mod pattern;
mod reader;
mod seek;
mod selector;
mod stream;

use std::collections::BTreeMap;
use std::path::Path;

use futures::future::BoxFuture;

pub use crate::archive::{LogArchive, LogDisk, RETENTION_DEFAULT};
pub use crate::driver::{PluginForwarder, expand_tag, forward, line_attrs};
pub use crate::pattern::LogPattern;
pub use crate::stream::read;

/// Searches the bytes after the first line, as a log file, for the pattern in that line.
#[doc(hidden)]
pub fn fuzz_search(bytes: &[u8]) {
    let (first, log) = bytes.split_at(memchr::memchr(b'\n', bytes).unwrap_or_default());
    let pattern = LogPattern::new(&String::from_utf8_lossy(first)).ok();
    let selector = selector::LineSelector::new(pattern, &Default::default());
    assert!(selector.offsets_in(log).into_iter().all(|at| at <= log.len()));
}

/// One run of a container whose log is read.
pub trait LogSource: Send + Sync {
    /// Returns the container's directory, which holds its log files.
    fn dir(&self) -> &Path;

    /// Returns the number of this run. Only standalone containers have more than one.
    fn run(&self) -> u64;

    /// Returns `true` once the process of this run has been executed.
    fn has_started(&self) -> bool;

    /// Returns `true` if a reader should not wait for more output.
    fn is_finished(&self) -> bool;

    /// Returns `true` if a later run has taken this one's place.
    fn is_replaced(&self) -> bool;

    /// Waits until this run has ended.
    fn ended(&self) -> BoxFuture<'_, ()>;
}

/// The details of a container that log drivers add to its messages.
#[derive(Clone, Debug, Default)]
pub struct ContainerMetadata {
    pub id: String,
    pub name: String,
    pub image: String,
    pub image_id: String,
    pub command: Vec<String>,
    pub labels: BTreeMap<String, String>,
    pub created_at_ms: u64,
}
