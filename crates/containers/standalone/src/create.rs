//! Creates a standalone container: reserves its name, and resolves the image, networks, volumes and
//! other containers that the request refers to.
//!
//! All checks happen before anything is written.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use docker_api::object::create::{CreateRequest, EndpointSettings, HostConfig};
use docker_api::object::familiar_name;
use interfaces::runtime::{ContainerBackend as _, ImageRecord};
use interfaces::runtime_faults::{FaultStyle, OrFault};
use plugin_client::PluginError;

use types::{
    ErrorCode, Fault, FaultCause, ImageName, MountKind, PluginKind, container_id_for_name,
};

use crate::errors::{self, conflict, invalid};
use crate::request::{self, endpoints, mounts};
use crate::settings::container_in;
use crate::{ContainerLink, ContainerSettings, MountPoint, Supervisor, find, port_access, spec};

impl Supervisor {
    /// Creates a container, with a random name if `name` is empty. Returns its long ID and any
    /// warnings.
    pub async fn create(
        &self,
        name: &str,
        request: CreateRequest,
    ) -> Result<(String, Vec<String>), Fault> {
        self.create_from(name, request, None).await
    }

    /// Like [`Self::create`]. `variant` is the image to use, if the request's has several
    /// platforms.
    pub async fn create_from(
        &self,
        name: &str,
        mut request: CreateRequest,
        variant: Option<ImageRecord>,
    ) -> Result<(String, Vec<String>), Fault> {
        let defaults = &self.runtime().options().defaults;
        request::apply_daemon_defaults(&mut request.host, defaults);
        request::sandbox::resolve(&mut request, &defaults.sandbox)?;
        let mut warnings = request::check(&mut request, &self.runtime().host_features())?;
        self.check_log_plugin(&request.host).await?;
        let id = self.0.ids.generate().to_string();
        let mut settings = self.resolve(&id, request, variant).await?;
        port_access::check_labels(&settings)?;
        settings.exempt_ports = Some(self.exempt_ports(name));
        let network = self.network_config(&id, &settings)?;
        for endpoint in &network.endpoints {
            let step = format!("invalid config for network {}", endpoint.network);
            self.networks().check_endpoint(endpoint).await.map_err(errors::with_step(&step))?;
        }
        if !network.ports.is_empty() {
            warnings.extend(self.networks().check_ports(&network).await?);
        }
        settings.name = match name {
            "" => self.reserve_random_name(&id)?,
            name => self.reserve_name(name, &id)?,
        };
        if let Err(fault) = self.create_in_runtime(&id, &mut settings).await {
            self.remove_anonymous_volumes(&settings).await;
            self.0.names.lock().remove(&settings.name);
            return Err(fault);
        }
        let container = self.insert(&id, settings);
        self.emit(&container, "create", &[]);
        self.spawn_loop(container);
        Ok((container_id_for_name(&id), warnings))
    }

    async fn resolve(
        &self,
        id: &str,
        request: CreateRequest,
        variant: Option<ImageRecord>,
    ) -> Result<ContainerSettings, Fault> {
        let CreateRequest { mut config, mut host, endpoints } = request;
        let image = match variant {
            Some(image) => image,
            None => self.image(&config.image).await?,
        };
        request::merge_config(&mut config, request::image_config(&image)?)?;
        for mode in [&mut host.network_mode, &mut host.pid_mode, &mut host.ipc_mode] {
            if let Some(Ok(other)) = container_in(mode).map(|name| find(self.runtime(), name)) {
                *mode = format!("container:{}", container_id_for_name(&other.id));
            }
        }
        for name in [&host.pid_mode, &host.ipc_mode].into_iter().filter_map(|m| container_in(m)) {
            find(self.runtime(), name).map_err(|fault| invalid(fault.message))?;
        }
        let inherited = self.mounts_from(&host.volumes_from).await?;
        let mut mounts = mounts::resolve(&config, &host, inherited)?;
        host.mounts.iter().try_for_each(check_bind_source)?;
        set_propagation(&mut mounts, &self.runtime().options().data_dir)?;
        let mut settings = ContainerSettings {
            image_id: image.id,
            config,
            host,
            mounts,
            ..ContainerSettings::default()
        };
        self.resolve_endpoints(&mut settings, endpoints).await?;
        self.resolve_links(&mut settings)?;
        if settings.config.hostname.is_empty() {
            settings.config.hostname = match nix::unistd::gethostname() {
                Ok(name) if settings.host.network_mode == "host" => name.to_string_lossy().into(),
                _ => container_id_for_name(id)[..12].to_owned(),
            };
        }
        Ok(settings)
    }

