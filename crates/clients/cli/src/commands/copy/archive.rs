//! Packs and unpacks the archives of `shoal cp` on the client's host.
//!
//! Nothing outside the path that the user named is read or written. That holds for any
//! archive, for symlinks that an earlier copy left behind, and for a directory that a running
//! container changes meanwhile.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag};
use nix::sys::stat::{SFlag, fstat};
use nix::sys::time::TimeSpec;
use nix::unistd::linkat;
use safefs::{Mounts, Root, Walk};
use tar::{Archive, Builder, Entry, EntryType, Header};

/// Writes an archive of `from`, in which it has the name `top`.
pub(crate) fn pack(from: &Path, top: &Path, out: &mut dyn Write) -> io::Result<()> {
    let mut archive = Builder::new(out);
    let first = safefs::open(from)?;
    if append(&mut archive, first.try_clone()?, top)? {
        let mut walk = Walk::new(first, Mounts::Enter)?;
        while let Some(name) = walk.next_name()? {
            let path = top.join(walk.path()).join(&name);
            safefs::check_path(&path)?;
            if let Some((fd, _)) = safefs::find(walk.dir(), &name)?
                && append(&mut archive, fd, &path)?
            {
                walk.enter(&name)?;
            }
        }
    }
    archive.into_inner().map(drop)
}

/// Like [`pack`], for a user who has asked to follow symlinks wherever they lead.
pub(super) fn pack_following_links(from: &Path, top: &Path, out: &mut dyn Write) -> io::Result<()> {
    let mut archive = Builder::new(out);
    archive.follow_symlinks(true);
    if from.metadata()?.is_dir() {
        archive.append_dir_all(top, from)?;
    } else {
        archive.append_path_with_name(from, top)?;
    }
    archive.into_inner().map(drop)
}

/// Adds one entry, and returns `true` if it is a directory. Sockets are skipped, as in Docker.
fn append(archive: &mut Builder<&mut dyn Write>, fd: OwnedFd, path: &Path) -> io::Result<bool> {
    let stat = fstat(&fd)?;
    let handle = File::from(fd);
    let mut header = Header::new_gnu();
    let metadata = handle.metadata()?;
    header.set_metadata(&metadata);
    match safefs::kind(&stat) {
        SFlag::S_IFSOCK => {}
        SFlag::S_IFREG => {
            archive.append_file(path, &mut safefs::open_regular(&handle, OFlag::empty())?)?;
        }
        SFlag::S_IFLNK => archive.append_link(&mut header, path, safefs::read_link(&handle)?)?,
        _ => {
            let (major, minor) = safefs::split_device(metadata.rdev());
            header.set_device_major(major as u32)?;
            header.set_device_minor(minor as u32)?;
            archive.append_data(&mut header, path, io::empty())?;
        }
    }
    Ok(safefs::is_dir(&stat))
}

/// Unpacks an archive into `dir`, where its top entry gets the name `top`. With an empty `top`,
/// `dir` itself stands for the top entry.
pub(super) fn unpack(archive: impl Read, dir: &Path, top: &Path) -> io::Result<()> {
    let root = Root::open(dir)?;
    // In an archive of a directory's contents the top is `.`, and later names may leave it out.
    let mut is_inside = false;
    for entry in Archive::new(archive).entries()? {
        let mut entry = entry?;
        let name = entry.path()?.into_owned();
        is_inside |= name.components().all(|part| part == Component::CurDir);
        let path = rebase_name(top, &name, is_inside)?;
        let kind = entry.header().entry_type();
        if path.as_os_str().is_empty() && kind.is_dir() {
            safefs::set_mode(&root, entry.header().mode()?)?;
        } else if kind.is_hard_link() {
            let target = entry.link_name()?.ok_or_else(|| escape_error(&name))?;
            let target = rebase_name(top, &target, is_inside)?;
            let (from, first) = open_parent(&root, &target)?;
            let (into, last) = open_parent(&root, &path)?;
            let link = |to: &OsStr| Ok(linkat(from, first, &into, to, AtFlags::empty())?);
            safefs::replace(&into, last, link)?;
        } else if kind != EntryType::XGlobalHeader {
            let (parent, last) = open_parent(&root, &path)?;
            create(&mut entry, &parent, last).map_err(|error| {
                io::Error::new(error.kind(), format!("{}: {error}", name.display()))
            })?;
        }
    }
    Ok(())
}

