//! Installs and upgrades plugins, from a registry or from an archive.
//!
//! All files are unpacked and checked before anything is changed, so a failed upgrade leaves the
//! previous version in place.

use std::io;

use bytes::Bytes;
use docker_api::object::plugin::{ManagedPlugin, PluginConfig, ResolvedPlugin};
use interfaces::runtime::{BoxStream, ContainerBackend as _, RegistryAuth};
use interfaces::runtime_faults::{FaultStyle, OrFault};
use random::random_name;
use types::limits::PLUGINS_MAX;
use types::{Fault, ImageName, PluginPrivilege};

use crate::errors::{blocking, conflict};
use crate::store::{FORMAT, PluginRecord, Staging};
use crate::transfer::{self, Progress, RemotePlugin};
use crate::{ManagedPlugins, config, parse_name, settings};

/// A plugin to pull, with the privileges that the user has granted it.
#[derive(Clone)]
pub struct PullRequest {
    pub reference: String,
    pub privileges: Vec<PluginPrivilege>,
    pub login: Option<RegistryAuth>,
}

/// A version of a plugin whose files are ready to be installed.
pub(crate) struct Unpacked {
    pub(crate) config: PluginConfig,
    /// Where it came from. Both are empty for a plugin that was created locally.
    pub(crate) reference: String,
    pub(crate) digest: String,
    /// Its files are in the subdirectory `rootfs`.
    pub(crate) staging: Staging,
}

impl ManagedPlugins {
    /// Reads a plugin's configuration from its registry, and checks that it has these settings.
    pub async fn resolve(
        &self,
        reference: &str,
        arguments: &[String],
        login: Option<RegistryAuth>,
    ) -> Result<ResolvedPlugin, Fault> {
        let remote =
            RemotePlugin::find(self.0.runtime.images().registry(), reference, login).await?;
        let mut values = settings::defaults(&remote.config);
        arguments.iter().try_for_each(|text| settings::apply(&remote.config, &mut values, text))?;
        let pinned = ImageName { digest: Some(remote.digest), ..remote.name };
        Ok(ResolvedPlugin {
            reference: pinned.to_string(),
            privileges: config::privileges(&remote.config),
        })
    }

    /// Pulls a plugin, and installs it disabled under the name `alias`, or else its own.
    pub async fn pull(
        &self,
        alias: &str,
        request: PullRequest,
        progress: &Progress,
    ) -> Result<(), Fault> {
        let name = parse_name(if alias.is_empty() { &request.reference } else { alias })?;
        let _turn = self.lock_name(&name).await;
        self.check_room_for(&name)?;
        let unpacked = self.download(request, progress).await?;
        let record = self.add(name, unpacked, |_| {}).await?;
        self.emit("pull", &record.plugin);
        Ok(())
    }

    /// Replaces a disabled plugin with another version. It keeps its ID, volumes and settings.
    pub async fn upgrade(
        &self,
        reference: &str,
        request: PullRequest,
        progress: &Progress,
    ) -> Result<(), Fault> {
        let (record, _turn) = self.lock_local(reference).await?;
        if record.plugin.enabled {
            let name = &record.plugin.name;
            return Err(conflict(format!("plugin {name} must be disabled before upgrading"))
                .hint(format!("run `shoal plugin disable --force {name}`")));
        }
        let unpacked = self.download(request, progress).await?;
        self.replace(record, unpacked).await.map(drop)
    }

    /// Creates a plugin from a tar archive that holds `config.json` and the directory `rootfs`.
    pub async fn create(
        &self,
        name: &str,
        archive: BoxStream<io::Result<Bytes>>,
    ) -> Result<(), Fault> {
        let name = parse_name(name)?;
        let _turn = self.lock_name(&name).await;
        self.check_room_for(&name)?;
        let unpacked = transfer::receive(self.stage().await?, archive).await?;
        let record = self.add(name, unpacked, |_| {}).await?;
        self.emit("create", &record.plugin);
        Ok(())
    }

    /// Pushes a plugin to the registry that its name refers to.
    pub async fn push(
        &self,
        reference: &str,
        login: Option<RegistryAuth>,
        progress: &Progress,
    ) -> Result<(), Fault> {
        let (record, turn) = self.lock(reference).await?;
        let rootfs = self.0.store.rootfs(&record);
        let packed = transfer::pack(self.stage().await?, rootfs).await?;
        drop(turn);
        transfer::push(self.0.runtime.images().registry(), &record.plugin, packed, login, progress)
            .await?;
        self.emit("push", &record.plugin);
        Ok(())
    }

    pub(crate) async fn download(
        &self,
        request: PullRequest,
        progress: &Progress,
    ) -> Result<Unpacked, Fault> {
        let registry = self.0.runtime.images().registry();
        let remote = RemotePlugin::find(registry, &request.reference, request.login).await?;
        config::check_granted(&remote.config, &request.privileges)?;
        remote.download(self.stage().await?, progress).await
    }

    /// Installs a new, disabled plugin. The caller must hold the lock of its name.
    pub(crate) async fn add(
        &self,
        name: String,
        unpacked: Unpacked,
        adjust: impl FnOnce(&mut PluginRecord),
    ) -> Result<PluginRecord, Fault> {
        let id = random_name();
        let rootfs = self.add_rootfs(&id, &unpacked).await?;
        let Unpacked { config, reference, digest, .. } = unpacked;
        let settings = settings::defaults(&config);
        let plugin = ManagedPlugin {
            id,
            name,
            enabled: false,
            settings,
            plugin_reference: reference,
            config,
        };
        let mut record =
            PluginRecord { format: FORMAT, plugin, rootfs, digest, cluster_revision: None };
        adjust(&mut record);
        self.save(&record).await?;
        Ok(record)
    }

    /// Replaces the files of a stopped plugin, which also discards what it has written to them.
    pub(crate) async fn replace(
        &self,
        old: PluginRecord,
        unpacked: Unpacked,
    ) -> Result<PluginRecord, Fault> {
        let rootfs = self.add_rootfs(&old.plugin.id, &unpacked).await?;
        self.0.runtime.remove(&old.plugin.id).await.or_fault(FaultStyle::Plugin)?;
        let Unpacked { config, reference, digest, .. } = unpacked;
        let settings = settings::carry_over(&old.plugin.config, &old.plugin.settings, &config);
        let plugin = ManagedPlugin { settings, plugin_reference: reference, config, ..old.plugin };
        let record = PluginRecord { plugin, rootfs, digest, ..old };
        self.save(&record).await?;
        let store = self.0.store.clone();
        let current = record.clone();
        let _ = interfaces::run_blocking(move || store.remove_other_versions(&current)).await;
        self.emit("upgrade", &record.plugin);
        Ok(record)
    }

    pub(crate) fn check_room_for(&self, name: &str) -> Result<(), Fault> {
        if self.named(name).is_some() {
            return Err(conflict(format!("plugin {name} already exists")));
        }
        if self.0.plugins.lock().len() >= PLUGINS_MAX {
            return Err(conflict(format!("this node already has {PLUGINS_MAX} plugins")));
        }
        Ok(())
    }

    async fn stage(&self) -> Result<Staging, Fault> {
        let store = self.0.store.clone();
        blocking(move || store.stage()).await
    }

    async fn add_rootfs(&self, id: &str, unpacked: &Unpacked) -> Result<String, Fault> {
        let store = self.0.store.clone();
        let id = id.to_owned();
        let files = unpacked.staging.path(transfer::ROOTFS);
        blocking(move || store.add_rootfs(&id, &files)).await
    }
}