    /// A log plugin has to exist, but one that is slow or down must not hold up the container.
    async fn check_log_plugin(&self, host: &HostConfig) -> Result<(), Fault> {
        let driver = spec::log_driver(host);
        let Some(name) = driver.plugin() else { return Ok(()) };
        let found = self.runtime().options().plugins.find_now(name, PluginKind::Log);
        match tokio::time::timeout(LOG_PLUGIN_TIMEOUT, found).await {
            Ok(Err(
                error @ (PluginError::NotFound { .. }
                | PluginError::Disabled { .. }
                | PluginError::WrongKind { .. }),
            )) => Err(invalid(format!("error looking up logging plugin {name}: {error}"))),
            _ => Ok(()),
        }
    }

    async fn image(&self, reference: &str) -> Result<ImageRecord, Fault> {
        let found = self.runtime().find_image(reference).await.or_fault(FaultStyle::Container)?;
        found.ok_or_else(|| {
            let name = ImageName::parse(reference).map(|name| name.to_string());
            let name = name.as_deref().map_or(reference, familiar_name);
            Fault::new(ErrorCode::NotFound, format!("No such image: {name}"))
                .cause(FaultCause::ImageMissing)
        })
    }

    /// Returns the mounts inherited through `--volumes-from`.
    async fn mounts_from(&self, sources: &[String]) -> Result<Vec<MountPoint>, Fault> {
        let mut all = Vec::new();
        for source in sources {
            let (name, read_only) = mounts::parse_volumes_from(source)?;
            let other = find(self.runtime(), name).map_err(|fault| invalid(fault.message))?;
            let points = match self.get(&other.id) {
                Some(other) => other.draft().mounts,
                None => self.mounts_of_task(&other.id).await?,
            };
            for mut point in points {
                point.mount.read_only |= read_only;
                if point.mount.kind == MountKind::Volume {
                    point.mount.volume.get_or_insert_default().no_copy = true;
                }
                all.push(MountPoint { mode: String::new(), ..point });
            }
        }
        Ok(all)
    }

    /// Returns a task's volumes and bind mounts, but not its secrets or configs.
    async fn mounts_of_task(&self, id: &str) -> Result<Vec<MountPoint>, Fault> {
        let point = |found: runtime::MountInfo| {
            let (kind, source) = match found.kind {
                "volume" => (MountKind::Volume, found.name),
                "bind" => (MountKind::Bind, found.source),
                _ => return None,
            };
            let mount = types::Mount {
                kind,
                source,
                target: found.target,
                read_only: !found.writable,
                ..types::Mount::default()
            };
            Some(MountPoint { mount, ..MountPoint::default() })
        };
        let all = self.runtime().mounts(id).await.map_err(|error| invalid(error.to_string()))?;

        // Only a task keeps such a volume attached to this node.
        let csi_dir = self.runtime().options().data_dir.join(types::csi::MOUNTS_DIR);
        if all.iter().any(|mount| std::path::Path::new(&mount.source).starts_with(&csi_dir)) {
            let message = "that container has a CSI volume, which only services can mount";
            return Err(Fault::invalid("--volumes-from", message));
        }
        Ok(all.into_iter().filter_map(point).collect())
    }

    async fn resolve_endpoints(
        &self,
        settings: &mut ContainerSettings,
        requested: BTreeMap<String, EndpointSettings>,
    ) -> Result<(), Fault> {
        if settings.network_of().is_some() || settings.config.network_disabled {
            return Ok(());
        }
        let first = self.network_name(&settings.host.network_mode).await;
        if first == "host" {
            settings.host.network_mode.clone_from(&first);
        }
        let mut all = BTreeMap::new();
        for (network, endpoint) in requested {
            let endpoint = EndpointSettings { network_id: String::new(), ..endpoint };
            all.insert(self.network_name(&network).await, endpoint);
        }
        // A client that names networks but leaves the default mode does not also want `bridge`.
        if all.is_empty() || first != "bridge" {
            all.entry(first.clone()).or_default();
        }
        settings.endpoints = all.remove_entry(&first).into_iter().chain(all).collect();
        let (_, primary) = &mut settings.endpoints[0];
        if primary.mac_address.is_empty() {
            primary.mac_address.clone_from(&settings.config.mac_address);
        }
        endpoints::check_combination(settings)
    }

    /// Resolves a network's name. An unknown network keeps the given text, because it only has to
    /// exist when the container starts.
    async fn network_name(&self, text: &str) -> String {
        let text = if text == "default" { "bridge" } else { text };
        let found = self.networks().resolve_network(text).await;
        found.map_or_else(|_| text.to_owned(), |(_, name)| name)
    }

