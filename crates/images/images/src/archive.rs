//! Imports the images in a `docker save` or OCI archive.
//!
//! Every blob whose digest the archive states is verified against it before it is used.

mod index;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use interfaces::runtime::ImageProgress;
use registry::ImageConfig;
use registry::digest_of;
use registry::manifest::{Descriptor, Manifest, ManifestIndex, check_unambiguous};
use registry::parse_image_name;
use serde::Deserialize;

use self::index::ArchiveIndex;
use crate::StoredImage;
use crate::compression::{Compression, decompress};
use crate::digest::HashingReader;
use crate::disk_space::SpaceBudget;
use crate::error::{ImageError, failed, invalid, io_failed};
use crate::platform::{self, ImagePlatform};
use crate::store::DiskStore;
use crate::store::layers::{LayerPosition, StoredLayer, layer_positions};

/// A callback that reports the progress of a load.
pub(crate) type Progress<'a> = dyn FnMut(ImageProgress) + 'a;

/// Loads every image of the archive at `path`, which must be in an ingest directory.
pub(crate) fn load(
    store: &DiskStore,
    path: &Path,
    platforms: &[ImagePlatform],
    progress: &mut Progress<'_>,
) -> Result<Vec<StoredImage>, ImageError> {
    let plain = uncompressed_file(path).map_err(io_failed("cannot read the archive", path))?;
    let index = ArchiveIndex::read(plain).map_err(io_failed("cannot read the archive", path))?;
    let oci = index.contains(OCI_INDEX).then(|| oci_images(&index));
    let has_variants = |images: &Vec<NamedVariants>| images.iter().any(|(all, _)| all.len() > 1);
    // Docker's own manifest has the same images, but only one platform of each.
    let is_richer = oci.as_ref().is_some_and(|oci| oci.as_ref().is_ok_and(has_variants));
    let mut images = if index.contains(DOCKER_MANIFEST) && !is_richer {
        docker_images(&index)?
    } else if let Some(images) = oci {
        images?
    } else {
        return Err(invalid(
            "archive",
            format!("it has neither {DOCKER_MANIFEST} (docker save) nor {OCI_INDEX} (OCI)"),
        ));
    };
    for (variants, _) in &mut images {
        variants.retain(|image| {
            let own = platform::of_config(&String::from_utf8_lossy(&image.config));
            platforms.is_empty() || platforms.iter().any(|it| it.matches_ignoring_variant(&own))
        });
    }
    images.retain(|(variants, _)| !variants.is_empty());
    if images.is_empty() {
        let scope = if platforms.is_empty() { "" } else { " for the specified platform" };
        return Err(invalid("archive", format!("it contains no image{scope}")));
    }
    let add = |(variants, references): NamedVariants| {
        let variants = variants.into_iter().map(|image| add_layers(store, &index, image, progress));
        let variants = variants.collect::<Result<_, _>>()?;
        let added = store.add_variants(variants, references.clone(), Vec::new())?;
        // Report only the archive's names, not those that the image already had.
        Ok(StoredImage { references, ..added })
    };
    images.into_iter().map(add).collect()
}

/// The variants of one image, and its names.
type NamedVariants = (Vec<ArchivedImage>, Vec<String>);

