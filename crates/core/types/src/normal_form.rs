//! Gives specs that mean the same one spelling, so that a change of client restarts nothing.
//!
//! The normal form is only for comparisons. Specs are stored and returned as they were sent, except
//! for the settings that [`ServiceSpec::adapt_swarm_settings`] changes.

use std::collections::BTreeSet;

use base::path;

use crate::json::is_default;
use crate::{
    ContainerSpec, FailureAction, FileReference, ImageName, Mount, MountKind, OmittedFields,
    RestartCondition, ServiceSpec, TaskSpec, labels,
};

impl ServiceSpec {
    /// Replaces the settings that Swarm accepts and [`Self::validate`] doesn't with ones that have
    /// the same effect. Returns a warning for each setting that does nothing.
    pub fn adapt_swarm_settings(&mut self) -> Vec<String> {
        self.task.container.stop_signal.make_ascii_uppercase();

        let mut warnings = Vec::new();
        if let Some(config) = &mut self.rollback
            && config.failure_action == FailureAction::Rollback
        {
            config.failure_action = FailureAction::Pause;
            warnings.push("a rollback cannot be rolled back, so it pauses if it fails".to_owned());
        }
        if self.mode.is_global() && std::mem::take(&mut self.task.placement.max_replicas) > 0 {
            warnings.push("max replicas per node is ignored for a global service".to_owned());
        }
        warnings
    }

    #[must_use]
    pub fn normalized(&self) -> Self {
        let mut spec = Self { task: self.task.normalized(), ..self.clone() };
        spec.endpoint.get_or_insert_default().ports.sort();
        // The leader adds to what a client declares.
        spec.data_sharing.clear();

        // A job's task is never restarted after it has succeeded.
        if spec.mode.is_job() && spec.task.restart.condition == RestartCondition::Any {
            spec.task.restart.condition = RestartCondition::OnFailure;
        }
        spec
    }
}

impl TaskSpec {
    #[must_use]
    pub fn normalized(&self) -> Self {
        let mut spec = Self { absent: OmittedFields::default(), ..self.clone() };
        spec.container.normalize();
        drop_if_empty(&mut spec.log_driver);

        // The networks in a stack file have no order, and each client sorts them in its own way.
        if spec.container.labels.contains_key(labels::STACK) {
            spec.networks.sort_by(|a, b| a.target.cmp(&b.target));
        }
        for network in &mut spec.networks {
            network.aliases.sort();
            network.aliases.dedup();
        }
        spec
    }
}

impl ContainerSpec {
    /// The secrets and then the configs, in the order that [`Self::sort_files`] gives them.
    pub fn sorted_files(&self) -> impl Iterator<Item = &FileReference> {
        let lists = [(&self.secrets, SECRETS_DIR), (&self.configs, CONFIGS_DIR)];
        lists.into_iter().flat_map(|(files, dir)| {
            let mut files: Vec<&FileReference> = files.iter().collect();
            files.sort_by_cached_key(|file| path::join(dir, &file.target));
            files
        })
    }

    /// Gives the secrets and configs absolute targets, and sorts them by these.
    pub fn sort_files(&mut self) {
        for (files, dir) in [(&mut self.secrets, SECRETS_DIR), (&mut self.configs, CONFIGS_DIR)] {
            files.iter_mut().for_each(|file| file.target = path::join(dir, &file.target));
            files.sort_by(|a, b| a.target.cmp(&b.target));
        }
    }

