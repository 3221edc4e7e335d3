//! A node's local directory, which every process writes to as soon as it starts.

use std::sync::Arc;

use types::slot_data::{Binding, Data, DirectoryId};

use super::{Container, Host};
use crate::checker::setup::{DIRECTORY, TARGET};

impl Host {
    /// Adds the directory to the status of each task that has written to it, as the agent does.
    pub(in crate::checker) fn find_writes(&mut self) {
        let identity = Some(DirectoryId::default());
        let data = Data::Directory { node: self.id, path: DIRECTORY.into(), identity };
        let written = Arc::new(vec![Binding { target: TARGET.into(), data }]);

        for task in self.tasks.values_mut() {
            let has_run = task.is_live() || matches!(task.container, Container::Exited(_));
            // A final status is never changed once it has been sent.
            let is_open = !task.status.state.is_terminal() || !task.is_reported;
            if has_run && is_open && task.is_watched && task.status.written.is_none() {
                task.status.written = Some(Arc::clone(&written));
                task.is_reported = false;
                self.has_files = true;
            }
        }
    }
}
