//! Tells the agent which host directories are a task's data.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base::Timestamp;
use interfaces::runtime::{DirectoryUse, RuntimeError};
use interfaces::runtime_errors::{blocking, io_failed};
use local_volumes::host_directory;
use types::slot_data::{DirectoryId, FoundDirectory, volume_in};
use types::writable_data::DataName;

use crate::{ContainerRuntime, Inner};

const STEP: &str = "cannot examine a host directory";
/// A lookup can hang on a network share.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Tools that mount these are about the node that they run on, and have no data there.
const DOCKER_DIRECTORIES: [&str; 3] = ["/var/lib/docker", "/var/lib/containerd", "/etc/docker"];
/// A device is only mounted while a task runs, and the task doesn't start if it is missing.
const DEVICE: DirectoryId =
    DirectoryId { file_system_type: 0, file_system_id: 0, inode: 0, born_ns: 0 };

pub(crate) async fn identify(
    inner: &Arc<Inner>,
    path: &str,
) -> Result<Option<DirectoryId>, RuntimeError> {
    let of_device = is_device(inner, path).await?.then_some(DEVICE);
    with_timeout(inner, path, of_device, identify_now).await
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
    if is_device(inner, path).await? {
        return Ok(DirectoryUse::Written(DEVICE));
    }

    // The start is recorded after the exec, by when the process may have written already.
    let since = Timestamp(container.record.created_at_ms);
    let examine = move |inner: &Inner, path: &Path| {
        Ok(match identify_now(inner, path)? {
            None => DirectoryUse::NoData,
            Some(id) if host_directory::has_changed(path, since, &mount_points)? => {
                DirectoryUse::Written(id)
            }
            Some(_) => DirectoryUse::Unchanged,
        })
    };
    with_timeout(inner, path, DirectoryUse::NoData, examine).await
}

impl ContainerRuntime {
    /// Returns `None` unless the path has files that could become a slot's data, or is a share.
    pub async fn find_files(&self, path: &str) -> Result<Option<FoundDirectory>, RuntimeError> {
        let look = |inner: &Inner, path: &Path| {
            if !host_directory::has_files(path)? && !inner.has_container_data_for(path) {
                return Ok(None);
            }
            if host_directory::identify(path)?.is_none() {
                return Ok(Some(FoundDirectory::Share));
            }
            let changed = path.metadata()?.mtime();
            let names = host_directory::checksum_of_names(path)?;
            Ok(identify_now(inner, path)?.map(|_| FoundDirectory::Local { changed, names }))
        };
        with_timeout(&self.inner, path, None, look).await
    }
}

fn identify_now(inner: &Inner, path: &Path) -> io::Result<Option<DirectoryId>> {
    let Some(id) = host_directory::identify(path)? else { return Ok(None) };
    let resolved = path.canonicalize()?;
    let own = [&inner.options.data_dir, &inner.options.run_dir].map(PathBuf::as_path);
    let mut reserved = own.into_iter().chain(DOCKER_DIRECTORIES.map(Path::new));
    let is_reserved = resolved == Path::new("/")
        || reserved.any(|dir| path.starts_with(dir) || resolved.starts_with(dir));
    Ok((!is_reserved).then_some(id))
}

/// `true` if the path starts with a volume that was created for one of this node's block devices.
async fn is_device(inner: &Arc<Inner>, path: &str) -> Result<bool, RuntimeError> {
    let Some(name) = volume_in(path).map(|(name, _)| name.to_owned()) else { return Ok(false) };
    let inner = Arc::clone(inner);
    let volume = blocking(STEP, move || Ok(inner.volumes.find(&name)?)).await?;
    Ok(volume.filter(|it| !it.is_from_plugin()).is_some_and(|it| {
        it.options.get("device").is_some_and(|device| device.starts_with("/dev/"))
            && DataName::behind_volume(&it.options, "").is_none()
    }))
}

/// Returns the directory at the path of a binding, or `None` for a volume that binds none.
fn resolve(inner: &Inner, path: &str) -> Result<Option<PathBuf>, RuntimeError> {
    let Some((name, subpath)) = volume_in(path) else { return Ok(Some(path.into())) };
    let volume = inner.volumes.find(name)?.filter(|it| !it.is_from_plugin());
    Ok(match volume.and_then(|it| DataName::behind_volume(&it.options, subpath)) {
        Some(DataName::Directory(directory)) => Some(directory.into()),
        _ => None,
    })
}

async fn with_timeout<T: Send + 'static>(
    inner: &Arc<Inner>,
    path: &str,
    without_directory: T,
    look: impl FnOnce(&Inner, &Path) -> io::Result<T> + Send + 'static,
) -> Result<T, RuntimeError> {
    let inner = Arc::clone(inner);
    let owned = path.to_owned();
    let lookup = blocking(STEP, move || match resolve(&inner, &owned)? {
        Some(directory) => look(&inner, &directory).map_err(io_failed(STEP, &directory)),
        None => Ok(without_directory),
    });
    let timed_out = |_| io_failed(STEP, Path::new(path))(io::ErrorKind::TimedOut.into());
    tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await.map_err(timed_out)?
}
