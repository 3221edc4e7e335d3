//! Keeps image records in `images.redb`, and layers in `layers/`.
//!
//! New data is written to `ingest/`. Nothing is deleted in place: a directory is first renamed into
//! `trash/`, so a crash never leaves a partial layer under a valid name.

pub(crate) mod archives;
mod database;
pub(crate) mod layers;
mod manifests;
mod unverified;
mod variants;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use interfaces::runtime::ImageRemoval;
use parking_lot::{Mutex, MutexGuard};
use redb::Database;
use types::ImageName;

use self::database::{load, open_database, write};
use crate::StoredImage;
use crate::error::{ImageError, database_failed, invalid, io_failed, refused};
use crate::reference::{ParsedReference, parse_reference};

/// The image records and layer directories of one data directory.
#[derive(Debug)]
pub(crate) struct DiskStore {
    data_dir: PathBuf,
    /// `None` after a failed write, because redb then accepts nothing until it is reopened.
    database: Mutex<Option<Database>>,
    known: Mutex<StoreIndex>,
    /// Serializes changes to the records, from reading them to writing them.
    changes: Mutex<()>,
    /// Keeps two pulls from each adding a variant to the same old list.
    variant_merges: Mutex<()>,
    /// Lets only one task fetch a given layer. The others then find it in the store.
    layer_locks: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
    next_id: AtomicU64,
}

#[derive(Debug, Default)]
struct StoreIndex {
    images: BTreeMap<String, StoredImage>,
    /// The size of each complete layer, by name.
    layers: BTreeMap<String, u64>,
}

impl DiskStore {
    /// Opens or creates the store, and discards everything that no record names.
    pub(crate) fn open(data_dir: &Path) -> Result<Self, ImageError> {
        Self::open_with_recovery(data_dir, Vec::new)
    }

    /// Like [`Self::open`]. If the records are lost, the layers that `in_use` returns are kept, so
    /// that existing containers keep their files while the images are fetched again.
    pub(crate) fn open_with_recovery(
        data_dir: &Path,
        in_use: impl FnOnce() -> Vec<String>,
    ) -> Result<Self, ImageError> {
        for name in [LAYERS_DIR, INGEST_DIR, TRASH_DIR] {
            let path = data_dir.join(name);
            create_dir(&path).map_err(io_failed("cannot create the image store", &path))?;
        }
        let links = data_dir.join(LAYERS_DIR).join(LINKS_DIR);
        create_dir(&links).map_err(io_failed("cannot create the image store", &links))?;
        let path = data_dir.join(DATABASE);
        let database = localdb::open(&path).map_err(|error| {
            refused("cannot open the image records", format!("{}: {error}", path.display()))
        })?;
        let mut known = load(&database)?;
        if known.layers.is_empty() {
            let size = |id: &str| safefs::size(&data_dir.join(LAYERS_DIR).join(dir_name(id)));
            let ids: BTreeSet<String> = in_use().into_iter().collect();
            known.layers.extend(ids.into_iter().map(|id| (id.clone(), size(&id))));
        }
        let store = Self {
            data_dir: data_dir.to_owned(),
            database: Mutex::new(Some(database)),
            known: Mutex::new(known),
            changes: Mutex::new(()),
            variant_merges: Mutex::new(()),
            layer_locks: Mutex::new(BTreeMap::new()),
            next_id: AtomicU64::new(0),
        };
        store.discard_unrecorded()?;
        crate::spare_space::hold(data_dir);
        Ok(store)
    }

    pub(crate) fn list(&self) -> Vec<StoredImage> {
        self.known().images.values().cloned().collect()
    }

