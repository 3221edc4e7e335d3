//! Applies a layer that was unpacked on its own to the layers below it.
//!
//! A layer can depend on lower ones: for the metadata of parent directories that it omits, for the
//! paths that its whiteouts remove, and for the targets of hard links. The rules are those of the
//! OCI image specification (layer.md). In particular, whiteouts affect only lower layers, wherever
//! they appear in the archive.
//!
//! Only whiteouts that hide something are written, because overlayfs shows the others as broken
//! entries.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use nix::sys::stat::{FileStat, SFlag};
use nix::sys::time::TimeSpec;
use nix::unistd::{UnlinkatFlags, unlinkat};
use safefs::{Root, resolve};

use crate::merged_layers::MergedLayers;
use crate::metadata::{
    FileMetadata, create_implicit_dir, find_at, is_dir, kind, link_target, modified, remove,
    set_modified,
};
use crate::unpack::{LayerDir, LowerDependencies, invalid_data};
use crate::whiteout::{create_whiteout, make_opaque};

/// Applies the layer in `dest` on top of `below`, the directories of applied layers, lowest first.
pub(crate) fn apply_layer(
    dest: &Path,
    needs: LowerDependencies,
    below: &[PathBuf],
) -> io::Result<()> {
    if needs.is_empty() {
        return Ok(());
    }
    let mut settler = LayerApplier {
        layer: LayerDir(Root::open(dest)?),
        below: MergedLayers::open(below)?,
        implicit_dirs: needs.implicit_dirs.clone(),
        moved: Vec::new(),
        whiteouts: BTreeSet::new(),
        opaque_dirs: BTreeSet::new(),
        times: BTreeMap::new(),
    };
    settler.collect_whiteouts(&needs)?;
    for path in needs.implicit_dirs {
        settler.inherit_parent(&path)?;
    }
    let mut links: Vec<_> = needs.links.into_iter().collect();
    links.sort_by_key(|(_, (guard, _))| *guard);
    for (path, (_, target)) in links {
        settler.link(&path, &target)?;
    }
    settler.write_whiteouts()?;
    settler.restore_times()
}

struct LayerApplier {
    layer: LayerDir,
    below: MergedLayers,
    /// Directories of the layer that still need their attributes from a lower layer.
    implicit_dirs: BTreeSet<PathBuf>,
    /// Directories that are symlinks in a lower layer, and their targets.
    moved: Vec<(PathBuf, PathBuf)>,
    /// The whiteouts, by their resolved paths.
    whiteouts: BTreeSet<PathBuf>,
    opaque_dirs: BTreeSet<PathBuf>,
    /// The original times of the directories that were changed.
    times: BTreeMap<PathBuf, TimeSpec>,
}

/// A directory whose entries are being moved into another one.
struct Merge {
    from: PathBuf,
    to: PathBuf,
    /// Whether `to` was reached through a symlink.
    is_link: bool,
    /// The entries that are still to be moved.
    names: std::vec::IntoIter<OsString>,
}

impl LayerApplier {
    /// Goes in sorted order, so that a whiteout is known before the paths below it are looked up.
    fn collect_whiteouts(&mut self, needs: &LowerDependencies) -> io::Result<()> {
        // Whiteouts apply to the lower layers, so this layer's symlinks are ignored.
        for path in &needs.whiteouts {
            let name = path.file_name().unwrap_or_default();
            if let Some(directory) =
                self.resolve_below(path.parent().unwrap_or(Path::new("")), needs)?
            {
                self.whiteouts.insert(directory.join(name));
            }
        }
        for path in &needs.opaque_dirs {
            if let Some(path) = self.resolve_below(path, needs)? {
                self.opaque_dirs.insert(path);
            }
        }
        Ok(())
    }

    /// Resolves a path in the lower layers. Returns `None` for a symlink loop.
    fn resolve_below(&self, path: &Path, needs: &LowerDependencies) -> io::Result<Option<PathBuf>> {
        let link_at = |path: &Path| match needs.whiteout_parents.contains(path) {
            true => Ok(None),
            false => target_of(self.below.find(path)?),
        };
        match resolve(path, link_at) {
            Err(error) if error.raw_os_error() == Some(libc::ELOOP) => Ok(None),
            other => other.map(Some),
        }
    }

