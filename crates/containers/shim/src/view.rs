//! Gives the daemon access to a container's files, even if it is not running.
//!
//! For a stopped container, the layers, volumes and bind mounts are mounted in a private namespace
//! that disappears with the [`FilesystemView`]. Only a writable view changes the container's layer,
//! and the caller must keep the container from starting meanwhile. In a plain copy of the layers,
//! any view may create the mount points that a start would create.

use std::fmt::Debug;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use safefs::Root;

use crate::launch::{LaunchRecord, VolumeSetup};
use crate::oci::OciConfig;
pub use crate::quota::Access;
use crate::rootfs::{leave_mount_namespace, mount_root};
use crate::{executor, files, quota, volumes};

/// Which of a container's files a view shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ViewScope {
    /// Its writable layer, with overlayfs whiteouts.
    Layer,
    /// All layers, merged.
    Rootfs,
    /// All layers, with volumes and bind mounts on top.
    Mounts(Access),
}

#[derive(Debug)]
pub struct FilesystemView {
    pub root: Root,
    /// If the view is idmapped, the host ID of the container's root. Otherwise zero.
    pub first_id: u32,
    /// Keeps the mounts below the root alive.
    _namespace: Option<File>,
    /// Dropped after the mounts.
    _held: Option<Box<dyn Debug + Send + Sync>>,
}

impl FilesystemView {
    /// Mounts the files of the container in `dir`. Blocks.
    pub fn of_stopped(dir: &Path, scope: ViewScope) -> io::Result<Self> {
        if scope == ViewScope::Layer && !dir.join(files::QUOTA_IMAGE).exists() {
            return Self::of_directory(&dir.join("upper"));
        }
        Self::mounted(|| mount_scope(dir, scope))
    }

    /// Shows a directory that needs no mounts.
    pub fn of_directory(dir: &Path) -> io::Result<Self> {
        Ok(Self { root: Root::open(dir)?, first_id: 0, _namespace: None, _held: None })
    }

    /// Keeps `value` alive for as long as the view's mounts exist.
    #[must_use]
    pub fn holding(self, value: Box<dyn Debug + Send + Sync>) -> Self {
        Self { _held: Some(value), ..self }
    }

    /// Mounts the layers of `launch`, with the upper directory in `dir` as the writable layer.
    /// Blocks.
    pub fn of_layers(dir: &Path, launch: &LaunchRecord) -> io::Result<Self> {
        // Only the root keeps this mount alive. Holding the namespace would pin all host mounts
        // too.
        Self::mounted(|| mount_root(launch, dir, dir)).map(|view| Self { _namespace: None, ..view })
    }

    fn mounted(mount: impl FnOnce() -> io::Result<PathBuf> + Send) -> io::Result<Self> {
        in_private_mount_namespace(|| {
            let root = Root::open(&mount()?)?;
            Ok(Self {
                root,
                first_id: 0,
                _namespace: Some(File::open("/proc/thread-self/ns/mnt")?),
                _held: None,
            })
        })
    }

    /// Opens the same view through the container's init process and its shim. The caller must check
    /// afterwards that `pid` is still that process.
    pub fn of_running(dir: &Path, scope: ViewScope, pid: u32) -> io::Result<Self> {
        let below = match scope {
            ViewScope::Mounts(_) => None,
            ViewScope::Rootfs => Some(dir.join(files::ROOTFS)),
            ViewScope::Layer if dir.join(files::QUOTA_IMAGE).exists() => {
                Some(dir.join(files::QUOTA_MOUNT).join("upper"))
            }
            ViewScope::Layer => return Self::of_stopped(dir, scope),
        };
        let first_id = match scope {
            ViewScope::Layer => 0,
            _ => first_id_of(dir)?,
        };
        let Some(below) = below else {
            let root = Root::open(Path::new(&format!("/proc/{pid}/root")))?;
            return Ok(Self {
                root,
                first_id,
                _namespace: Some(File::open(format!("/proc/{pid}/ns/mnt"))?),
                _held: None,
            });
        };
        let shim = crate::process::parent_of(pid)?;
        let root = Root::open(Path::new(&format!("/proc/{shim}/root")))?.subdir(&below)?;
        Ok(Self { root, first_id, _namespace: None, _held: None })
    }
}

/// Returns the host ID of a running container's root.
fn first_id_of(dir: &Path) -> io::Result<u32> {
    // The shims of older releases have no such directory, and may have written other fields.
    if !dir.join(files::MAPPED).try_exists()? {
        return Ok(0);
    }
    let config: OciConfig =
        safefs::read_record(&dir.join(files::CONFIG))?.ok_or(io::ErrorKind::NotFound)?;
    Ok(config.linux.first_id().unwrap_or(0))
}