    /// Finds an image by name, `name@digest`, ID or ID prefix.
    pub(crate) fn find(&self, text: &str) -> Result<Option<StoredImage>, ImageError> {
        let known = self.known();
        Ok(match parse_reference(text)? {
            ParsedReference::Name(name) => known.by_name(&name),
            ParsedReference::IdOrName { id_prefix, name } => {
                // A full ID always wins over an image that has it as a name.
                let whole = known.images.get(&id_prefix).cloned();
                match whole.or_else(|| name.and_then(|name| known.by_name(&name))) {
                    Some(image) => Some(image),
                    None => known.by_id(&id_prefix)?,
                }
            }
        })
    }

    /// Returns the directory that the paths of [`DiskStore::layer_links`] are relative to.
    pub(crate) fn layers_dir(&self) -> PathBuf {
        self.data_dir.join(LAYERS_DIR)
    }

    /// Returns short relative paths of the layers, because mount options must fit in one page.
    pub(crate) fn layer_links(&self, layers: &[String]) -> Result<Vec<String>, ImageError> {
        let known = self.known();
        layers
            .iter()
            .map(|id| match known.layers.contains_key(id) {
                true => Ok(format!("{LINKS_DIR}/{}", short_name(id))),
                false => {
                    Err(refused("cannot find the image's layers", format!("layer {id} is missing")))
                }
            })
            .collect()
    }

    /// Records an image whose layers are all stored. Its tags and digests are taken away from other
    /// images.
    pub(crate) fn add_image(&self, image: StoredImage) -> Result<StoredImage, ImageError> {
        self.add_images(image, Vec::new())
    }

    /// The same, together with the image's variants for other platforms, which have no names.
    fn add_images(
        &self,
        image: StoredImage,
        variants: Vec<StoredImage>,
    ) -> Result<StoredImage, ImageError> {
        self.sync_files()?;
        let _change = self.lock_changes();
        crate::spare_space::hold(&self.data_dir);
        let mut known = self.known();
        let mut changed = vec![known.merge(image)];
        let id = changed[0].id.clone();
        let taken = [&changed[0].references[..], &changed[0].digests].concat();
        for other in known.images.values().filter(|other| other.id != id) {
            if other.references.iter().chain(&other.digests).any(|name| taken.contains(name)) {
                let mut other = other.clone();
                other.references.retain(|name| !taken.contains(name));
                other.digests.retain(|name| !taken.contains(name));
                other.drop_stale_variants();
                changed.push(other);
            }
        }
        let mut variants = variants;
        variants.retain(|variant| !known.images.contains_key(&variant.id));
        let mut layers = variants.iter().chain(&changed[..1]).flat_map(|image| &image.layers);
        if let Some(id) = layers.find(|id| !known.layers.contains_key(*id)) {
            return Err(refused("cannot record the image", format!("layer {id} is missing")));
        }
        changed.extend(variants);
        self.write(&changed, &[], &known.layers)?;
        let added = changed[0].clone();
        for image in changed {
            known.images.insert(image.id.clone(), image);
        }
        Ok(added)
    }