    /// Resolves the directories of `path` in the merged view of all layers.
    fn resolve_parents(&self, path: &Path) -> io::Result<PathBuf> {
        let directory = path.parent().unwrap_or(Path::new(""));
        let directory = resolve(directory, |path| self.link_at(path))?;
        Ok(directory.join(path.file_name().unwrap_or_default()))
    }

    fn link_at(&self, path: &Path) -> io::Result<Option<PathBuf>> {
        match self.layer.find(path)? {
            Some((_, stat)) if is_dir(&stat) && self.implicit_dirs.contains(path) => {
                target_of(self.find_below(path)?)
            }
            None => target_of(self.find_below(path)?),
            found => target_of(found),
        }
    }

    /// Finds the entry that the lower layers have at `path`, unless a whiteout of this layer hides
    /// it.
    fn find_below(&self, path: &Path) -> io::Result<Option<(OwnedFd, FileStat)>> {
        if self.whiteouts.contains(path) || self.is_hidden(path) {
            return Ok(None);
        }
        self.below.find(path)
    }

    fn is_hidden(&self, path: &Path) -> bool {
        let mut above = path.ancestors().skip(1);
        above.any(|above| self.whiteouts.contains(above) || self.opaque_dirs.contains(above))
    }

    /// Handles a directory that exists only to hold the layer's entries. It keeps the metadata that
    /// it has below. If it is a symlink there, its contents move to the link's target.
    fn inherit_parent(&mut self, path: &Path) -> io::Result<()> {
        let path = self.moved_path(path);
        if !self.implicit_dirs.contains(&path) {
            return Ok(());
        }
        match self.find_below(&path)? {
            Some((fd, stat)) if is_dir(&stat) => self.inherit_metadata(&path, &fd, &stat)?,
            Some((fd, stat)) if kind(&stat) == SFlag::S_IFLNK => {
                let target = path.parent().unwrap_or(Path::new("")).join(link_target(&fd)?);
                let target = resolve(&target, |path| self.link_at(path))?;
                return self.move_directory(&path, &target);
            }
            _ => {}
        }
        self.implicit_dirs.remove(&path);
        Ok(())
    }

    fn inherit_metadata(&mut self, path: &Path, fd: &OwnedFd, stat: &FileStat) -> io::Result<()> {
        let attributes = FileMetadata::read(fd, stat)?;
        self.times.insert(path.to_owned(), attributes.modified);
        attributes.write(&self.layer.open_dir(path)?)
    }

    fn moved_path(&self, path: &Path) -> PathBuf {
        let mut path = path.to_owned();
        for (from, to) in &self.moved {
            if let Ok(rest) = path.strip_prefix(from) {
                path = if rest.as_os_str().is_empty() { to.clone() } else { to.join(rest) };
            }
        }
        path
    }

    fn move_directory(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        self.ensure_dir(to)?;
        self.move_content(from, to)?;
        let parent = self.open_to_change(from.parent().unwrap_or(Path::new("")))?;
        unlinkat(&parent, from.file_name().unwrap_or_default(), UnlinkatFlags::RemoveDir)?;
        self.implicit_dirs.remove(from);
        self.times.remove(from);
        self.moved.push((from.to_owned(), to.to_owned()));
        Ok(())
    }

    /// Moves the content of directory `from` to `to`, its real name. Entries that the layer already
    /// has there stay.
    fn move_content(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let mut waiting = vec![self.begin_merge(from.to_owned(), to.to_owned(), false)?];
        while let Some(mut merge) = waiting.pop() {
            match self.continue_merge(&mut merge)? {
                Some(inner) => waiting.extend([merge, inner]),
                // The caller removes the outermost directory.
                None if waiting.is_empty() => {}
                None => self.finish_merge(merge)?,
            }
        }
        Ok(())
    }

    fn begin_merge(&mut self, from: PathBuf, to: PathBuf, is_link: bool) -> io::Result<Merge> {
        let names = safefs::names(self.open_to_change(&from)?)?.into_iter();
        Ok(Merge { from, to, is_link, names })
    }