/// Fills the empty volumes of `launch` with the files that its layers have at their targets.
pub fn fill_volumes(dir: &Path, launch: &LaunchRecord) -> io::Result<()> {
    in_private_mount_namespace(|| {
        let root = Root::open(&mount_root(launch, &scratch(dir)?, dir)?)?;
        // A subpath is mounted only for a run.
        let unmounted = |volume: &VolumeSetup| VolumeSetup { at: PathBuf::new(), ..volume.clone() };
        volumes::prepare(&root, &launch.more.volumes.iter().map(unmounted).collect::<Vec<_>>())?;
        crate::inner_directories::create_missing(&root, &launch.more.inner_directories);
        Ok(())
    })
}

/// Runs `work` on a thread whose mounts nobody else sees. Blocks.
pub fn in_private_mount_namespace<T: Send>(
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    let alone = || {
        // Give this thread its own mounts and working directory.
        unshare(CloneFlags::CLONE_FS)?;
        leave_mount_namespace()?;
        work()
    };
    let done = std::thread::scope(|scope| scope.spawn(alone).join());
    done.unwrap_or_else(|_| Err(io::Error::other("the mount thread stopped unexpectedly")))
}

/// Returns the path of the mounted root.
fn mount_scope(dir: &Path, scope: ViewScope) -> io::Result<PathBuf> {
    let mut launch: LaunchRecord =
        safefs::read_record(&dir.join(files::LAUNCH))?.ok_or(io::ErrorKind::NotFound)?;
    let access = if let ViewScope::Mounts(access) = scope { access } else { Access::Read };
    let mut own = quota::open(dir, access)?;
    if access == Access::Read {
        // A size-limited layer has no upper directory until its first use.
        let upper = Some(own.join("upper")).filter(|upper| upper.exists());
        let upper = upper.unwrap_or_else(|| dir.join("upper"));
        if scope == ViewScope::Layer {
            return Ok(upper);
        }
        launch.layers.push(upper.display().to_string());
        own = scratch(dir)?;
        safefs::set_mode(safefs::open(&own.join("upper"))?, fs::metadata(upper)?.mode())?;
    }
    let rootfs = mount_root(&launch, &own, dir)?;
    if scope != ViewScope::Rootfs {
        mount_binds(dir, &launch, &rootfs)?;
    }
    Ok(rootfs)
}

/// Creates an upper directory in memory, for the mount points that a read-only view needs.
fn scratch(dir: &Path) -> io::Result<PathBuf> {
    let at = dir.join("work");
    mount(Some("tmpfs"), &at, Some("tmpfs"), MsFlags::empty(), None::<&str>)?;
    ["upper", "work"].iter().try_for_each(|name| fs::create_dir(at.join(name)))?;
    Ok(at)
}

fn mount_binds(dir: &Path, launch: &LaunchRecord, rootfs: &Path) -> io::Result<()> {
    let config: OciConfig =
        safefs::read_record(&dir.join(files::SPEC))?.ok_or(io::ErrorKind::NotFound)?;
    let root = Root::open(rootfs)?;
    volumes::mount_images(dir, &launch.layers_dir, &launch.more.images)?;
    let unfilled = |volume: &VolumeSetup| VolumeSetup { fill: false, ..volume.clone() };
    volumes::prepare(&root, &launch.more.volumes.iter().map(unfilled).collect::<Vec<_>>())?;
    // Files can be copied there before the first start, which reports any problem with it.
    let _ = crate::start::prepare_workdir(&root, launch, &config);
    for mut bind in config.mounts.iter().filter(|mount| mount.kind == "bind").cloned() {
        let shared = launch.more.shared.iter().find(|item| item.at == Path::new(&bind.source));
        if let Some(shared) = shared {
            bind.source = shared.source.display().to_string();
        }
        // Secrets disappear with the run, and so does the tmpfs that held these mount points.
        let is_kernels =
            ["/dev", "/proc", "/sys"].iter().any(|at| bind.destination.starts_with(at));
        if !is_kernels && Path::new(&bind.source).exists() {
            executor::make_mount(&root, &bind, &config)?;
        }
    }
    if config.root.readonly {
        safefs::mount::remount(&root, MsFlags::MS_RDONLY, MsFlags::empty())?;
    }
    Ok(())
}
