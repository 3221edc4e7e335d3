//! What a node tells of its containers and images to whoever asks it directly.
//!
//! Owns: the facts that stand in docker's lists, and small changes of images.
//! Does not know: docker's JSON. Invariant: nothing here is needed to run a container.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base::Timestamp;
use interfaces::runtime::{ContainerState, RegistryAuth, RuntimeError};
use interfaces::runtime_errors::{blocking, invalid, io_failed, refused};
use serde::{Deserialize, Serialize};
use shim::files;
use shim::oci::{Config, Mount};
use shim::proto::{HealthReport, Request};

use crate::cdi::Devices;
use crate::container::Container;
use crate::image::lookup;
use crate::image::reference::parse_name;
use crate::sweep::sweep_later;
use crate::{ContainerRuntime, Inner, operate};

/// Details of a container that only people need; absent in records of the first release.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct DisplayFacts {
    pub(crate) image: String,
    pub(crate) command: Vec<String>,
    pub(crate) labels: BTreeMap<String, String>,
}

impl DisplayFacts {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// One container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerFacts {
    pub id: String,
    pub name: String,
    /// As it was asked for; empty of one that an older release made.
    pub image: String,
    pub image_id: String,
    /// The whole command line.
    pub command: Vec<String>,
    pub labels: BTreeMap<String, String>,
    pub created: Timestamp,
    pub state: ContainerState,
    pub tty: bool,
    /// The last checks of its health, oldest first.
    pub checks: Vec<HealthReport>,
    /// No task made it.
    pub standalone: bool,
    /// The run of a standalone container that `state` is about; zero before the first is prepared.
    pub run: u64,
    /// Start of that run, also once it has ended.
    pub started_at: Option<Timestamp>,
    pub paused: bool,
    /// Programs that were asked for in it and have not ended.
    pub exec_ids: Vec<String>,
    /// Directory with its `hosts`, `hostname` and `resolv.conf`.
    pub dir: PathBuf,
    pub log_path: PathBuf,
}

/// Something that a container sees besides its image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountFacts {
    /// `bind`, `volume` or `tmpfs`.
    pub kind: &'static str,
    /// Of a volume.
    pub name: String,
    pub source: String,
    pub target: String,
    pub writable: bool,
    pub propagation: String,
}

/// Manifest descriptor that a registry has under an image's name, and the platforms of the image.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RemoteImage {
    pub media_type: String,
    pub digest: String,
    pub size: u64,
    /// Architecture and system of each variant.
    pub platforms: Vec<(String, String)>,
}

impl Inner {
    pub(crate) fn facts(&self, container: &Container) -> ContainerFacts {
        let record = &container.record;
        ContainerFacts {
            id: record.id.clone(),
            name: container.name(),
            image: record.shown.image.clone(),
            image_id: record.image_id.clone(),
            command: record.shown.command.clone(),
            labels: record.shown.labels.clone(),
            created: Timestamp(record.created_at_ms),
            state: container.state(),
            tty: record.tty,
            checks: container.checks(),
            standalone: record.standalone().is_some(),
            run: record.run(),
            started_at: container.started_at.get().copied(),
            paused: container.is_paused(),
            exec_ids: self.execs.ids(container),
            dir: container.dir.clone(),
            log_path: container.dir.join(files::LOG),
        }
    }
}

impl ContainerRuntime {
    /// Every container of this daemon instance.
    #[must_use]
    pub fn containers(&self) -> Vec<ContainerFacts> {
        self.inner.all_containers().iter().map(|container| self.inner.facts(container)).collect()
    }

    #[must_use]
    pub fn facts(&self, id: &str) -> Option<ContainerFacts> {
        self.inner.container(id).map(|container| self.inner.facts(&container))
    }

    /// The kernel's name for this boot of the machine.
    #[must_use]
    pub fn boot_id(&self) -> &str {
        &self.inner.boot_id
    }

    /// The OCI configuration that a container runs with, as JSON.
    pub async fn configuration(&self, id: &str) -> Result<serde_json::Value, RuntimeError> {
        let path = self.container(id)?.dir.join(files::SPEC);
        blocking("read the container's configuration", move || {
            let step = io_failed("read the container's configuration", &path);
            let bytes = std::fs::read(&path).map_err(&step)?;
            serde_json::from_slice(&bytes).map_err(|error| step(error.into()))
        })
        .await
    }

