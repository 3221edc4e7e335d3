//! Reports the host directories that a task writes to, and starts it on no other than its slot's.
//!
//! The task's last status includes the last search, so the managers know where its data is before
//! they start its successor.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base::{Millis, chain};
use interfaces::Clock;
use interfaces::network::NodeNetworking;
use interfaces::runtime::{ContainerBackend, DirectoryUse, RuntimeError, StepCause};
use types::slot_data::{Binding, Data, DirectoryId, volume_in};
use types::{Mount, TaskStatus};

use super::{TaskLoop, is_wanted};

/// The pause between two searches doubles from the first of these to the second.
const PAUSE_MIN: Millis = Millis(200);
const PAUSE_MAX: Millis = Millis::from_secs(5);
/// Searches of a large directory take at most this fraction of the time.
const PAUSE_PER_SEARCH: u64 = 50;
/// Long enough for the managers to elect a new leader.
const MOVE_WAIT_MAX: Millis = Millis::from_secs(30);

/// The search for a task's first write to each of its host directories.
#[derive(Default)]
pub(crate) struct WriteSearch {
    /// A target stays here when the service is scaled, because it may just have been written to.
    targets: BTreeSet<String>,
    /// Files, sockets and shares.
    without_data: BTreeSet<String>,
    due: Millis,
    pause: Millis,
}

/// The result of one search, by target and path.
pub(super) struct Findings {
    began: Millis,
    uses: Vec<(String, String, DirectoryUse)>,
}

impl<R: ContainerBackend, N: NodeNetworking, C: Clock> TaskLoop<R, N, C> {
    /// Fails unless each of the slot's host directories is the one that has its data.
    pub(super) async fn check_directories(&self) -> Result<(), RuntimeError> {
        let bindings = self.bind_rules.borrow().bindings.clone();
        for binding in bindings {
            let Data::Directory { node, path, identity } = binding.data else { continue };
            let problem = match identity {
                _ if node != self.identity.node => "is on another node",
                None => continue,
                Some(own) => match self.node.runtime.identify_directory(&path).await? {
                    Some(found) if found.matches(own) => continue,
                    Some(_) => "is not the directory that has the service's data",
                    None if volume_in(&path).is_some() => {
                        "is missing, or has lost the options of its `shoal volume create`"
                    }
                    None => "is missing, or no longer on a local disk",
                },
            };
            return Err(wrong_directory(&self.identity.service_name, &path, problem));
        }
        Ok(())
    }

    pub(super) async fn fail_start(&mut self, error: &RuntimeError) {
        if !self.is_moved_to_data().await {
            self.fail(error).await;
        }
    }

    /// Returns `true` once the managers have withdrawn a task whose slot has data on another node.
    ///
    /// A task may be placed just before its predecessor's first write is reported. The managers
    /// then replace it, and its failure here would pause the update for no fault of that version.
    async fn is_moved_to_data(&self) -> bool {
        let is_elsewhere =
            |it: &Binding| it.data.fixed_node().is_some_and(|node| node != self.identity.node);
        if !self.bind_rules.borrow().bindings.iter().any(is_elsewhere) {
            return false;
        }

        let mut wanted = self.wanted.clone();
        let until = Millis(self.node.clock.monotonic().0 + MOVE_WAIT_MAX.0);
        tokio::select! {
            biased;
            withdrawn = wanted.wait_for(|wanted| !is_wanted(*wanted)) => withdrawn.is_ok(),
            () = self.node.clock.sleep_until(until) => false,
        }
    }

    /// Reports the directories that the slot takes as they are, such as a restored one.
    pub(super) async fn report_accepted_directories(&mut self) {
        let bindings = self.bind_rules.borrow().bindings.clone();
        let mut found = Vec::new();
        for Binding { target, data } in bindings {
            if let Data::Directory { path, identity: None, .. } = data
                && let Ok(Some(identity)) = self.node.runtime.identify_directory(&path).await
            {
                found.push(self.directory(target, path, identity));
            }
        }
        self.report_written(found).await;
    }

    /// Waits until the next search is due, and runs it. Never ends if there is nothing to find.
    pub(super) fn next_search(&mut self) -> impl Future<Output = Findings> + use<R, N, C> {
        let is_needed = !self.unreported_directories().is_empty();
        let search = self.search();
        let clock = self.node.clock.clone();
        let due = self.search.due;
        async move {
            match is_needed {
                true => clock.sleep_until(due).await,
                false => std::future::pending().await,
            }
            search.await
        }
    }