/// Replaces the first component of an archive's name with `top`.
fn rebase_name(top: &Path, name: &Path, is_inside: bool) -> io::Result<PathBuf> {
    let mut parts = name.components().filter(|part| *part != Component::CurDir);
    if !is_inside && !name.starts_with(".") {
        parts.next();
    }
    let mut path = top.to_owned();
    for part in parts {
        match part {
            Component::Normal(part) => path.push(part),
            _ => return Err(escape_error(name)),
        }
    }
    Ok(path)
}

fn open_parent<'a>(root: &Root, path: &'a Path) -> io::Result<(OwnedFd, &'a OsStr)> {
    root.open_parent(path).map_err(|error| match error.raw_os_error().map(Errno::from_raw) {
        Some(Errno::ELOOP | Errno::ENOTDIR) => escape_error(path),
        _ => error,
    })
}

/// Devices and FIFOs become empty files. A file never replaces a directory.
fn create(entry: &mut Entry<'_, impl Read>, parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
    let kind = entry.header().entry_type();
    let mode = entry.header().mode()?;
    if kind.is_dir() {
        return safefs::set_mode(safefs::create_dir(parent, name)?, mode);
    }
    let modified = TimeSpec::new(entry.header().mtime()?.try_into().unwrap_or(i64::MAX), 0);
    let set_metadata = |created: BorrowedFd<'_>| {
        // The file belongs to whoever copies it, often root, and not to its owner in the container.
        safefs::set_mode(created, mode & !0o6000)?;
        safefs::set_times(created, modified, modified)
    };
    if kind.is_symlink() {
        let target = entry.link_name()?.unwrap_or_default();
        return safefs::replace(parent, name, |staged| {
            set_metadata(safefs::create_symlink(parent, staged, target.as_os_str())?.as_fd())
        });
    }
    safefs::replace_file(parent, name, |file| {
        if io::copy(entry, file)? != entry.size() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        set_metadata(file.as_fd())
    })
}

