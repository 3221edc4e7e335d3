//! Reports imports from Swarm that have been neither finished nor undone.

use state::Snapshot;
use types::labels;

use crate::{Problem, ProblemKind, Subject};

pub(crate) fn add(view: &Snapshot, found: &mut Vec<Problem>) {
    for config in view.import_records() {
        let Some((name, phase)) = labels::import_progress(&config.spec.labels) else { continue };
        let next = match phase {
            "moved" | "finishing" => "--finish",
            _ => "--apply",
        };
        let undo = if phase == "finishing" { "" } else { ", or use --back to return to Swarm" };

        found.push(Problem::new(
            ProblemKind::ImportUnfinished,
            Subject::named("import", name),
            format!("the import of {name} from Swarm is not finished (state: {phase})"),
            format!("run `shoal swarm import {next} {name}`{undo}"),
        ));
    }
}