    pub(super) async fn report_findings(&mut self, findings: Findings) {
        let now = self.node.clock.monotonic();
        let pause = Millis(self.search.pause.0 * 2).clamp(PAUSE_MIN, PAUSE_MAX);
        let took = now.0.saturating_sub(findings.began.0);
        self.search.pause = pause;
        self.search.due = Millis(now.0 + pause.0.max(took * PAUSE_PER_SEARCH));

        let found = self.written_in(findings);
        self.report_written(found).await;
    }

    /// Adds what the task has written since the last search to its final status.
    pub(super) async fn add_last_writes(&mut self, status: &mut TaskStatus) {
        let findings = self.search().await;
        let found = self.written_in(findings);
        if !found.is_empty() {
            status.written = Some(with_bindings(status, found));
        }
    }

    async fn report_written(&mut self, found: Vec<Binding>) {
        if !found.is_empty() {
            let written = Some(with_bindings(&self.status, found));
            self.report(TaskStatus { written, ..self.status.clone() }).await;
        }
    }

    fn search(&mut self) -> impl Future<Output = Findings> + use<R, N, C> {
        let directories = self.unreported_directories();
        let node = Arc::clone(&self.node);
        let spec = Arc::clone(&self.spec);
        let id = self.id();
        async move {
            let mut findings = Findings { began: node.clock.monotonic(), uses: Vec::new() };
            for (target, path) in directories {
                let files = spec.container.files().map(|file| &file.target);
                let others = spec.container.mounts.iter().map(|it| &it.target).chain(files);
                let nested = others.filter_map(|it| Path::new(it).strip_prefix(&target).ok());
                let mount_points = Vec::from_iter(nested.map(PathBuf::from));

                match node.runtime.examine_directory(&id, &path, mount_points).await {
                    Ok(found) => findings.uses.push((target, path, found)),
                    Err(error) => {
                        let error = chain(&error);
                        tracing::warn!(task.id = id, %error, "cannot look for a task's data");
                    }
                }
            }
            findings
        }
    }

    /// The targets and paths of the directories that would bind the slot, but haven't yet.
    fn unreported_directories(&mut self) -> Vec<(String, String)> {
        let rules = self.bind_rules.borrow();
        self.search.targets.extend(rules.followed_targets.iter().cloned());

        let is_known = |target: &String| {
            // A volume may have been created again since, as a bind.
            let bound = rules.bindings.iter().filter(|it| !matches!(it.data, Data::Volume { .. }));
            let mut known = bound.chain(self.status.written());
            self.search.without_data.contains(target) || known.any(|it| it.target == *target)
        };
        let path_of = |mount: &Mount| {
            mount.possible_directory(&self.identity.service_name, self.identity.slot.number())
        };
        let targets = self.search.targets.iter().filter(|target| !is_known(target));
        targets
            .filter_map(|it| Some((it.clone(), path_of(self.spec.container.mount_at(it)?)?)))
            .collect()
    }

    fn written_in(&mut self, findings: Findings) -> Vec<Binding> {
        let mut written = Vec::new();
        for (target, path, found) in findings.uses {
            match found {
                DirectoryUse::Written(id) => written.push(self.directory(target, path, id)),
                DirectoryUse::NoData => drop(self.search.without_data.insert(target)),
                DirectoryUse::Unchanged => {}
            }
        }
        written
    }

    fn directory(&self, target: String, path: String, identity: DirectoryId) -> Binding {
        let data = Data::Directory { node: self.identity.node, path, identity: Some(identity) };
        Binding { target, data }
    }
}

/// The status's data, with these bindings in place of those at the same targets.
fn with_bindings(status: &TaskStatus, new: Vec<Binding>) -> Arc<Vec<Binding>> {
    let mut all = status.written().to_vec();
    all.retain(|old| new.iter().all(|it| it.target != old.target));
    all.extend(new);
    Arc::new(all)
}

fn wrong_directory(service: &str, path: &str, problem: &str) -> RuntimeError {
    let problem = format!(
        "{path} {problem}: mount or move the original back, or run `shoal service accept-data \
         {service} {path}` to use what is there"
    );
    RuntimeError::Classified { step: "cannot start", problem, cause: StepCause::WithoutData }
}