    fn resolve_links(&self, settings: &mut ContainerSettings) -> Result<(), Fault> {
        let links = std::mem::take(&mut settings.host.links);
        if let Some((network, primary)) = settings.endpoints.first_mut()
            && network != "bridge"
        {
            if primary.links.is_empty() && !links.is_empty() {
                primary.links = links;
            }
            return Ok(());
        }
        for (name, alias) in links.iter().map(|link| endpoints::parse_link(link)) {
            let other = find(self.runtime(), name).map_err(|reason| {
                invalid(format!("could not get container for {name}: {reason}"))
            })?;
            if self.get(&other.id).is_some_and(|other| other.settings().host.network_mode == "host")
            {
                return Err(invalid(format!("conflicting options: host {}", request::NO_LINKS)));
            }
            settings.links.push(ContainerLink { container: other.id, alias: alias.to_owned() });
        }
        Ok(())
    }

    async fn create_in_runtime(
        &self,
        id: &str,
        settings: &mut ContainerSettings,
    ) -> Result<(), Fault> {
        let runtime = self.runtime();
        for point in settings.mounts.iter_mut().filter(|item| item.mount.kind == MountKind::Volume)
        {
            let mut volume =
                runtime::requested_volume(&point.mount.volume.clone().unwrap_or_default());
            // The default driver is for new volumes, not for those that other containers have.
            let is_new = !matches!(runtime.volumes().find(&point.mount.source), Ok(Some(_)));
            if volume.driver.is_empty() && is_new {
                volume.driver.clone_from(&settings.host.volume_driver);
            }
            point.mount.source = runtime.create_volume(&point.mount.source, volume).await?.name;
        }
        let config = spec::runtime_config(id, settings)?;
        runtime
            .create_standalone(&config, settings.to_bytes())
            .await
            .or_fault(FaultStyle::Container)
    }

    /// Reserves a name for a container. Returns it without Docker's leading slash.
    pub(crate) fn reserve_name(&self, text: &str, id: &str) -> Result<String, Fault> {
        let name = request::parse_name(text)?;
        // The name of a task's container ends with the task ID.
        let task = name.rsplit_once('.').and_then(|(_, id)| self.runtime().inspect(id));
        let task = task.filter(|facts| facts.name == name).map(|facts| facts.id);
        let mut names = self.0.names.lock();
        if let Some(other) = names.get(name).or(task.as_ref()) {
            return Err(conflict(format!(
                "Conflict. The container name \"/{name}\" is already in use by container \"{}\". \
                 You have to remove (or rename) that container to be able to reuse that name.",
                container_id_for_name(other)
            )));
        }
        names.insert(name.to_owned(), id.to_owned());
        Ok(name.to_owned())
    }

    fn reserve_random_name(&self, id: &str) -> Result<String, Fault> {
        let mut random = self.0.ids.fork();
        let mut names = (0..NAME_TRIES).map(|_| types::random_name(random.random_below(u64::MAX)));
        let free = names.find_map(|name| self.reserve_name(&name, id).ok());
        free.map_or_else(|| self.reserve_name(id, id), Ok)
    }
}

/// Unlike `-v`, `--mount` creates a missing directory only on request.
fn check_bind_source(mount: &types::Mount) -> Result<(), Fault> {
    let is_made = mount.bind.as_ref().is_some_and(|bind| bind.create_mountpoint);
    let exists = Path::new(&mount.source).exists() || runtime::has_substitute(&mount.source);
    if mount.kind != MountKind::Bind || is_made || exists {
        return Ok(());
    }
    Err(mounts::invalid_mount(mount, &format!("bind source path does not exist: {}", mount.source)))
}

/// A private mount of the data directory would keep other containers' file systems busy.
fn set_propagation(mounts: &mut [MountPoint], data_dir: &Path) -> Result<(), Fault> {
    for point in mounts.iter_mut().filter(|point| point.mount.kind == MountKind::Bind) {
        let options = point.mount.bind.get_or_insert_default();
        let default = runtime::default_propagation(&point.mount.source, options, data_dir);
        if default == "rprivate" {
            continue;
        }
        if options.propagation.ends_with("private") {
            let reason = "must use either propagation mode \"rslave\" or \"rshared\" when mount \
                              source is within the daemon root";
            return Err(mounts::invalid_mount(&point.mount, reason));
        }
        if options.propagation.is_empty() {
            default.clone_into(&mut options.propagation);
        }
    }
    Ok(())
}

const NAME_TRIES: usize = 10;
const LOG_PLUGIN_TIMEOUT: Duration = Duration::from_secs(1);