    /// Returns the mounts that the container sees besides its image and the files that every
    /// container has.
    pub async fn mounts(&self, id: &str) -> Result<Vec<MountFacts>, RuntimeError> {
        let dir = self.container(id)?.dir.clone();
        let spec = self.configuration(id).await?;
        let config: Config = serde_json::from_value(spec)
            .map_err(|error| refused("read the container's configuration", error.to_string()))?;
        let fact = |mount: &Mount| {
            let has = |word: &str| mount.options.iter().any(|option| option == word);
            let ours = Path::new(&mount.source).starts_with(&dir);
            let standard = ["/proc", "/dev", "/sys"];
            let target = &mount.destination;
            if ours || standard.iter().any(|path| target.starts_with(path)) {
                return None;
            }
            let name = self.inner.volumes.name_of(Path::new(&mount.source));
            let kind = match (&name, mount.kind.as_str()) {
                (Some(_), _) => "volume",
                (None, "tmpfs") => "tmpfs",
                (None, _) => "bind",
            };
            let propagation = ["rprivate", "private", "rshared", "shared", "rslave", "slave"];
            let propagation = propagation.into_iter().find(|word| has(word));
            Some(MountFacts {
                kind,
                name: name.unwrap_or_default(),
                source: mount.source.clone(),
                target: target.display().to_string(),
                writable: !has("ro") && !has("rro"),
                propagation: propagation.unwrap_or_default().to_owned(),
            })
        };
        Ok(config.mounts.iter().filter_map(fact).collect())
    }

    /// Names of devices that drivers describe on this node.
    pub async fn devices(&self) -> Vec<String> {
        let dirs = self.inner.options.cdi_dirs.clone();
        interfaces::run_blocking(move || Devices::read(&dirs).names()).await.unwrap_or_default()
    }

    /// Sends a signal to the container's program, which goes on if it was paused. One that does
    /// not run is left alone.
    pub async fn signal(&self, id: &str, signal: i32) -> Result<(), RuntimeError> {
        let container = self.container(id)?;
        container.request(Request::Signal(signal)).await;
        container.thaw()
    }

    /// Gives an image another name.
    pub async fn tag_image(&self, image: &str, name: &str) -> Result<(), RuntimeError> {
        let (image, name, store) =
            (image.to_owned(), name.to_owned(), Arc::clone(&self.inner.store));
        blocking("name the image", move || {
            let missing =
                || RuntimeError::ImageMissing { reference: image.clone(), detail: String::new() };
            let mut found = store.find(&image)?.ok_or_else(missing)?;
            let tagged = parse_name(&name)?.tagged();
            let tagged = tagged
                .ok_or_else(|| invalid("tag", format!("`{name}` has a digest: write a tag")))?;
            found.references.push(tagged);
            store.add_image(found).map(drop)
        })
        .await
    }

    /// Returns those of the IDs `among` whose image no container uses, and has no name unless `all`
    /// is set.
    #[must_use]
    pub fn unused_images(&self, among: &[String], all: bool) -> Vec<String> {
        let used: Vec<String> =
            self.inner.all_containers().iter().map(|c| c.record.image_id.clone()).collect();
        let unused = |image: &crate::image::StoredImage| {
            among.contains(&image.id)
                && !used.contains(&image.id)
                && (all || image.references.is_empty())
        };
        self.inner.store.list().into_iter().filter(unused).map(|image| image.id).collect()
    }

    /// Removes the images that [`Self::unused_images`] lists. Answers docker's lines and the bytes
    /// that are free now.
    pub async fn prune_images(
        &self,
        among: &[String],
        all: bool,
    ) -> Result<(Vec<String>, u64), RuntimeError> {
        let unused = self.unused_images(among, all);
        let (mut lines, mut bytes) = (Vec::new(), 0);
        for image in self.inner.store.list().into_iter().filter(|one| unused.contains(&one.id)) {
            // By its id, with all its names; one that came into use meanwhile stays.
            let references = image.references.clone();
            let mut removed = Ok(Vec::new());
            for reference in &references {
                removed = operate::remove_image(&self.inner, reference.clone(), false).await;
            }
            if references.is_empty() {
                removed = operate::remove_image(&self.inner, image.id.clone(), false).await;
            }
            if let Ok(removed) = removed {
                lines.extend(removed);
                bytes += image.size_bytes;
            }
        }
        sweep_later(&self.inner);
        Ok((lines, bytes))
    }

    /// Bytes of an image's layers, lowest first; nothing for an image that is not there.
    pub async fn layer_sizes(&self, image_id: &str) -> Vec<u64> {
        let image = self.inner.store.list().into_iter().find(|image| image.id == image_id);
        let layers = image.map(|image| image.layers).unwrap_or_default();
        let store = &self.inner.store;
        let folders: Vec<_> = layers.iter().map(|layer| store.layer_dir(layer)).collect();
        let measured = tokio::task::spawn_blocking(move || {
            folders.iter().map(|folder| safefs::size(folder)).collect()
        });
        measured.await.unwrap_or_default()
    }

    /// Bytes of all images together: layers that several have count once.
    #[must_use]
    pub fn images_size(&self) -> u64 {
        self.inner.store.layers_size()
    }

    /// Asks a registry what it has under a name.
    pub async fn look_up(
        &self,
        reference: &str,
        auth: Option<RegistryAuth>,
    ) -> Result<RemoteImage, RuntimeError> {
        lookup::look_up(reference, auth, &self.inner.ways()).await
    }

    /// Asks a registry whether it takes these credentials.
    pub async fn check_login(
        &self,
        registry: &str,
        auth: &RegistryAuth,
    ) -> Result<(), RuntimeError> {
        lookup::check_login(registry, auth, &self.inner.options.insecure_registries).await
    }
}