    /// Moves entries until it meets a directory that exists on both sides, and returns that merge.
    fn continue_merge(&mut self, merge: &mut Merge) -> io::Result<Option<Merge>> {
        let source = self.open_to_change(&merge.from)?;
        let target = self.open_to_change(&merge.to)?;
        for name in merge.names.by_ref() {
            let old = merge.from.join(&name);
            let new = merge.to.join(&name);
            let Some((_, there)) = find_at(&target, &name)? else {
                nix::fcntl::renameat(&source, name.as_os_str(), &target, name.as_os_str())?;
                self.record_move(&old, &new);
                continue;
            };
            let is_own_dir = find_at(&source, &name)?.is_some_and(|(_, stat)| is_dir(&stat));
            if is_own_dir && is_dir(&there) {
                return self.begin_merge(old, new, false).map(Some);
            }
            if is_own_dir && kind(&there) == SFlag::S_IFLNK {
                let real = resolve(&new, |path| self.link_at(path))?;
                self.ensure_dir(&real)?;
                return self.begin_merge(old, real, true).map(Some);
            }
            self.implicit_dirs.remove(&old);
            remove(&source, &name)?;
        }
        Ok(None)
    }

    fn finish_merge(&mut self, Merge { from, to, is_link, .. }: Merge) -> io::Result<()> {
        let (parent, name) = self.layer.0.open_parent(&from)?;
        remove(&parent, name)?;
        self.implicit_dirs.remove(&from);
        if is_link {
            self.moved.push((from, to));
        }
        Ok(())
    }

    /// Records that the directories below `old` are now below `new`.
    fn record_move(&mut self, old: &Path, new: &Path) {
        let renamed = |path: &PathBuf| -> Option<PathBuf> {
            let rest = path.strip_prefix(old).ok()?;
            Some(if rest.as_os_str().is_empty() { new.to_owned() } else { new.join(rest) })
        };
        let moved: Vec<PathBuf> = self.implicit_dirs.iter().filter_map(renamed).collect();
        self.implicit_dirs.retain(|path| !path.starts_with(old));
        self.implicit_dirs.extend(moved);
    }

    /// Creates `path` and its parents in the layer, with the metadata that they have below.
    fn ensure_dir(&mut self, path: &Path) -> io::Result<()> {
        let mut walked = PathBuf::new();
        for name in path {
            let above = walked.clone();
            walked.push(name);
            if self.layer.find(&walked)?.is_some_and(|(_, stat)| is_dir(&stat)) {
                continue;
            }
            let parent = self.open_to_change(&above)?;
            remove(&parent, name)?;
            create_implicit_dir(&parent, name)?;
            if let Some((fd, stat)) = self.find_below(&walked)?
                && is_dir(&stat)
            {
                self.inherit_metadata(&walked, &fd, &stat)?;
            }
        }
        Ok(())
    }

    /// Creates a hard link to a file of a lower layer, which is first copied into this one.
    fn link(&mut self, path: &Path, target: &Path) -> io::Result<()> {
        let path = self.resolve_parents(path)?;
        let target = self.resolve_parents(target)?;
        let own = self.layer.find(&target)?;
        let is_own = own.is_some();
        let found = own.map_or_else(|| self.find_below(&target), |own| Ok(Some(own)))?;
        // Devices are left out in a user namespace, and a lower layer has no record of them.
        if found.is_none() && safefs::is_in_user_namespace() {
            return Ok(());
        }

        let (fd, stat) = found.ok_or_else(|| {
            invalid_data(format!(
                "{} links to {}, which does not exist",
                path.display(),
                target.display()
            ))
        })?;
        if is_dir(&stat) {
            let words = format!("{} links to the directory {}", path.display(), target.display());
            return Err(invalid_data(words));
        }
        if !is_own {
            let directory = target.parent().unwrap_or(Path::new(""));
            self.ensure_dir(directory)?;
            let parent = self.open_to_change(directory)?;
            copy_entry(&fd, &stat, &parent, target.file_name().unwrap_or_default())?;
        }
        let directory = path.parent().unwrap_or(Path::new(""));
        self.ensure_dir(directory)?;
        let parent = self.open_to_change(directory)?;
        let name = path.file_name().unwrap_or_default();
        remove(&parent, name)?;
        self.layer.link(&target, &parent, name)
    }

