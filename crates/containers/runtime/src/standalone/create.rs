//! Creates the directory of a standalone container, with enough configuration to copy files before
//! its first run.
//!
//! Devices, users and namespaces are not checked here, so they can only make a run fail. The
//! directory gets its final name once it is complete, and is synced if the container is durable.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;

use images::StoredImage;
use images::init_layer::{LowerLayers, PathKind};
use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::{failed, invalid, io_failed, refused};
use registry::ImageConfig;
use shim::files;
use shim::launch::{LaunchExtras, LaunchRecord};
use shim::oci::{OciConfig, OciProcess, OciRoot};
use types::{MountKind, container_id_for_name};

use super::{INIT_LAYER, RecordedSources, StandaloneConfig, program};
use crate::Inner;
use crate::create::{check_id, create_writable_layer, new_record};
use crate::record::{
    ContainerRecord, Owner, PLUGIN_FORMAT, RECORD_FILE, SETTINGS_FILE, STANDALONE_FORMAT,
    StandaloneRecord,
};
use crate::spec::{MountPlan, all_mounts, clean_path};

/// Blocks.
pub(super) fn create(
    inner: &Arc<Inner>,
    config: &StandaloneConfig,
    settings: &[u8],
) -> Result<(), RuntimeError> {
    let id = &config.container.id;
    check_id(id)?;
    if inner.container(id).is_some() {
        return Err(refused(STEP, format!("{id} already exists")));
    }
    config.check_sandbox(inner)?;
    let image = match config.plugin_rootfs {
        Some(_) => StoredImage { config_json: "{}".to_owned(), ..StoredImage::default() },
        None => inner.images.get(&config.container.spec.image)?,
    };
    let draft = Draft::new(inner, config, &image)?;
    let staging = inner.images.ingest_path()?;
    let dir = inner.container_dir(id);
    let created = create_writable_layer(&staging, &config.container, &draft.record)
        .and_then(|()| draft.prepare_files(inner, &image, &staging))
        .and_then(|()| draft.write(&staging, settings).map_err(io_failed(STEP, &staging)))
        .and_then(|()| fs::rename(&staging, &dir).map_err(io_failed(STEP, &dir)));
    created.inspect_err(|_| inner.images.discard(&staging))?;
    if config.durable {
        inner.sync_containers().inspect_err(|_| inner.images.discard(&dir))?;
    }
    inner.record_container_origins(&draft.record);
    inner.add(draft.record);
    Ok(())
}

/// The files of a container that has not been written to disk yet.
struct Draft {
    record: ContainerRecord,
    launch: LaunchRecord,
    spec: OciConfig,
}

impl Draft {
    fn new(
        inner: &Inner,
        config: &StandaloneConfig,
        image: &StoredImage,
    ) -> Result<Self, RuntimeError> {
        let container = &config.container;
        let dir = inner.container_dir(&config.container.id);
        let own = standalone_record(inner, config, image)?;
        let program = program(container, &own)?;
        let sources = RecordedSources { inner, images: &own.images };
        let wanted = MountPlan::new(container, &dir, &sources)?;
        let mut record = ContainerRecord {
            format: if own.plugin_rootfs.is_some() { PLUGIN_FORMAT } else { STANDALONE_FORMAT },
            layers: own.images.values().flatten().cloned().collect(),
            owner: Owner::User(own),
            ..new_record(inner, container, image, &program, &wanted)
        };
        record.shown.image.clone_from(&config.image_name);
        if !config.cgroup_parent.is_empty() {
            record.cgroup = clean_path(Path::new(&config.cgroup_parent))
                .join(container_id_for_name(&record.id));
        }
        let spec = OciConfig {
            root: OciRoot { path: dir.join(files::ROOTFS), readonly: container.spec.read_only },
            mounts: all_mounts(container, &dir, &wanted),
            process: OciProcess {
                args: program.args,
                env: program.env,
                cwd: program.workdir,
                ..OciProcess::default()
            },
            ..OciConfig::default()
        };
        let mut layers = inner.images.layer_links(&image.layers)?;
        layers.extend(config.plugin_rootfs.iter().map(|dir| dir.display().to_string()));
        layers.push(dir.join(INIT_LAYER).display().to_string());
        let MountPlan { volumes, images, shared, .. } = wanted;
        let launch = LaunchRecord {
            format: files::FORMAT,
            layers_dir: inner.images.layers_dir(),
            layers,
            user: program.user,
            more: LaunchExtras {
                volumes,
                images,
                shared,
                volatile: !config.durable,
                ..LaunchExtras::default()
            },
            ..LaunchRecord::default()
        };
        Ok(Self { record, launch, spec })
    }