    fn normalize(&mut self) {
        // The tag stays, because a node's own images are found by it even if they have a digest.
        let (name, digest) = self.image.split_at(self.image.find('@').unwrap_or(self.image.len()));
        if let Ok(name) = ImageName::parse(name) {
            // Naming the default registry makes a difference: it excludes the images of workers.
            let is_explicit = ImageName::has_explicit_registry(&self.image);
            let repository = if is_explicit { name.repository() } else { name.path };
            self.image = format!("{repository}:{}{digest}", name.tag.unwrap_or_default());
        }
        if self.isolation == "default" {
            self.isolation.clear();
        }
        drop_if_empty(&mut self.privileges);
        drop_if_empty(&mut self.dns);
        drop_if_empty(&mut self.healthcheck);

        let added = capability_names(&self.cap_add);
        let dropped = capability_names(&self.cap_drop);
        self.cap_drop = dropped.difference(&added).cloned().collect();
        self.cap_add = added.into_iter().collect();

        // The sorts are stable, because the order matters among entries with the same name.
        self.env.sort_by(|a, b| a.split('=').next().cmp(&b.split('=').next()));
        self.hosts.sort_by(|a, b| a.split(':').next().cmp(&b.split(':').next()));
        self.ulimits.sort_by(|a, b| a.name.cmp(&b.name));
        self.mounts.iter_mut().for_each(normalize_mount);
        self.mounts.sort_by(|a, b| a.target.cmp(&b.target));
        self.sort_files();
    }
}

fn normalize_mount(mount: &mut Mount) {
    mount.target = path::clean(&mount.target);
    mount.consistency.clear();
    if mount.kind == MountKind::Bind && !mount.source.contains("..") {
        mount.source = path::clean(&mount.source);
    }

    // This option makes no difference to a container that exists.
    if let Some(bind) = &mut mount.bind {
        bind.create_mountpoint = false;
    }
    if let Some(volume) = &mut mount.volume {
        drop_if_empty(&mut volume.driver);
    }
    drop_if_empty(&mut mount.bind);
    drop_if_empty(&mut mount.volume);
    drop_if_empty(&mut mount.image);
    drop_if_empty(&mut mount.tmpfs);
}

fn capability_names(list: &[String]) -> BTreeSet<String> {
    let name = |text: &String| text.to_ascii_uppercase().trim_start_matches("CAP_").to_owned();
    let mut names: BTreeSet<String> = list.iter().map(name).collect();
    if names.contains("ALL") {
        names.retain(|name| name == "ALL");
    }
    names
}

fn drop_if_empty<T: Default + PartialEq>(value: &mut Option<T>) {
    if value.as_ref().is_some_and(is_default) {
        *value = None;
    }
}

const SECRETS_DIR: &str = "/run/secrets";
const CONFIGS_DIR: &str = "/";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{NetworkAttachment, ServiceMode, UpdateConfig, limits};

    fn task(image: &str, env: [&str; 2], networks: [&str; 2]) -> TaskSpec {
        let env = env.map(String::from).to_vec();
        let network = |name: &str| NetworkAttachment { target: name.into(), ..Default::default() };
        TaskSpec {
            container: ContainerSpec { image: image.into(), env, ..ContainerSpec::default() },
            networks: networks.map(network).to_vec(),
            ..TaskSpec::default()
        }
    }

    #[test]
    fn only_a_change_of_meaning_replaces_a_task() {
        let old = task("web", ["A=1", "B=2"], ["a", "b"]);
        assert!(old.satisfies(&task("web:latest", ["B=2", "A=1"], ["a", "b"])));
        assert!(!old.satisfies(&task("web:2", ["A=1", "B=2"], ["a", "b"])));
        assert!(!old.satisfies(&task("web", ["A=1", "B=2"], ["b", "a"])));

        let hosted = |image| task(image, ["A=1", "B=2"], ["a", "b"]);
        assert!(hosted("localhost:1/web").satisfies(&hosted("localhost:1/web:latest")));

        let repeated = task("web", ["A=1", "A=2"], ["a", "b"]);
        assert!(!repeated.satisfies(&task("web", ["A=2", "A=1"], ["a", "b"])));
    }

    #[test]
    fn settings_that_swarm_accepts_become_valid() {
        let failure_action = FailureAction::Rollback;
        let mut spec = ServiceSpec {
            name: "web".into(),
            mode: ServiceMode::Global,
            rollback: Some(UpdateConfig { failure_action, ..UpdateConfig::default() }),
            ..ServiceSpec::default()
        };
        spec.task.container.image = "web".into();
        spec.task.container.stop_signal = "sigint".into();
        spec.task.placement.max_replicas = 1;

        assert_eq!(spec.adapt_swarm_settings().len(), 2);
        assert_eq!(spec.validate(limits::FORMAT_LEVEL), Ok(()));
        assert!(spec.adapt_swarm_settings().is_empty());
    }
}