    /// Writes the whiteouts in the form that overlayfs expects.
    fn write_whiteouts(&mut self) -> io::Result<()> {
        let mut removed = self.whiteouts.clone();
        let emptied = self.opaque_dirs.clone();
        if emptied.contains(Path::new("")) {
            // Overlayfs ignores an opaque marker on the root.
            removed.extend(self.below.names(Path::new(""))?.into_iter().map(PathBuf::from));
        }
        for path in emptied.iter().filter(|path| path.file_name().is_some()) {
            let is_there = self.layer.find(path)?.is_some_and(|(_, stat)| is_dir(&stat));
            let was_there = || -> io::Result<bool> {
                Ok(self.find_below(path)?.is_some_and(|(_, stat)| is_dir(&stat)))
            };
            if is_there || (was_there()? && !self.is_replaced(path)?) {
                self.ensure_dir(path)?;
                self.hide_below(path)?;
            }
        }
        for path in removed {
            match self.layer.find(&path)? {
                Some((_, stat)) if is_dir(&stat) => self.hide_below(&path)?,
                Some(_) => {}
                None => self.whiteout(&path)?,
            }
        }
        Ok(())
    }

    fn hide_below(&self, directory: &Path) -> io::Result<()> {
        make_opaque(&self.layer.open_dir(directory)?)
    }

    /// Writes a whiteout only if there is something to hide.
    fn whiteout(&mut self, path: &Path) -> io::Result<()> {
        let directory = path.parent().unwrap_or(Path::new(""));
        let is_hidden = directory.file_name().is_some() && self.is_hidden(path);
        if is_hidden || self.below.find(path)?.is_none() || self.is_replaced(directory)? {
            return Ok(());
        }
        self.ensure_dir(directory)?;
        let parent = self.open_to_change(directory)?;
        let name = path.file_name().unwrap_or_default();
        create_whiteout(&parent, name)
    }

    /// Returns `true` if the layer has a non-directory in place of `directory` or one of its
    /// parents.
    fn is_replaced(&self, directory: &Path) -> io::Result<bool> {
        for path in directory.ancestors().filter(|path| path.file_name().is_some()) {
            if let Some((_, stat)) = self.layer.find(path)? {
                return Ok(!is_dir(&stat));
            }
        }
        Ok(false)
    }

    /// Opens a directory and remembers its modification time, which is restored at the end.
    fn open_to_change(&mut self, directory: &Path) -> io::Result<OwnedFd> {
        let fd = self.layer.open_dir(directory)?;
        if !self.times.contains_key(directory) {
            let time = modified(&nix::sys::stat::fstat(&fd)?);
            self.times.insert(directory.to_owned(), time);
        }
        Ok(fd)
    }

    fn restore_times(&self) -> io::Result<()> {
        for (path, time) in &self.times {
            let Some(name) = path.file_name() else { continue };
            if self.layer.find(path)?.is_some_and(|(_, stat)| is_dir(&stat)) {
                let parent = self.layer.open_dir(path.parent().unwrap_or(Path::new("")))?;
                set_modified(&parent, name, *time)?;
            }
        }
        Ok(())
    }
}

/// Returns the entry's target if it is a symlink.
fn target_of(found: Option<(OwnedFd, FileStat)>) -> io::Result<Option<PathBuf>> {
    match found {
        Some((fd, stat)) if kind(&stat) == SFlag::S_IFLNK => link_target(&fd).map(Some),
        _ => Ok(None),
    }
}

/// Copies a file, symlink or device node with its metadata.
fn copy_entry(from: &OwnedFd, stat: &FileStat, parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
    let created = match kind(stat) {
        SFlag::S_IFREG => {
            let mut file = safefs::create_file(parent, name)?;
            io::copy(&mut safefs::open_regular(from, OFlag::empty())?, &mut file)?;
            file.into()
        }
        SFlag::S_IFLNK => safefs::create_symlink(parent, name, link_target(from)?.as_os_str())?,
        node => safefs::create_node(parent, name, node, stat.st_rdev)?,
    };
    FileMetadata::read(from, stat)?.write(&created)
}

#[cfg(test)]
mod tests;
