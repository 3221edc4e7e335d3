//! Volumes and images on their way into a container.
//!
//! Owns: filling an empty volume with what the image has at its place, folders of volumes, and
//! mounts of other images.
//! Does not know: which volumes there are.
//! Invariant: every path is opened below its root by descriptor. Nothing that a container may have
//! written is ever deleted or replaced: what an image has is copied to a folder of our own inside
//! the volume first, and moved from there to where nothing is.

use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use nix::fcntl::{AtFlags, OFlag, RenameFlags, openat, readlinkat, renameat, renameat2};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns};
use nix::sys::stat::{FileStat, Mode, SFlag, UtimensatFlags, fstatat, mkdirat, mknodat, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::{Gid, Uid, fchownat, symlinkat};

use crate::executor::os_text;
use crate::launch::{ImageUse, SharedSource, VolumeUse};
use crate::process::ProcessIdentity;
use crate::rootfs::Root;
use crate::sys;

const NONE: Option<&str> = None;

/// In a volume while an image's content is on its way there: as long as it is being copied, and
/// when all of it is there. Inside, as only there it is the same file system for sure.
const COPYING: &str = ".shoal-copying";
const COPIED: &str = ".shoal-copied";

/// Beside a volume's content: shims of earlier releases emptied volumes that had this mark, whoever
/// had written to them since.
const OLD_MARK: &str = "filling";

/// Does what is to be done before the mounts of the configuration.
pub(crate) fn prepare(root: &Root, volumes: &[VolumeUse]) -> io::Result<()> {
    volumes.iter().try_for_each(|volume| {
        let done = || {
            if volume.fill {
                fill(root, volume)?;
            }
            if !volume.at.as_os_str().is_empty() {
                let inside = Root::open(&volume.path)?;
                bind_below(&inside, &volume.subpath, &volume.at)?;
            }
            Ok(())
        };
        let named = |error: io::Error| {
            io::Error::new(error.kind(), format!("volume for {}: {error}", volume.target.display()))
        };
        done().map_err(named)
    })
}

/// Mounts an image's layers, read-only, in the shim's own mounts.
pub(crate) fn mount_images(layers_dir: &Path, images: &[ImageUse]) -> io::Result<()> {
    for image in images {
        let whole = image.at.with_extension("image");
        fs::create_dir_all(&whole)?;
        let lower: Vec<&str> = image.layers.iter().rev().map(String::as_str).collect();
        std::env::set_current_dir(layers_dir)?;
        let mounted = match lower.as_slice() {
            [one] => mount(Some(*one), &whole, NONE, MsFlags::MS_BIND, NONE),
            _ => {
                let data = format!("lowerdir={}", lower.join(":"));
                let flags = MsFlags::MS_RDONLY;
                mount(Some("overlay"), &whole, Some("overlay"), flags, Some(data.as_str()))
            }
        };
        std::env::set_current_dir("/")?;
        mounted?;
        bind_below(&Root::open(&whole)?, &image.subpath, &image.at)?;
    }
    Ok(())
}

/// To be called among the host's mounts, for only there these are in touch with it.
pub(crate) fn take_shared(sources: &[SharedSource]) -> io::Result<Vec<(OwnedFd, &Path)>> {
    sources.iter().map(|one| Ok((sys::copy_mounts(&one.source)?, one.at.as_path()))).collect()
}

/// Copies the mount of another container's `/dev/shm`, which only works from among its mounts.
pub(crate) fn take_shm(donor: &ProcessIdentity) -> io::Result<OwnedFd> {
    let own = File::open("/proc/self/ns/mnt")?;
    let theirs =
        File::open(format!("/proc/{}/ns/mnt", donor.pid)).ok().filter(|_| donor.is_alive());
    let gone = || io::Error::other("the container whose memory it shares does not run any more");
    setns(theirs.ok_or_else(gone)?, CloneFlags::CLONE_NEWNS)?;
    let copy = sys::copy_mounts(Path::new("/dev/shm"));
    setns(own, CloneFlags::CLONE_NEWNS)?;
    copy
}

/// To be called among our own mounts.
pub(crate) fn place_shared(taken: Vec<(OwnedFd, &Path)>) -> io::Result<()> {
    taken.into_iter().try_for_each(|(copy, at)| {
        fs::create_dir_all(at)?;
        sys::place_mounts(&copy, at)
    })
}

/// Mounts a folder or file below a root at a path of ours, whatever links lie on the way.
fn bind_below(root: &Root, subpath: &Path, at: &Path) -> io::Result<()> {
    let source = root.open_at(subpath, OFlag::O_PATH).map_err(|error| {
        io::Error::new(error.kind(), format!("subpath {}: {}", subpath.display(), os_text(&error)))
    })?;
    let path = crate::executor::path_of(&source);
    if fs::metadata(&path)?.is_dir() {
        fs::create_dir_all(at)?;
    } else {
        fs::create_dir_all(at.parent().unwrap_or(at))?;
        File::create(at)?;
    }
    mount(Some(path.as_str()), at, NONE, MsFlags::MS_BIND, NONE)?;
    Ok(())
}

/// One shim at a time: several containers may begin with the same empty volume. What a killed one
/// has left is copied anew, or moved on when it was whole.
fn fill(root: &Root, volume: &VolumeUse) -> io::Result<()> {
    let holder =
        volume.path.parent().ok_or_else(|| io::Error::other("a volume without a place"))?;
    let lock = File::open(holder)?;
    lock.lock()?;
    unless_missing(fs::remove_file(holder.join(OLD_MARK)))?;
    unless_missing(fs::remove_dir_all(volume.path.join(COPYING)))?;
    let into: OwnedFd = File::open(&volume.path)?.into();
    match open_folder(&into, COPIED) {
        Ok(copied) => return place(&copied, &into, &volume.path),
        // None, or something that a container has given this name.
        Err(nix::Error::ENOENT | nix::Error::ENOTDIR | nix::Error::ELOOP) => {}
        Err(error) => return Err(error.into()),
    }
    if !names(&into)?.is_empty() {
        return Ok(());
    }
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY;
    let from = match root.open_at(&volume.target, flags) {
        Ok(from) => from,
        // The image has nothing there, or a file.
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR)) => {
            return Ok(());
        }
        Err(error) => return Err(error),
    };
    let copied = copy(&from, &into).inspect_err(|_| {
        // Its room may be what is missing.
        let _ = fs::remove_dir_all(volume.path.join(COPYING));
    })?;
    place(&copied, &into, &volume.path)
}

