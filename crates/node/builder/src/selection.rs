//! Selects the files of a COPY or a bind mount, and computes their digest.
//!
//! Wildcards, `--parents` and `--exclude` apply here. The digest covers the name, type, mode,
//! owner, link target, extended attributes and content of exactly the selected files, but no
//! timestamps.

use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use buildkit::BuildError;
use dockerfile::plan::Selection;
use dockerfile::{Glob, IgnorePatterns, has_wildcard};
use ring::digest::{Context, Digest, SHA256};

use crate::tree::{Tree, attributes, is_missing};
use crate::{Result, parallel};

/// One file or directory that a selection's path matches.
pub(crate) struct Match {
    /// The name as written, before symlinks were followed.
    pub(crate) name: OsString,
    pub(crate) path: PathBuf,
    pub(crate) meta: Metadata,
    /// The contents of a directory, parents first.
    pub(crate) entries: Vec<Entry>,
}

pub(crate) struct Entry {
    pub(crate) relative: PathBuf,
    pub(crate) meta: Metadata,
    /// `false` for a directory that only leads to selected files.
    pub(crate) is_selected: bool,
}

/// Blocks.
pub(crate) fn select(tree: &Tree, selection: &Selection) -> Result<Vec<Match>> {
    let exclude = IgnorePatterns::new(&selection.exclude)?;
    let include = selection.include.as_deref().map(Glob::for_path).transpose()?;
    let named = if selection.wildcards {
        expand(tree, &selection.path)?
    } else {
        vec![PathBuf::from(&selection.path)]
    };
    let mut matches = Vec::new();
    for named in named {
        let name = named.file_name().unwrap_or_default().to_owned();
        let path = tree.locate(&named)?;
        let meta = match path.symlink_metadata() {
            Err(error) if is_missing(&error) && selection.wildcards => continue,
            Err(error) if is_missing(&error) => return Err(not_found(&named)),
            found => found?,
        };
        if let Some(plain) =
            selection.include.as_ref().filter(|path| !has_wildcard(path) && !selection.wildcards)
            && !tree.locate(named.join(plain))?.exists()
        {
            return Err(not_found(&named.join(plain)));
        }
        if meta.is_dir() {
            matches.push(Match {
                entries: walk(&path, include.as_ref(), &exclude)?,
                name,
                path,
                meta,
            });
        } else if !exclude.excludes(&name.to_string_lossy()) {
            matches.push(Match { entries: Vec::new(), name, path, meta });
        }
    }
    Ok(matches)
}

fn not_found(path: &Path) -> BuildError {
    format!("failed to compute cache key: {:?}: not found", path.to_string_lossy()).into()
}

/// Returns the paths that a pattern can match, in order.
fn expand(tree: &Tree, pattern: &str) -> Result<Vec<PathBuf>> {
    let mut found = vec![PathBuf::from("/")];
    for part in pattern.split('/').skip(1) {
        if !has_wildcard(part) {
            found.iter_mut().for_each(|path| path.push(part));
            continue;
        }
        let glob = Glob::for_name(part)?;
        for dir in std::mem::take(&mut found) {
            let real = Some(tree.locate(&dir)?).filter(|real| real.is_dir());
            let names = real.as_deref().map(children).transpose()?.unwrap_or_default();
            let names = names.iter().filter(|(name, _)| glob.matches(&name.to_string_lossy()));
            found.extend(names.map(|(name, _)| dir.join(name)));
            if found.len() > MATCHES_MAX {
                return Err(format!("{pattern:?} matches more than {MATCHES_MAX} paths").into());
            }
        }
    }
    Ok(found)
}

fn children(dir: &Path) -> io::Result<Vec<(OsString, Metadata)>> {
    let child = |entry: io::Result<fs::DirEntry>| {
        let entry = entry?;
        safefs::check_path(&entry.path())?;
        Ok((entry.file_name(), entry.metadata()?))
    };
    let mut all = fs::read_dir(dir)?.map(child).collect::<io::Result<Vec<_>>>()?;
    all.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    Ok(all)
}

