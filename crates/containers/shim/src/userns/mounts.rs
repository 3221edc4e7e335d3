//! Replaces a container's layers, volumes and bind mounts with idmapped mounts of them.
//!
//! The mounts are collected in a memory file system in the shim's mount namespace. Overlayfs can't
//! be idmapped itself, so its layers are, including the writable one.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use nix::mount::{MsFlags, mount};
use safefs::mount::MountOptions;

use super::UserNamespace;
use crate::executor::os_text;
use crate::launch::{ImageMount, LaunchRecord};
use crate::oci::{Mount, OciConfig};
use crate::sys::{self, Submounts};
use crate::{files, rootfs, secrets, volumes};

/// The idmapped mounts of one container. Use it as the container's [`super::MappedRoot`].
pub(crate) struct MappedMounts<'a> {
    namespace: &'a UserNamespace,
    /// The container's directory.
    dir: &'a Path,
    count: usize,
}

impl<'a> MappedMounts<'a> {
    pub(crate) fn prepare(namespace: &'a UserNamespace, dir: &'a Path) -> io::Result<Self> {
        let at = dir.join(files::MAPPED);
        fs::create_dir_all(&at)?;
        mount(Some("tmpfs"), &at, Some("tmpfs"), MsFlags::empty(), Some("mode=700"))?;
        Ok(Self { namespace, dir, count: 0 })
    }

    /// Does the same as [`rootfs::mount_root`].
    pub(crate) fn mount_root(&mut self, launch: &LaunchRecord, own: &Path) -> io::Result<PathBuf> {
        let copy = self.dir.join(files::COPY);
        if copy.try_exists()? {
            return rootfs::bind_copy(&self.add(&copy, Submounts::Exclude)?, self.dir);
        }

        let layers = self.add_layers(&launch.layers_dir, &launch.layers)?;
        let mapped = LaunchRecord { layers_dir: self.base(), layers, ..launch.clone() };
        rootfs::mount_overlay(&mapped, &self.add(own, Submounts::Exclude)?, self.dir)
    }

    /// Does the same as [`volumes::mount_images`].
    pub(crate) fn mount_images(&mut self, launch: &LaunchRecord) -> io::Result<()> {
        if launch.more.images.is_empty() {
            return Ok(());
        }

        let mut images = Vec::new();
        for image in &launch.more.images {
            let layers = self.add_layers(&launch.layers_dir, &image.layers)?;
            images.push(ImageMount { layers, ..image.clone() });
        }
        volumes::mount_images(&self.add(self.dir, Submounts::Exclude)?, &self.base(), &images)
    }

    /// Returns an idmapped mount that isn't attached anywhere.
    fn detached(&self, source: &Path, submounts: Submounts) -> io::Result<OwnedFd> {
        let named = |error: io::Error| {
            let problem = match error.raw_os_error() {
                Some(libc::EINVAL | libc::EPERM | libc::ENOSYS) => format!(
                    "its file system, or one mounted below it, doesn't support idmapped mounts \
                     ({}): move the files, or run the container without a user namespace",
                    os_text(&error)
                ),
                _ => os_text(&error),
            };
            io::Error::new(error.kind(), format!("{}: {problem}", source.display()))
        };

        let copy = sys::clone_mounts(source, submounts).map_err(named)?;
        sys::map_ids(&copy, self.namespace.raw_fd()).map_err(named)?;
        Ok(copy)
    }

    /// Points the bind mounts at idmapped sources, and gives new file systems host IDs.
    pub(crate) fn rewrite(
        &mut self,
        launch: &LaunchRecord,
        config: &mut OciConfig,
    ) -> io::Result<()> {
        for item in &mut config.mounts {
            let options = MountOptions::parse(&item.options);
            if !options.is_bind() {
                shift_owner_options(item, &config.linux)?;
                continue;
            }

            // Secrets are written with host IDs, because ramfs can't be idmapped.
            let source = Path::new(&item.source);
            let is_image = launch.more.images.iter().any(|image| image.at == source);
            if is_image || source.starts_with(self.dir.join(secrets::DIR)) {
                continue;
            }
            let submounts = match options.flags.contains(MsFlags::MS_REC) {
                true => Submounts::Include,
                false => Submounts::Exclude,
            };
            item.source = self.add(source, submounts)?.display().to_string();
        }
        Ok(())
    }

    fn base(&self) -> PathBuf {
        self.dir.join(files::MAPPED)
    }

    /// Returns the names of the mapped layers, which are short to fit into the mount's options.
    fn add_layers(&mut self, layers_dir: &Path, layers: &[String]) -> io::Result<Vec<String>> {
        let add = |layer: &String| {
            let name = self.count.to_string();
            self.add(&layers_dir.join(layer), Submounts::Exclude).map(|_| name)
        };
        layers.iter().map(add).collect()
    }

    /// Returns the path at which `source` now has the container's IDs.
    fn add(&mut self, source: &Path, submounts: Submounts) -> io::Result<PathBuf> {
        let copy = self.detached(source, submounts)?;
        let at = self.base().join(self.count.to_string());
        self.count += 1;

        match safefs::is_dir(&nix::sys::stat::fstat(&copy)?) {
            true => fs::create_dir(&at)?,
            false => drop(File::create(&at)?),
        }
        sys::attach_mounts(&copy, &File::open(&at)?.into())?;
        Ok(at)
    }
}

/// Translates the options `uid=` and `gid=` of tmpfs and devpts.
fn shift_owner_options(item: &mut Mount, linux: &crate::oci::Linux) -> io::Result<()> {
    for option in &mut item.options {
        if let Some((name @ ("uid" | "gid"), id)) = option.split_once('=') {
            let not_a_number =
                |_| io::Error::other(format!("the mount option {option} is invalid"));
            *option = format!("{name}={}", linux.host_id(id.parse().map_err(not_a_number)?)?);
        }
    }
    Ok(())
}