fn unless_missing(done: io::Result<()>) -> io::Result<()> {
    match done {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// A container that has the volume may put a link there, which would lead to the host's files.
fn open_folder(dir: &OwnedFd, name: &str) -> nix::Result<OwnedFd> {
    let flags = OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC | OFlag::O_DIRECTORY;
    openat(dir, name, flags, Mode::empty())
}

/// Copies a folder into the volume, under a name that says that all of it is there.
fn copy(from: &OwnedFd, into: &OwnedFd) -> io::Result<OwnedFd> {
    mkdirat(into, COPYING, Mode::from_bits_truncate(0o700))?;
    let folder = open_folder(into, COPYING)?;
    copy_below(from, &folder, 0)?;
    take_over(into, COPYING, &fstatat(from, "", AtFlags::AT_EMPTY_PATH)?)?;
    if !names(&folder)?.is_empty() {
        // Else a crash of the host could leave the names with empty files.
        nix::unistd::syncfs(into)?;
    }
    renameat(into, COPYING, into, COPIED)?;
    Ok(folder)
}

/// Moves what was copied to its place, but for what has come there meanwhile, and gives the volume
/// the owner and the mode of the image's folder.
fn place(copied: &OwnedFd, into: &OwnedFd, volume: &Path) -> io::Result<()> {
    let like = fstatat(copied, "", AtFlags::AT_EMPTY_PATH)?;
    for name in names(copied)? {
        let name = name.as_c_str();
        let moved = match renameat2(copied, name, into, name, RenameFlags::RENAME_NOREPLACE) {
            // NFS has no such flag.
            Err(nix::Error::EINVAL) => match fstatat(into, name, AtFlags::AT_SYMLINK_NOFOLLOW) {
                Ok(_) => Ok(()),
                Err(_) => renameat(copied, name, into, name),
            },
            other => other,
        };
        match moved {
            Ok(()) | Err(nix::Error::EEXIST) => {}
            Err(error) => return Err(error.into()),
        }
    }
    take_over(into, ".", &like)?;
    fs::remove_dir_all(volume.join(COPIED))?;
    // Again for its time, which the removal has changed.
    take_over(into, ".", &like)
}

/// Returns the names of the entries in a directory.
fn names(dir: &OwnedFd) -> io::Result<Vec<CString>> {
    // Of its own, as reading moves a descriptor's place.
    let own = openat(dir, ".", OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())?;
    let entries: Vec<_> = nix::dir::Dir::from_fd(own)?.into_iter().collect::<Result<_, _>>()?;
    let names = entries.iter().map(|entry| entry.file_name().to_owned());
    Ok(names.filter(|name| !matches!(name.to_bytes(), b"." | b"..")).collect())
}

/// Copies everything inside `from`, with owners, modes, times and attributes.
fn copy_below(from: &OwnedFd, into: &OwnedFd, depth: u32) -> io::Result<()> {
    if depth > DEPTH_MAX {
        return Err(io::Error::other("folders of the image are nested too deeply"));
    }
    for name in names(from)? {
        let name = name.as_c_str();
        let like = fstatat(from, name, AtFlags::AT_SYMLINK_NOFOLLOW)?;
        let kind = SFlag::from_bits_truncate(like.st_mode & SFlag::S_IFMT.bits());
        let mut attributes = None;
        let private = Mode::from_bits_truncate(0o600);
        let plain = OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        match kind {
            SFlag::S_IFDIR => {
                mkdirat(into, name, Mode::from_bits_truncate(0o700))?;
                let flags = plain | OFlag::O_DIRECTORY;
                let inner = openat(from, name, flags, Mode::empty())?;
                let made = openat(into, name, flags, Mode::empty())?;
                copy_below(&inner, &made, depth + 1)?;
                attributes = Some((inner, made));
            }
            SFlag::S_IFREG => {
                let source = openat(from, name, plain, Mode::empty())?;
                let flags = plain | OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL;
                let copy = openat(into, name, flags, private)?;
                io::copy(&mut File::from(source.try_clone()?), &mut File::from(copy.try_clone()?))?;
                attributes = Some((source, copy));
            }
            SFlag::S_IFLNK => symlinkat(readlinkat(from, name)?.as_os_str(), into, name)?,
            _ => mknodat(into, name, kind, private, like.st_rdev)?,
        }
        take_over(into, name, &like)?;
        // A change of the owner takes a program's capabilities away.
        if let Some((from, into)) = attributes {
            sys::copy_attributes(&from, &into)?;
        }
    }
    Ok(())
}

fn take_over<P: ?Sized + nix::NixPath>(dir: &OwnedFd, name: &P, like: &FileStat) -> io::Result<()> {
    let (uid, gid) = (Uid::from_raw(like.st_uid), Gid::from_raw(like.st_gid));
    fchownat(dir, name, Some(uid), Some(gid), AtFlags::AT_SYMLINK_NOFOLLOW)?;
    if like.st_mode & SFlag::S_IFMT.bits() != SFlag::S_IFLNK.bits() {
        // After the owner, whose change takes setuid away.
        let mode = Mode::from_bits_truncate(like.st_mode);
        let follow = nix::sys::stat::FchmodatFlags::FollowSymlink;
        nix::sys::stat::fchmodat(dir, name, mode, follow)?;
    }
    let accessed = TimeSpec::new(like.st_atime, like.st_atime_nsec);
    let modified = TimeSpec::new(like.st_mtime, like.st_mtime_nsec);
    utimensat(dir, name, &accessed, &modified, UtimensatFlags::NoFollowSymlink)?;
    Ok(())
}

/// Deeper than any path that the kernel takes at once.
const DEPTH_MAX: u32 = 1_024;

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

    use super::*;

    #[test]
    fn an_empty_volume_gets_what_the_image_has() {
        let dir = std::env::temp_dir().join(format!("shoal-volume-{}", std::process::id()));
        let (image, volume) = (dir.join("image"), dir.join("volume/_data"));
        fs::create_dir_all(image.join("srv/deep")).unwrap();
        fs::create_dir_all(&volume).unwrap();
        fs::write(image.join("srv/deep/file"), "text").unwrap();
        fs::set_permissions(image.join("srv/deep/file"), fs::Permissions::from_mode(0o4751))
            .unwrap();
        fs::set_permissions(image.join("srv"), fs::Permissions::from_mode(0o750)).unwrap();
        symlink("../../etc/passwd", image.join("srv/link")).unwrap();
        let root = Root::open(&image).unwrap();
        let target = "/srv".into();
        let volume_use =
            VolumeUse { path: volume.clone(), fill: true, target, ..VolumeUse::default() };
        prepare(&root, std::slice::from_ref(&volume_use)).unwrap();
        assert_eq!(fs::read_to_string(volume.join("deep/file")).unwrap(), "text");
        assert_eq!(fs::metadata(volume.join("deep/file")).unwrap().mode() & 0o7777, 0o4751);
        assert_eq!(fs::metadata(&volume).unwrap().mode() & 0o7777, 0o750);
        assert!(fs::read_link(volume.join("link")).unwrap().ends_with("etc/passwd"));
        // One with content stays as it is, whatever an earlier release has left beside it.
        fs::write(volume.join("deep/file"), "changed").unwrap();
        fs::write(dir.join("volume").join(OLD_MARK), "").unwrap();
        for _ in 0..2 {
            prepare(&root, std::slice::from_ref(&volume_use)).unwrap();
            assert_eq!(fs::read_to_string(volume.join("deep/file")).unwrap(), "changed");
        }
        fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn what_a_killed_shim_has_left_is_repaired_and_nothing_else_is_touched() {
        let dir = std::env::temp_dir().join(format!("shoal-half-{}", std::process::id()));
        let (image, volume) = (dir.join("image"), dir.join("volume/_data"));
        for folder in [image.join("srv"), volume.join(COPYING).join("part")] {
            fs::create_dir_all(folder).unwrap();
        }
        for name in ["a", "b"] {
            fs::write(image.join("srv").join(name), "of the image").unwrap();
        }
        let root = Root::open(&image).unwrap();
        let volume_use = VolumeUse {
            path: volume.clone(),
            fill: true,
            target: "/srv".into(),
            ..VolumeUse::default()
        };
        let content = || {
            let names = fs::read_dir(&volume).unwrap().map(|entry| entry.unwrap().path());
            let mut all: Vec<String> = names
                .map(|path| {
                    let name = path.file_name().unwrap().to_str().unwrap();
                    format!("{name}: {}", fs::read_to_string(&path).unwrap())
                })
                .collect();
            all.sort();
            all
        };
        // Killed while it copied.
        prepare(&root, std::slice::from_ref(&volume_use)).unwrap();
        assert_eq!(content(), ["a: of the image", "b: of the image"]);
        // Killed while it moved, and then a container wrote.
        fs::create_dir(volume.join(COPIED)).unwrap();
        fs::rename(volume.join("b"), volume.join(COPIED).join("b")).unwrap();
        fs::write(volume.join(COPIED).join("c"), "of the image").unwrap();
        fs::write(volume.join("b"), "written since").unwrap();
        prepare(&root, std::slice::from_ref(&volume_use)).unwrap();
        assert_eq!(content(), ["a: of the image", "b: written since", "c: of the image"]);
        // A container's link leads nowhere else.
        symlink(&image, volume.join(COPIED)).unwrap();
        prepare(&root, &[volume_use]).unwrap();
        assert!(image.join("srv/a").exists() && !volume.join("srv").exists());
        fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn a_copy_that_failed_leaves_the_volume_empty() {
        let dir = std::env::temp_dir().join(format!("shoal-small-{}", std::process::id()));
        let (image, volume) = (dir.join("image"), dir.join("volume/_data"));
        fs::create_dir_all(image.join("srv")).unwrap();
        fs::create_dir_all(&volume).unwrap();
        fs::write(image.join("srv/large"), vec![1; 256 * 1024]).unwrap();
        mount(NONE, &volume, Some("tmpfs"), MsFlags::empty(), Some("size=64k")).unwrap();
        let root = Root::open(&image).unwrap();
        let target = "/srv".into();
        let volume_use =
            VolumeUse { path: volume.clone(), fill: true, target, ..VolumeUse::default() };
        let error = prepare(&root, &[volume_use]).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        // So that what is written there now is not taken for a part of it.
        assert_eq!(fs::read_dir(&volume).unwrap().count(), 0);
        nix::mount::umount2(&volume, nix::mount::MntFlags::MNT_DETACH).unwrap();
        fs::remove_dir_all(&dir).unwrap();
    }
}