fn walk(dir: &Path, include: Option<&Glob>, exclude: &IgnorePatterns) -> io::Result<Vec<Entry>> {
    let inside = |relative: &Path| -> io::Result<Vec<_>> {
        Ok(children(&dir.join(relative))?
            .into_iter()
            .rev()
            .map(|(name, meta)| (relative.join(name), meta))
            .collect())
    };
    let mut entries = Vec::new();
    let mut undecided = Vec::<Entry>::new();
    let mut waiting = inside(Path::new(""))?;
    while let Some((relative, meta)) = waiting.pop() {
        let text = relative.to_string_lossy();
        let is_included = include.is_none_or(|glob| glob.matches_path_or_parent(&text));
        let is_selected = is_included && !exclude.excludes(&text);
        if meta.is_dir()
            && !exclude.excludes_tree(&text)
            && (is_included || include.is_some_and(|glob| glob.may_match_below(&text)))
        {
            waiting.extend(inside(&relative)?);
        }
        while undecided.pop_if(|above| !relative.starts_with(&above.relative)).is_some() {}
        undecided.push(Entry { relative, meta, is_selected });
        if is_selected {
            entries.append(&mut undecided);
        }
    }
    Ok(entries)
}

/// Blocks.
pub(crate) fn digest(tree: &Tree, selection: &Selection) -> Result<String> {
    let mut all = Context::new(&SHA256);
    for Match { name, path, meta, entries } in select(tree, selection)? {
        let top = (path.clone(), Path::new("/").join(name), meta);
        let below = entries.into_iter().map(|it| (path.join(&it.relative), it.relative, it.meta));
        let entries: Vec<_> = std::iter::once(top).chain(below).collect();
        let digests =
            parallel::try_map(&entries, |(path, _, meta)| known_digest(tree, path, meta))?;
        for ((_, name, _), own) in entries.iter().zip(digests) {
            for part in [name.as_os_str().as_bytes(), &[0], own.as_ref()] {
                all.update(part);
            }
        }
    }
    Ok(buildkit::hex(all.finish().as_ref()))
}

/// Returns an entry's digest, and reads the entry only if it has changed since the last build.
fn known_digest(tree: &Tree, path: &Path, meta: &Metadata) -> io::Result<Digest> {
    let stamp = [
        meta.ino() as i64,
        meta.len() as i64,
        meta.mtime(),
        meta.mtime_nsec(),
        meta.ctime(),
        meta.ctime_nsec(),
    ];
    let known = tree.digests.lock().get(path.as_os_str()).copied();
    if let Some((_, digest)) = known.filter(|(old, _)| *old == stamp) {
        return Ok(digest);
    }
    let digest = digest_entry(path, meta)?;
    let mut digests = tree.digests.lock();
    if digests.len() < DIGESTS_MAX {
        digests.insert(path.into(), (stamp, digest));
    }
    Ok(digest)
}

fn digest_entry(path: &Path, meta: &Metadata) -> io::Result<Digest> {
    let mut hash = Context::new(&SHA256);
    hash.update(&serde_json::to_vec(&(
        meta.mode(),
        meta.uid(),
        meta.gid(),
        meta.rdev(),
        attributes(path),
    ))?);
    if meta.is_symlink() {
        hash.update(path.read_link()?.as_os_str().as_bytes());
    } else if meta.is_file() {
        let mut file = File::open(path)?;
        let mut buffer = vec![0; (meta.len() as usize).clamp(1, BUFFER_BYTES)];
        while let count @ 1.. = file.read(&mut buffer)? {
            hash.update(&buffer[..count]);
        }
    }
    Ok(hash.finish())
}

const BUFFER_BYTES: usize = 64 * 1024;
/// Links to directories can multiply the matches of each wildcard.
const MATCHES_MAX: usize = 1_000_000;
/// Per tree, at about 300 bytes each. Files beyond this limit are read on every build.
const DIGESTS_MAX: usize = 200_000;