    /// Removes a name, and the image with its last name. `in_use` returns a container that uses an
    /// image. Returns the lines that Docker prints.
    pub(crate) fn remove(
        &self,
        text: &str,
        force: bool,
        in_use: impl Fn(&str) -> Option<crate::ImageUser>,
    ) -> Result<Vec<ImageRemoval>, ImageError> {
        let _change = self.lock_changes();
        crate::spare_space::release_if_full(&self.data_dir);
        let missing = || ImageError::Missing { reference: text.to_owned(), detail: String::new() };
        let mut image = self.find(text)?.ok_or_else(missing)?;
        let by_name = match parse_reference(text)? {
            ParsedReference::Name(name) => Some(name),
            ParsedReference::IdOrName { name, .. } => {
                name.filter(|name| name.tagged().is_some_and(|t| image.references.contains(&t)))
            }
        };
        // Scripts look for Docker's words.
        let conflict = |verb: &str, reason: String| {
            ImageError::Conflict(format!(
                "conflict: unable to delete {text} ({verb} be forced) - {reason}"
            ))
        };
        let before = image.clone();
        let is_variant = self.known().held_variants().contains(&image.id);
        if is_variant && !image.has_names() {
            return Err(conflict("cannot", "image is part of a multi-platform image".to_owned()));
        }
        let own_user = in_use(&image.id);
        let is_running = own_user.as_ref().is_some_and(|user| user.is_running);
        let variants = self.known().released_variants(&image, None);
        let users = own_user.into_iter().chain(variants.iter().filter_map(|id| in_use(id)));
        let user = users.min_by_key(|user| !user.is_running);
        let running = user.as_ref().filter(|user| user.is_running);
        let mut lines = Vec::new();
        match (by_name, running) {
            (Some(name), _) => image.untag(&name, &mut lines),
            (None, Some(user)) => {
                let reason = format!("image is being used by running container {}", user.name);
                return Err(conflict("cannot", reason));
            }
            (None, None) if image.references.len() > 1 && !force => {
                let names = image.references.join(", ");
                let reason = format!("image is referenced in multiple repositories: {names}");
                return Err(conflict("must", reason));
            }
            (None, None) => image.untag_all(&mut lines),
        }
        if let Some(user) = user.as_ref().filter(|_| image.references.is_empty() && !force) {
            let id = image.id.trim_start_matches("sha256:");
            let reason = format!("container {} is using its referenced image {id:.12}", user.name);
            return Err(conflict("must", reason));
        }
        image.drop_stale_variants();
        // A running container's image only loses its name, so that tools can still inspect it.
        let stays = !image.references.is_empty() || is_running || is_variant;
        let kept = stays.then_some(image);
        let mut removed = self.known().released_variants(&before, kept.as_ref());
        removed.retain(|id| in_use(id).is_none());
        removed.extend((!stays).then_some(before.id));
        let mut known = self.known();
        self.write(kept.as_slice(), &removed, &known.layers)?;
        known.images.extend(kept.map(|image| (image.id.clone(), image)));
        for id in removed {
            known.images.remove(&id);
            lines.push(ImageRemoval::Deleted(id));
        }
        Ok(lines)
    }

    /// Removes a fully qualified tag from the image with this ID, and keeps the image.
    pub(crate) fn untag(&self, id: &str, tag: &str) -> Result<(), ImageError> {
        let _change = self.lock_changes();
        let mut known = self.known();
        let Some(mut image) = known.images.get(id).cloned() else { return Ok(()) };
        image.references.retain(|name| name != tag);
        image.drop_stale_variants();
        self.write(std::slice::from_ref(&image), &[], &known.layers)?;
        known.images.insert(image.id.clone(), image);
        Ok(())
    }

    /// Moves the layers that neither an image nor `held` names to the trash, and returns whether
    /// there were any. Nobody may add unrecorded layers meanwhile.
    pub(crate) fn trash_unused(&self, held: &BTreeSet<String>) -> Result<bool, ImageError> {
        let _change = self.lock_changes();
        let mut known = self.known();
        self.remove_unused_manifests(known.images.values());
        let live: BTreeSet<&String> =
            known.images.values().flat_map(|image| &image.layers).chain(held).collect();
        let dead: Vec<String> =
            known.layers.keys().filter(|id| !live.contains(id)).cloned().collect();
        if dead.is_empty() {
            return Ok(false);
        }
        // Delete files before records, because nothing can be written to a full disk. A record that
        // outlives its layer is removed with the next change, or at the next start.
        for id in &dead {
            known.layers.remove(id);
            let _ = fs::remove_file(self.link_path(id));
            self.discard(&self.layer_dir(id));
        }
        self.write(&[], &[], &known.layers)?;
        Ok(true)
    }

    /// Deletes the contents of the trash, which is slow for large layers.
    pub(crate) fn empty_trash(&self) {
        let Ok(entries) = fs::read_dir(self.data_dir.join(TRASH_DIR)) else { return };
        for entry in entries.flatten() {
            remove_or_warn(&entry.path());
        }
    }

