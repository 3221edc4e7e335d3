//! Gives a one-off command the secret and config contents that its service runs with.

use types::delivery::HoldPhase;
use types::replay::Gate;
use types::{FileRevisions, ServiceSpec, one_off};

use crate::Snapshot;

impl Snapshot {
    /// Managers of earlier releases ignore the label, and all managers must apply entries alike.
    pub(crate) fn treats_as_one_off(&self, spec: &ServiceSpec) -> bool {
        self.follows(Gate::OneOff) && spec.is_one_off()
    }

    /// For a one-off command, returns the files of the version that takes its service's traffic.
    pub(crate) fn inherited_files(&self, spec: &ServiceSpec) -> Option<FileRevisions> {
        let name = spec.labels.get(one_off::LABEL).filter(|_| self.treats_as_one_off(spec))?;
        // Anyone can set the label, so it must not reveal contents that another stack has kept.
        let source = self.service_by_name(name).filter(|it| it.spec.stack() == spec.stack())?;

        let held = source.hold().filter(|hold| hold.phase != HoldPhase::Switched);
        let stable = held.and_then(|_| self.stable_version(source));
        Some(stable.map_or_else(|| self.history(source).files(), |it| it.files.clone()))
    }
}
