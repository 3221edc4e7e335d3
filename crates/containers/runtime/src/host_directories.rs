//! Tells the agent which host directories are a task's data.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base::Timestamp;
use interfaces::runtime::{DirectoryUse, RuntimeError};
use interfaces::runtime_errors::{blocking, io_failed};
use local_volumes::device_view::DeviceView;
use local_volumes::host_directory;
use types::slot_data::{DirectoryId, FoundDirectory, volume_in};
use types::writable_data::DataName;

use crate::{ContainerRuntime, Inner};

const STEP: &str = "cannot examine a host directory";
/// A lookup can hang on a network share.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Tools that mount these are about the node that they run on, and have no data there.
const DOCKER_DIRECTORIES: [&str; 3] = ["/var/lib/docker", "/var/lib/containerd", "/etc/docker"];

/// A directory of the host, or one on a volume's block device.
struct Place {
    path: PathBuf,
    device: Option<DeviceView>,
}

pub(crate) async fn identify(
    inner: &Arc<Inner>,
    path: &str,
) -> Result<Option<DirectoryId>, RuntimeError> {
    with_timeout(inner, path, None, identify_now).await
}

pub(crate) async fn examine(
    inner: &Arc<Inner>,
    id: &str,
    path: &str,
    mount_points: Vec<PathBuf>,
) -> Result<DirectoryUse, RuntimeError> {
    let Some(container) = inner.container(id).filter(|it| it.started_at.get().is_some()) else {
        return Ok(DirectoryUse::Unchanged);
    };
    // The start is recorded after the exec, by when the process may have written already.
    let since = Timestamp(container.record.created_at_ms);
    let examine = move |inner: &Inner, place: &Place| {
        Ok(match identify_now(inner, place)? {
            None => DirectoryUse::NoData,
            Some(id) if host_directory::has_changed(&place.path, since, &mount_points)? => {
                DirectoryUse::Written(id)
            }
            Some(_) => DirectoryUse::Unchanged,
        })
    };
    with_timeout(inner, path, DirectoryUse::NoData, examine).await
}

impl ContainerRuntime {
    /// Returns `None` for a missing or empty directory that could become a slot's data.
    pub async fn find_files(&self, path: &str) -> Result<Option<FoundDirectory>, RuntimeError> {
        let look = |inner: &Inner, place: &Place| {
            let path = place.path.as_path();
            if !path.try_exists()? {
                return Ok(None);
            }
            let metadata = path.metadata()?;
            if !metadata.is_dir() {
                return Ok(Some(FoundDirectory::NoData));
            }
            let has_files = host_directory::has_files(path)? || inner.has_container_data_for(path);
            if has_files && host_directory::identify(path)?.is_none() {
                return Ok(Some(FoundDirectory::Share));
            }
            if identify_now(inner, place)?.is_none() {
                return Ok(Some(FoundDirectory::NoData));
            }

            let names = host_directory::checksum_of_names(path)?;
            Ok(has_files.then_some(FoundDirectory::Local { changed: metadata.mtime(), names }))
        };
        with_timeout(&self.inner, path, None, look).await
    }
}

fn identify_now(inner: &Inner, place: &Place) -> io::Result<Option<DirectoryId>> {
    let path = place.path.as_path();
    let id = host_directory::identify(path)?;
    let Some(id) = id.filter(|_| place.device.is_none()) else { return Ok(id) };
    let resolved = path.canonicalize()?;
    let own = [&inner.options.data_dir, &inner.options.run_dir].map(PathBuf::as_path);
    let mut reserved = own.into_iter().chain(DOCKER_DIRECTORIES.map(Path::new));
    let is_reserved = resolved == Path::new("/")
        || reserved.any(|dir| path.starts_with(dir) || resolved.starts_with(dir));
    Ok((!is_reserved).then_some(id))
}

/// Returns the directory at the path of a binding, or `None` for a volume that leads to none.
fn resolve(inner: &Inner, path: &str) -> Result<Option<Place>, RuntimeError> {
    let on_host = |path: &str| Some(Place { path: path.into(), device: None });
    let Some((name, subpath)) = volume_in(path) else { return Ok(on_host(path)) };
    let volume = inner.volumes.find(name)?.filter(|it| !it.is_from_plugin());
    let options = volume.map(|volume| volume.options).unwrap_or_default();
    if let Some(DataName::Directory(directory)) = DataName::behind_volume(&options, subpath) {
        return Ok(on_host(&directory));
    }

    let device = DeviceView::open(&options).map_err(io_failed(STEP, Path::new(path)))?;
    Ok(device.map(|view| Place { path: view.path().join(subpath), device: Some(view) }))
}

async fn with_timeout<T: Send + 'static>(
    inner: &Arc<Inner>,
    path: &str,
    without_directory: T,
    look: impl FnOnce(&Inner, &Place) -> io::Result<T> + Send + 'static,
) -> Result<T, RuntimeError> {
    let inner = Arc::clone(inner);
    let owned = path.to_owned();
    let lookup = blocking(STEP, move || match resolve(&inner, &owned)? {
        Some(place) => look(&inner, &place).map_err(io_failed(STEP, &place.path)),
        None => Ok(without_directory),
    });
    let timed_out = |_| io_failed(STEP, Path::new(path))(io::ErrorKind::TimedOut.into());
    tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await.map_err(timed_out)?
}