fn escape_error(name: &Path) -> io::Error {
    io::Error::other(format!("{} points outside the destination", name.display()))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    fn archive(entries: &[(&str, &str)]) -> Vec<u8> {
        let mut builder = Builder::new(Vec::new());
        for (name, content) in entries {
            let mut header = tar::Header::new_gnu();
            header.set_mode(0o644);
            header.set_size(content.len() as u64);
            match content.strip_prefix("->").or(content.strip_prefix("=>")) {
                Some(target) => {
                    let is_hard = content.starts_with('=');
                    header.set_entry_type(if is_hard {
                        EntryType::Link
                    } else {
                        EntryType::Symlink
                    });
                    header.set_size(0);
                    builder.append_link(&mut header, name, target).unwrap();
                }
                None if name.ends_with('/') => {
                    header.set_entry_type(EntryType::Directory);
                    header.set_mode(0o755);
                    builder.append_data(&mut header, name, io::empty()).unwrap();
                }
                None => builder.append_data(&mut header, name, content.as_bytes()).unwrap(),
            }
        }
        builder.into_inner().unwrap()
    }

    #[test]
    fn a_copy_has_the_name_that_was_asked_for_and_stays_there() {
        let dir = tempfile::tempdir().unwrap();
        let good = archive(&[("etc/", ""), ("etc/a", "1"), ("etc/sub/", ""), ("etc/sub/b", "2")]);
        let base = dir.path().join("copy");
        unpack(&good[..], dir.path(), "copy".as_ref()).unwrap();
        assert_eq!(fs::read_to_string(base.join("sub/b")).unwrap(), "2");
        for names in [["./", "a", "sub/", "sub/b"], ["./", "./a", "./sub/", "./sub/b"]] {
            let inside =
                archive(&names.map(|name| (name, if name.ends_with('b') { "3" } else { "" })));
            let base = dir.path().join("inside");
            unpack(&inside[..], dir.path(), "inside".as_ref()).unwrap();
            assert_eq!(fs::read_to_string(base.join("sub/b")).unwrap(), "3", "{names:?}");
            safefs::remove(&base).unwrap();
        }
        let outside = tempfile::tempdir().unwrap();
        let link = format!("->{}", outside.path().display());
        let bad = archive(&[("x/", ""), ("x/out", &link), ("x/out/file", "!")]);
        let error = unpack(&bad[..], dir.path(), "x".as_ref()).unwrap_err();
        assert!(error.to_string().contains("points outside the destination"), "{error}");
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
    }

    #[test]
    fn symlinks_lead_neither_to_a_sibling_nor_to_its_mode_or_inode() {
        let dir = tempfile::tempdir().unwrap();
        let sibling = dir.path().join("sibling");
        fs::create_dir(&sibling).unwrap();
        fs::write(sibling.join("secret"), "").unwrap();
        safefs::set_mode(File::open(&sibling).unwrap(), 0o700).unwrap();
        let first = archive(&[("x/", ""), ("x/out", "->../sibling")]);
        unpack(&first[..], dir.path(), "x".as_ref()).unwrap();
        for entry in [("x/out/file", "!"), ("x/out/", ""), ("x/hard", "=>x/out/secret")] {
            let second = archive(&[("x/", ""), entry]);
            assert!(unpack(&second[..], dir.path(), "x".as_ref()).is_err(), "{entry:?}");
        }
        assert_eq!(fs::read_dir(&sibling).unwrap().count(), 1);
        assert_eq!(sibling.metadata().unwrap().mode() & 0o777, 0o700);
        assert_eq!(sibling.join("secret").metadata().unwrap().nlink(), 1);
    }

    #[test]
    fn a_directory_round_trips_with_its_symlinks_unfollowed() {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("from");
        fs::create_dir_all(from.join("sub")).unwrap();
        fs::write(from.join("sub/file"), "text").unwrap();
        safefs::set_mode(File::open(from.join("sub/file")).unwrap(), 0o6751).unwrap();
        symlink("..", from.join("up")).unwrap();
        for (top, name) in [("top", "whole"), (".", "contents")] {
            let mut bytes = Vec::new();
            pack(&from, top.as_ref(), &mut bytes).unwrap();
            unpack(&bytes[..], dir.path(), name.as_ref()).unwrap();
            let copy = dir.path().join(name);
            assert_eq!(fs::read_to_string(copy.join("sub/file")).unwrap(), "text");
            assert_eq!(copy.join("sub/file").metadata().unwrap().mode() & 0o7777, 0o751);
            assert_eq!(copy.join("up").read_link().unwrap(), Path::new(".."));
        }
    }

    #[test]
    fn an_interrupted_copy_leaves_the_old_file_and_nothing_else() {
        let dir = tempfile::tempdir().unwrap();
        let read = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap();
        fs::write(dir.path().join("old"), "old").unwrap();
        fs::hard_link(dir.path().join("old"), dir.path().join("link")).unwrap();
        let whole = archive(&[("a", "new")]);
        for top in ["old", "other"] {
            unpack(&whole[..513], dir.path(), top.as_ref()).unwrap_err();
        }
        assert_eq!(read("old"), "old");

        unpack(&whole[..], dir.path(), "old".as_ref()).unwrap();
        assert_eq!([read("old"), read("link")], ["new", "old"]);
        assert_eq!(fs::metadata(dir.path().join("old")).unwrap().mode() & 0o777, 0o644);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }
}