    /// Moves a directory into the trash, or deletes it when that fails.
    pub(crate) fn discard(&self, path: &Path) {
        let number = self.next_id.fetch_add(1, Ordering::Relaxed);
        let name = format!("{}-{}-{number}", std::process::id(), clock::now_ms());
        if fs::rename(path, self.data_dir.join(TRASH_DIR).join(name)).is_err() {
            remove_or_warn(path);
        }
    }

    /// Creates a new temporary directory. The next start deletes it.
    pub(crate) fn ingest_path(&self) -> Result<PathBuf, ImageError> {
        let number = self.next_id.fetch_add(1, Ordering::Relaxed);
        let path = self.data_dir.join(INGEST_DIR).join(format!("{}-{number}", clock::now_ms()));
        create_dir(&path).map_err(io_failed("cannot create a directory for a layer", &path))?;
        Ok(path)
    }

    fn write(
        &self,
        changed: &[StoredImage],
        removed: &[String],
        layers: &BTreeMap<String, u64>,
    ) -> Result<(), ImageError> {
        let mut current = self.database.lock();
        let database = match current.take() {
            Some(database) => database,
            None => open_database(&self.data_dir)?,
        };
        write(&database, changed, removed, layers)
            .map_err(|error| database_failed("cannot write the image records", &*error))?;
        *current = Some(database);
        Ok(())
    }

    fn discard_unrecorded(&self) -> Result<(), ImageError> {
        let mut known = self.known();
        known.layers.retain(|id, _| self.layer_dir(id).exists());
        for name in [INGEST_DIR, TRASH_DIR] {
            for entry in fs::read_dir(self.data_dir.join(name)).into_iter().flatten().flatten() {
                self.discard(&entry.path());
            }
        }
        let recorded: BTreeSet<PathBuf> =
            known.layers.keys().map(|id| self.layer_dir(id)).collect();
        let dir = self.layers_dir();
        let entries = fs::read_dir(&dir).map_err(io_failed("cannot read the layers", &dir))?;
        for path in entries.flatten().map(|entry| entry.path()) {
            if !recorded.contains(&path) && path.file_name().is_some_and(|n| n != LINKS_DIR) {
                self.discard(&path);
            }
        }
        for id in known.layers.keys() {
            self.create_link(id).map_err(io_failed("cannot link a layer", &dir))?;
        }
        Ok(())
    }

    fn create_link(&self, name: &str) -> io::Result<()> {
        let target = format!("../{}/{FILES_DIR}", dir_name(name));
        match symlink(target, self.link_path(name)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ => Ok(()),
        }
    }

    pub(crate) fn layer_dir(&self, name: &str) -> PathBuf {
        self.layers_dir().join(dir_name(name))
    }

    /// Returns the path of the directory that holds a layer's files.
    pub(crate) fn files_dir(&self, name: &str) -> PathBuf {
        self.layer_dir(name).join(FILES_DIR)
    }

    fn link_path(&self, name: &str) -> PathBuf {
        self.layers_dir().join(LINKS_DIR).join(short_name(name))
    }

    fn lock_changes(&self) -> MutexGuard<'_, ()> {
        self.changes.lock()
    }

    fn known(&self) -> MutexGuard<'_, StoreIndex> {
        self.known.lock()
    }
}

impl StoreIndex {
    fn by_name(&self, name: &ImageName) -> Option<StoredImage> {
        let tagged = name.tagged();
        let pinned = name.pinned();
        self.images
            .values()
            .find(|image| {
                tagged.as_ref().is_some_and(|name| image.references.contains(name))
                    || pinned.as_ref().is_some_and(|name| image.digests.contains(name))
            })
            .or_else(|| self.by_name_and_id(name))
            .cloned()
    }

    /// An image that no registry has is pinned by its ID, as in `app@ID`.
    fn by_name_and_id(&self, name: &ImageName) -> Option<&StoredImage> {
        let image = self.images.get(name.digest.as_ref()?)?;
        let prefix = format!("{}:", name.repository());
        image.references.iter().any(|tag| tag.starts_with(&prefix)).then_some(image)
    }

