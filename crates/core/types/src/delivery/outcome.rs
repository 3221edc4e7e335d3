//! What has become of a service's version. Rollbacks, baselines and histories all go by this.

/// Only the crate `rollout` decides it. Read it with `Snapshot::version_outcome`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VersionOutcome {
    /// No task is known to have lasted its monitor period. Needs format level 8.
    OnTrial,
    /// A task has lasted its monitor period, or has completed. Needs format level 8.
    Worked,
    Failed,
    /// It was replaced or cancelled before it had served.
    Superseded,
}