    /// Creates the init layer and fills the volumes, which other containers may use before this one
    /// runs.
    fn prepare_files(
        &self,
        inner: &Inner,
        image: &StoredImage,
        staging: &Path,
    ) -> Result<(), RuntimeError> {
        let init = staging.join(INIT_LAYER);
        let step = io_failed(STEP, staging);
        let lower = LowerLayers::create_init(&inner.images, &image.layers, &init).map_err(&step)?;
        let workdir = &self.spec.process.cwd;
        if lower.kind(workdir).map_err(&step)? == PathKind::Other {
            let problem = format!("Cannot mkdir: {} is not a directory", workdir.display());
            return Err(invalid("workdir", problem));
        }

        let dir = inner.container_dir(&self.record.id);
        inner.storage_mode.copy_layers(&self.launch, staging, &dir)?;

        let mut volumes = Vec::new();
        for volume in self.launch.more.volumes.iter().filter(|volume| volume.fill) {
            let name = inner.volumes.name_of(&volume.path);
            let is_local = !name.as_ref().is_some_and(|name| inner.volumes.is_from_plugin(name));
            if is_local && lower.kind(&volume.target).map_err(&step)? == PathKind::Directory {
                inner.volumes.mount_named(name.as_slice())?;
                volumes.push(volume.clone());
            }
        }
        if volumes.is_empty() {
            return Ok(());
        }
        let mut launch = LaunchRecord {
            more: LaunchExtras { volumes, ..LaunchExtras::default() },
            ..self.launch.clone()
        };
        launch.layers.pop();
        launch.layers.push(init.display().to_string());
        shim::view::fill_volumes(staging, &launch)
            .map_err(|error| failed("cannot populate a volume", &error))
    }

    fn write(&self, dir: &Path, settings: &[u8]) -> io::Result<()> {
        let documents = [
            (files::SPEC, serde_json::to_vec(&self.spec)?),
            (files::LAUNCH, serde_json::to_vec(&self.launch)?),
            (SETTINGS_FILE, settings.to_vec()),
            (RECORD_FILE, serde_json::to_vec(&self.record)?),
        ];
        documents.iter().try_for_each(|(name, bytes)| fs::write(dir.join(name), bytes))?;
        if self.record.is_durable() {
            crate::layer_copies::sync(dir)?;
            let mut names = documents.iter().map(|(name, _)| *name).chain(["."]);
            names.try_for_each(|name| File::open(dir.join(name))?.sync_all())?;
        }
        Ok(())
    }
}

fn standalone_record(
    inner: &Inner,
    config: &StandaloneConfig,
    image: &StoredImage,
) -> Result<StandaloneRecord, RuntimeError> {
    let spec = &config.container.spec;
    let mut images = BTreeMap::from([(image.id.clone(), image.layers.clone())]);
    let mut mounted_images = Vec::new();
    for mount in spec.mounts.iter().filter(|mount| mount.kind == MountKind::Image) {
        let mounted = inner.images.get(&mount.source)?;
        images.insert(mount.source.clone(), mounted.layers);
        mounted_images.push(mounted.id);
    }
    let defaults = ImageConfig::parse(image.config_json.as_bytes())?.config;
    Ok(StandaloneRecord {
        run: 0,
        durable: config.durable,
        stdin_once: config.stdin_once,
        shares_ipc: !matches!(spec.host.ipc_mode.as_str(), "" | "private" | "none"),
        shell: defaults.and_then(|defaults| defaults.shell).unwrap_or_default(),
        images,
        mounted_images,
        plugin_rootfs: config.plugin_rootfs.clone(),
    })
}

const STEP: &str = "cannot create the container";