    fn by_id(&self, prefix: &str) -> Result<Option<StoredImage>, ImageError> {
        let mut found = self.images.values().filter(|image| image.id.starts_with(prefix));
        let first = found.next();
        if found.next().is_some() {
            return Err(invalid("image", format!("{prefix} matches several image IDs")));
        }
        // Buildx reports the manifest's digest as the ID of an image that it has pushed.
        let suffix = format!("@{prefix}");
        let has_digest =
            |image: &&StoredImage| image.digests.iter().any(|it| it.ends_with(&suffix));
        Ok(first.or_else(|| self.images.values().find(has_digest)).cloned())
    }

    /// Adds the names that the image already has in the index.
    fn merge(&self, mut image: StoredImage) -> StoredImage {
        if let Some(old) = self.images.get(&image.id) {
            let is_renamed = |name| image.references.contains(name) || image.digests.contains(name);
            let kept = old.variants.iter().filter(|(name, _)| !is_renamed(name));
            let mut variants: BTreeMap<_, _> =
                kept.map(|(name, ids)| (name.clone(), ids.clone())).collect();
            variants.append(&mut image.variants);
            image.variants = variants;
            image.references.extend(old.references.iter().cloned());
            image.digests.extend(old.digests.iter().cloned());
        }
        for names in [&mut image.references, &mut image.digests] {
            names.sort();
            names.dedup();
        }
        image.drop_stale_variants();
        image
    }
}

impl StoredImage {
    fn untag(&mut self, name: &ImageName, lines: &mut Vec<ImageRemoval>) {
        let tagged = name.tagged();
        let pinned = name.pinned();
        self.references.retain(|reference| {
            let gone = tagged.as_ref() == Some(reference)
                || pinned.is_some() && reference.starts_with(&format!("{}:", name.repository()));
            if gone {
                lines.push(ImageRemoval::Untagged(familiar_name(reference).to_owned()));
            }
            !gone
        });
        let prefix = format!("{}:", name.repository());
        if !self.references.iter().any(|reference| reference.starts_with(&prefix)) {
            let pin = format!("{}@", name.repository());
            self.digests.retain(|digest| {
                let gone = digest.starts_with(&pin);
                if gone {
                    lines.push(ImageRemoval::Untagged(familiar_name(digest).to_owned()));
                }
                !gone
            });
        }
    }

    fn untag_all(&mut self, lines: &mut Vec<ImageRemoval>) {
        for name in self.references.drain(..).chain(self.digests.drain(..)) {
            lines.push(ImageRemoval::Untagged(familiar_name(&name).to_owned()));
        }
    }
}

/// Shortens a name as Docker prints it, without `docker.io/` and `library/`.
pub(crate) fn familiar_name(name: &str) -> &str {
    let name = name.strip_prefix("docker.io/").unwrap_or(name);
    name.strip_prefix("library/").unwrap_or(name)
}

fn dir_name(layer: &str) -> &str {
    layer.strip_prefix("sha256:").unwrap_or(layer)
}

/// 80 bits of the digest.
fn short_name(layer: &str) -> &str {
    &dir_name(layer)[..20]
}

fn create_dir(path: &Path) -> io::Result<()> {
    create_dir_with_mode(path, 0o700)
}

fn create_dir_with_mode(path: &Path, mode: u32) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(mode).create(path)
}

fn remove_or_warn(path: &Path) {
    if let Err(error) = safefs::remove(path) {
        tracing::warn!(path = %path.display(), %error, "could not delete");
    }
}

const DATABASE: &str = "images.redb";
const LAYERS_DIR: &str = "layers";
const INGEST_DIR: &str = "ingest";
const TRASH_DIR: &str = "trash";
/// Short links to layers, inside the layers' directory.
const LINKS_DIR: &str = "l";
const FILES_DIR: &str = "fs";

#[cfg(test)]
mod recorded;
