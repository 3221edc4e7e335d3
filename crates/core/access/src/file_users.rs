//! Says what uses each secret and config. Every removal and every "used by" asks here.
//!
//! For example, no task mounts the credentials of a volume's backups, but they are in use.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use state::Snapshot;
use types::SecretOrConfigKind::{Config, Secret};
use types::volume_policy::BACKUP_SECRET;
use types::{SecretOrConfigId, Service, ServiceSpec};

#[derive(Clone, Debug)]
pub enum FileUser<'a> {
    /// Its spec or a live task mounts the file, or the way back of its unfinished update does.
    Service(&'a Service),
    /// For a certificate, a client CA or passwords.
    Route {
        service: &'a Service,
        host: String,
    },
    ServiceBackups(&'a Service),
    /// A volume with backup labels of its own, which no service has used.
    VolumeBackups(&'a str),
    ClusterBackups,
    BackupTarget(&'a str),
    ClusterVolume(&'a str),
    /// The stack needs it for its repository, its registry logins or its encrypted files.
    GitFollow(&'a str),
    /// This stack's deploy is running, and its failure would bring the file back.
    Deploy(&'a str),
    /// An option of the cluster's proxy.
    ProxyOption(&'static str),
}

impl<'a> FileUser<'a> {
    #[must_use]
    pub fn service(&self) -> Option<&'a Service> {
        match *self {
            Self::Service(service)
            | Self::Route { service, .. }
            | Self::ServiceBackups(service) => Some(service),
            _ => None,
        }
    }

    /// Says how to free the file. `None` if the store refuses its removal, in Docker's words.
    #[must_use]
    pub fn way_to_release(&self) -> Option<String> {
        Some(match self {
            Self::Service(_) | Self::ClusterVolume(_) => return None,
            Self::Route { .. } => "remove the label or the service first".to_owned(),
            Self::ServiceBackups(_) | Self::ClusterBackups => {
                "turn those backups off first; to change it, use `shoal secret update`".to_owned()
            }
            Self::BackupTarget(_) => {
                "remove that target first; to change it, use `shoal secret update`".to_owned()
            }
            Self::VolumeBackups(_) => {
                "remove that volume first; to change it, use `shoal secret update`".to_owned()
            }
            Self::GitFollow(stack) => {
                format!("follow with another secret, or run `shoal stack unfollow {stack}`")
            }
            Self::Deploy(_) => "try again once that deploy has finished".to_owned(),
            Self::ProxyOption(_) => "change that setting first".to_owned(),
        })
    }
}

impl fmt::Display for FileUser<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Service(service) => write!(f, "service {}", service.spec.name),
            Self::Route { service, host } => write!(f, "{host} of service {}", service.spec.name),
            Self::ServiceBackups(it) => write!(f, "the backups of service {}", it.spec.name),
            Self::VolumeBackups(name) => write!(f, "the backups of volume {name}"),
            Self::ClusterBackups => f.write_str("the cluster's backups"),
            Self::BackupTarget(name) => write!(f, "backup target {name}"),
            Self::ClusterVolume(name) => write!(f, "cluster volume {name}"),
            Self::GitFollow(stack) => write!(f, "stack {stack}, which follows Git"),
            Self::Deploy(stack) => write!(f, "the deploy of stack {stack}, which may roll back"),
            Self::ProxyOption(option) => write!(f, "the cluster's {option}"),
        }
    }
}

/// The users of all secrets and configs, from one pass over the state.
#[derive(Debug, Default)]
pub struct FileUsers<'a>(BTreeMap<SecretOrConfigId, Vec<FileUser<'a>>>);

impl<'a> FileUsers<'a> {
    #[must_use]
    pub fn find(view: &'a Snapshot) -> Self {
        let mut users = Self::default();
        for service in view.services() {
            for id in view.needed_files(service) {
                users.add(Some(id), FileUser::Service(service));
            }
            let ways_back = view.ways_back(service);
            for spec in [&service.spec].into_iter().chain(ways_back.iter().map(|it| &it.spec)) {
                users.add_labels(view, service, spec);
            }
        }
        for (stack, version) in view.ways_back_of_deploys() {
            for file in version.spec.task.container.files() {
                users.0.entry(file.id).or_insert_with(|| vec![FileUser::Deploy(stack)]);
            }
        }
        users.add_volumes(view);
        users.add_settings(view);
        users
    }

    #[must_use]
    pub fn of(&self, id: SecretOrConfigId) -> &[FileUser<'a>] {
        self.0.get(&id).map_or(&[], Vec::as_slice)
    }

    fn add(&mut self, id: Option<SecretOrConfigId>, user: FileUser<'a>) {
        if let Some(id) = id {
            self.0.entry(id).or_default().push(user);
        }
    }

    fn add_labels(&mut self, view: &Snapshot, service: &'a Service, spec: &ServiceSpec) {
        let find = |name: &str| view.secret_for(spec, name).map(|secret| secret.id);
        for route in spec.web(view.label_dialect()).unwrap_or_default().routes {
            for name in route.secrets() {
                self.add(find(name), FileUser::Route { service, host: route.host.clone() });
            }
        }

        let mounts = spec.task.container.mounts.iter();
        for name in mounts.filter_map(|mount| mount.volume_labels().get(BACKUP_SECRET)) {
            self.add(find(name), FileUser::ServiceBackups(service));
        }
    }

    /// The backups of a removed service's volume don't count, so that `stack rm` can finish.
    fn add_volumes(&mut self, view: &'a Snapshot) {
        let find = |name: &str| view.secret_or_config_by_name(Secret, name).map(|it| it.id);
        for volume in view.volumes() {
            let Some(name) = volume.labels.get(BACKUP_SECRET) else { continue };
            for service in volume.services.iter().filter_map(|id| view.service(*id)) {
                let secret = view.secret_for(&service.spec, name);
                self.add(secret.map(|it| it.id), FileUser::ServiceBackups(service));
            }
            if volume.owners.is_empty() && volume.services.is_empty() && volume.primary.is_some() {
                self.add(find(name), FileUser::VolumeBackups(&volume.name));
            }
        }

        for volume in view.csi_volumes() {
            for entry in &volume.request.spec.secrets {
                self.add(find(&entry.secret), FileUser::ClusterVolume(volume.name()));
            }
        }
    }

    fn add_settings(&mut self, view: &'a Snapshot) {
        let find = |kind, name: &str| view.secret_or_config_by_name(kind, name).map(|it| it.id);
        if let Some(schedule) = view.cluster().and_then(|cluster| cluster.backup.as_deref()) {
            self.add(find(Secret, &schedule.secret), FileUser::ClusterBackups);
        }

        for target in view.backup_targets() {
            self.add(find(Secret, &target.secret), FileUser::BackupTarget(&target.name));
        }

        let web = view.web_settings();
        if let Some(name) = &web.traefik_file {
            self.add(find(Config, name), FileUser::ProxyOption("--traefik-file"));
        }
        for (_, name) in web.acme_eab.entries() {
            self.add(find(Secret, name), FileUser::ProxyOption("--acme-eab"));
        }

        for follow in view.git_follows() {
            let settings = &follow.settings;
            let names = [&settings.git_secret, &settings.registry_secret, &settings.age_secret];
            for name in BTreeSet::from(names) {
                self.add(find(Secret, name), FileUser::GitFollow(&follow.name));
            }
        }
    }
}