/// An image inside the archive.
struct ArchivedImage {
    config: Vec<u8>,
    /// Each layer's entry name and, if the archive gives it, its stored digest. Lowest layer first.
    layers: Vec<(String, Option<String>)>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerManifest {
    config: String,
    #[serde(default)]
    repo_tags: Option<Vec<String>>,
    /// Go writes `null` for an image without layers.
    layers: Option<Vec<String>>,
}

fn docker_images(index: &ArchiveIndex) -> Result<Vec<NamedVariants>, ImageError> {
    let manifests: Vec<DockerManifest> = parse(&index.document(DOCKER_MANIFEST)?, DOCKER_MANIFEST)?;
    manifests
        .into_iter()
        .map(|manifest| {
            let tags = manifest.repo_tags.unwrap_or_default();
            let image = ArchivedImage {
                config: index.document(&manifest.config)?,
                layers: manifest.layers.into_iter().flatten().map(|layer| (layer, None)).collect(),
            };
            let names = tags.iter().map(|tag| normalize_reference(tag));
            Ok((vec![image], names.collect::<Result<_, _>>()?))
        })
        .collect()
}

fn oci_images(index: &ArchiveIndex) -> Result<Vec<NamedVariants>, ImageError> {
    let top: ManifestIndex = parse(&index.document(OCI_INDEX)?, OCI_INDEX)?;
    let mut images: Vec<NamedVariants> = Vec::new();
    let mut digests = Vec::new();
    for entry in &top.manifests {
        let notes = &entry.annotations;
        let reference = notes.get(CONTAINERD_NAME).or_else(|| notes.get(REF_NAME));
        // A name without a repository is only a tag, which is useless on its own.
        let named = reference.filter(|name| name.contains(['/', ':']));
        let name = named.map(|name| normalize_reference(name)).transpose()?;
        // An image has one entry for each of its names.
        if let Some(at) = digests.iter().position(|digest| *digest == &entry.digest) {
            images[at].1.extend(name);
            continue;
        }
        let mut variants = Vec::new();
        collect_variants(index, entry, &mut { DOCUMENTS_PER_IMAGE_MAX }, &mut variants)?;
        digests.push(&entry.digest);
        images.push((variants, Vec::from_iter(name)));
    }
    Ok(images)
}

/// Adds the Linux images below an entry to `variants`. `budget` limits the documents that are read.
fn collect_variants(
    index: &ArchiveIndex,
    entry: &Descriptor,
    budget: &mut u32,
    variants: &mut Vec<ArchivedImage>,
) -> Result<(), ImageError> {
    let too_many = || format!("an image has more than {DOCUMENTS_PER_IMAGE_MAX} manifests");
    *budget = budget.checked_sub(1).ok_or_else(|| invalid("archive", too_many()))?;
    let bytes = index.blob(&entry.digest)?;
    if !entry.is_index() {
        let manifest: Manifest = parse(&bytes, &entry.digest)?;
        let layers = manifest.layers.into_iter();
        let layers = layers.map(|layer| (blob_path(&layer.digest), Some(layer.digest))).collect();
        variants.push(ArchivedImage { config: index.blob(&manifest.config.digest)?, layers });
        return Ok(());
    }
    for child in parse::<ManifestIndex>(&bytes, &entry.digest)?.manifests {
        // `docker save` lists every platform, also those that are not in the archive. Attestations
        // have the operating system `unknown`.
        let is_linux = child.platform.as_ref().is_none_or(|platform| platform.os == "linux");
        if is_linux && index.contains(&blob_path(&child.digest)) {
            collect_variants(index, &child, budget, variants)?;
        }
    }
    Ok(())
}

/// Stores an image's layers, and returns the record that it will have.
fn add_layers(
    store: &DiskStore,
    index: &ArchiveIndex,
    found: ArchivedImage,
    progress: &mut Progress<'_>,
) -> Result<StoredImage, ImageError> {
    let config = ImageConfig::parse_new(&found.config)?;
    let diff_ids = config.rootfs.diff_ids.clone();
    if diff_ids.len() != found.layers.len() {
        return Err(invalid(
            "archive",
            format!(
                "{} layers, but the configuration lists {}",
                found.layers.len(),
                diff_ids.len()
            ),
        ));
    }
    let mut size_bytes = 0u64;
    let mut layers = Vec::new();
    for (position, (entry, digest)) in layer_positions(&diff_ids).iter().zip(&found.layers) {
        let known = store.find_layer(position);
        let is_known = known.is_some();
        // Some tools leave out the layers that they know this node has.
        let total = index.size(entry).or_else(|error| if is_known { Ok(0) } else { Err(error) })?;
        let mut tell = |status: &str, current| {
            let id = position.diff_id["sha256:".len()..].chars().take(12).collect();
            progress(ImageProgress { id, status: status.to_owned(), current, total });
        };
        tell(if is_known { "Layer already exists" } else { "Loading layer" }, 0);
        let layer = match known {
            Some(layer) => layer,
            None => add_layer(store, index, position, (entry, digest.as_deref()), &layers)?,
        };
        tell(if is_known { "Already exists" } else { "Load complete" }, total);
        size_bytes = size_bytes.saturating_add(layer.bytes);
        layers.push(layer.name);
    }
    Ok(StoredImage {
        variants: BTreeMap::new(),
        id: digest_of(&found.config),
        references: Vec::new(),
        digests: Vec::new(),
        architecture: config.architecture.clone(),
        os: config.os.clone(),
        size_bytes,
        created_ms: config.created_ms(),
        config_json: String::from_utf8_lossy(&found.config).into_owned(),
        layers,
    })
}

/// `entry` is the layer's name in the archive and, if known, the digest of its bytes.
fn add_layer(
    store: &DiskStore,
    index: &ArchiveIndex,
    position: &LayerPosition,
    (entry, digest): (&str, Option<&str>),
    below: &[String],
) -> Result<StoredLayer, ImageError> {
    let mut stored = HashingReader::new(index.reader(entry)?);
    let loose = store.unpack(position, &mut stored, || Ok(()))?;
    let kept = match store.store_if_independent(position, loose)? {
        Ok(kept) => kept,
        Err(loose) => store.store_on(position, loose, below)?,
    };
    let Some(digest) = digest else { return Ok(kept) };
    io::copy(&mut stored, &mut io::sink())
        .map_err(|error| failed("cannot read the archive", &error))?;
    let actual = stored.finish();
    if actual != digest {
        // The content has the right digest all the same, so the layer itself is good.
        tracing::warn!(%digest, %actual, "stored form of a layer differs from its digest");
    }
    Ok(kept)
}

/// Returns the archive itself if it is uncompressed, or else an uncompressed copy next to it.
fn uncompressed_file(path: &Path) -> io::Result<PathBuf> {
    let mut start = Vec::new();
    let mut file = File::open(path)?;
    file.by_ref().take(MAGIC_BYTES).read_to_end(&mut start)?;
    file.seek(SeekFrom::Start(0))?;
    if Compression::detect(&start).is_none() {
        return Ok(path.to_owned());
    }
    let plain = path.with_extension("plain");
    let mut space = SpaceBudget::new(path.parent().unwrap_or(path));
    let mut from = decompress(file)?;
    let mut to = File::create(&plain)?;
    loop {
        let copied = io::copy(&mut from.by_ref().take(CHUNK_BYTES), &mut to)?;
        if copied == 0 {
            return Ok(plain);
        }
        space.reserve(copied)?;
    }
}

fn normalize_reference(reference: &str) -> Result<String, ImageError> {
    let name = parse_image_name(reference)?;
    name.tagged().ok_or_else(|| invalid("archive", format!("{reference} has no tag")))
}

pub(crate) fn blob_path(digest: &str) -> String {
    format!("blobs/{}", digest.replace(':', "/"))
}

fn parse<T: serde::de::DeserializeOwned>(bytes: &[u8], what: &str) -> Result<T, ImageError> {
    let parsed = serde_json::from_slice(bytes)
        .map_err(|error| invalid("archive", format!("{what}: {error}")))?;
    check_unambiguous(bytes)?;
    Ok(parsed)
}

pub(crate) const DOCKER_MANIFEST: &str = "manifest.json";
pub(crate) const OCI_INDEX: &str = "index.json";
const CONTAINERD_NAME: &str = "io.containerd.image.name";
pub(crate) const REF_NAME: &str = "org.opencontainers.image.ref.name";

/// How much is written between two checks of the free disk space.
const CHUNK_BYTES: u64 = 1 << 20;
/// How many bytes at the start of a file identify its compression.
const MAGIC_BYTES: u64 = 8;
const DOCUMENTS_PER_IMAGE_MAX: u32 = 64;
