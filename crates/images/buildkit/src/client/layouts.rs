//! The client's side of OCI layouts: local caches, contexts, and outputs with `tar=false`.
//!
//! The daemon only reads and writes blobs. A blob gets its name once its digest is verified, and
//! the index is written last, so an interrupted build leaves the previous content usable.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::{StreamExt, TryStreamExt};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tonic::Status;

use super::BuildOptions;
use super::services::offered;
use crate::content::{CACHE_DESCRIPTOR_KEY, COMMIT, IMAGE_DESCRIPTOR_KEY, OUTPUT_STORE};
use crate::grpc::{self, Call, Reply};
use crate::proto::{Empty, Exporter, ReadContentRequest, ReadContentResponse, WriteContentRequest};
use crate::{BuildError, method};

/// Looks up the manifests of the caches to import, and checks what is to be written.
pub(super) async fn prepare(options: &mut BuildOptions) -> Result<(), BuildError> {
    // The response has room for only one descriptor of each kind.
    if local(&options.cache.exports).count() > 1 {
        return Err(BuildError::new("--cache-to type=local can only be given once"));
    }
    if options.exporters.iter().filter(|it| is_directory(it)).count() > 1 {
        return Err(BuildError::new("--output with tar=false can only be given once"));
    }
    // The descriptor in the response is that of the last exporter.
    options.exporters.sort_by_key(is_directory);
    let mut imports = Vec::new();
    for mut cache in std::mem::take(&mut options.cache.imports) {
        if cache.kind == "local" && !cache.attrs.contains_key("digest") {
            let all = read_index(Path::new(attr(&cache, "src"))).await?;
            let found = all.iter().find(|it| it["annotations"][TAG] == cache_tag(&cache));
            // On the first build there is nothing to import.
            let Some(digest) = found.and_then(|it| it["digest"].as_str()) else { continue };
            cache.attrs.insert("digest".into(), digest.into());
        }
        imports.push(cache);
    }
    options.cache.imports = imports;

    for (key, value) in &mut options.attrs {
        if let Some(location) = value.strip_prefix("oci-layout://")
            && key.starts_with("context:")
        {
            let (dir, digest) = resolve_context(location).await?;
            let store = format!("layout-{}", options.layouts.len());
            *value = format!("oci-layout://{store}@{digest}");
            options.layouts.insert(format!("oci:{store}"), dir);
        }
    }
    Ok(())
}

/// Turns `DIR[:TAG][@DIGEST]` into the directory and the digest of a manifest or an index.
async fn resolve_context(location: &str) -> Result<(PathBuf, String), BuildError> {
    let (rest, digest) = split_suffix(location, '@');
    let (dir, tag) = split_suffix(rest, ':');
    let wanted = tag.unwrap_or("latest");

    let all = read_index(Path::new(dir)).await?;
    let only = all.first().filter(|_| tag.is_none() && all.len() == 1);
    let entry = all.iter().find(|it| it["annotations"][TAG] == wanted).or(only);
    match digest.or_else(|| entry?["digest"].as_str()) {
        Some(digest) => Ok((dir.into(), digest.to_owned())),
        None => {
            Err(format!("--build-context: {dir}/{INDEX} lists no image tagged {wanted}").into())
        }
    }
}

/// Splits at a separator in the last component of a path.
fn split_suffix(path: &str, separator: char) -> (&str, Option<&str>) {
    let parts = path.rsplit_once(separator).filter(|(_, suffix)| !suffix.contains('/'));
    parts.map_or((path, None), |(rest, suffix)| (rest, Some(suffix)))
}

pub(super) async fn read_blob(options: &BuildOptions, call: Call) -> Result<Reply, Status> {
    let store = grpc::value(call.headers(), method::STORE);
    let context = options.layouts.get(&store).map(PathBuf::as_path);
    let dir = offered(context.or(cache_dir(&options.cache.imports, "src", &store)))?;
    let ReadContentRequest { digest } = grpc::request(call).await?;
    let file = tokio::fs::File::open(blob_path(dir, &digest)?).await?;
    let chunks = grpc::read_data(file).map_ok(|chunk| ReadContentResponse { data: chunk.data });
    Ok(grpc::replies(chunks.boxed()))
}

pub(super) async fn write_blob(options: &BuildOptions, call: Call) -> Result<Reply, Status> {
    let dir = offered(match grpc::value(call.headers(), method::STORE).as_str() {
        OUTPUT_STORE => output(options).map(|it| Path::new(attr(it, "dest"))),
        store => cache_dir(&options.cache.exports, "dest", store),
    })?;
    let failed = |error: io::Error| Status::unknown(format!("{}: {error}", dir.display()));
    tokio::fs::create_dir_all(dir.join(BLOBS)).await.map_err(failed)?;
    let partial = PartialFile::new(dir);
    let mut file = tokio::fs::File::create(&partial.0).await.map_err(failed)?;
    let mut hash = ring::digest::Context::new(&ring::digest::SHA256);
    let mut requests = grpc::requests::<WriteContentRequest>(call);
    let mut expected = None;
    while let Some(request) = requests.message().await? {
        hash.update(&request.data);
        file.write_all(&request.data).await.map_err(failed)?;
        expected = (request.action == COMMIT).then_some(request.expected);
    }
    file.flush().await.map_err(failed)?;
    let actual = format!("sha256:{}", crate::hex(hash.finish().as_ref()));
    if expected.as_ref() != Some(&actual) {
        return Err(Status::data_loss("a blob does not match its digest"));
    }
    tokio::fs::rename(&partial.0, blob_path(dir, &actual)?).await.map_err(failed)?;
    Ok(grpc::reply(Empty {}))
}

/// Adds the manifests that the build has written to the indexes of their directories.
pub(super) async fn write_indexes(
    options: &BuildOptions,
    response: &BTreeMap<String, String>,
) -> Result<(), BuildError> {
    let parse = |bytes: &[u8]| {
        let descriptor = serde_json::from_slice::<serde_json::Map<_, _>>(bytes);
        descriptor.map(Value::Object).map_err(BuildError::new)
    };
    if let Some((cache, text)) =
        local(&options.cache.exports).next().zip(response.get(CACHE_DESCRIPTOR_KEY))
    {
        let mut entry = parse(text.as_bytes())?;
        entry["annotations"] = json!({ TAG: cache_tag(cache) });
        add_to_index(Path::new(attr(cache, "dest")), vec![entry]).await?;
    }
    if let Some((exporter, text)) = output(options).zip(response.get(IMAGE_DESCRIPTOR_KEY)) {
        let descriptor = parse(&STANDARD.decode(text).map_err(BuildError::new)?)?;
        let entry = |name: &str| {
            let mut entry = descriptor.clone();
            entry["annotations"] = match name.rsplit_once(':') {
                Some((_, tag)) => json!({ TAG: tag, "io.containerd.image.name": name }),
                None => json!({ TAG: "latest" }),
            };
            entry
        };
        let names = response.get("image.name").map_or("", String::as_str).split(',');
        add_to_index(Path::new(attr(exporter, "dest")), names.map(entry).collect()).await?;
    }
    Ok(())
}

/// Replaces the entries that have the same tags, and keeps the others.
async fn add_to_index(dir: &Path, entries: Vec<Value>) -> Result<(), BuildError> {
    let mut all = read_index(dir).await?;
    all.retain(|old| entries.iter().all(|new| new["annotations"][TAG] != old["annotations"][TAG]));
    all.extend(entries);
    let index = json!({ "schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": all });
    let partial = PartialFile::new(dir);
    let written = async {
        tokio::fs::write(dir.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#).await?;
        tokio::fs::write(&partial.0, index.to_string()).await?;
        tokio::fs::rename(&partial.0, dir.join(INDEX)).await
    };
    written.await.map_err(|error| format!("cannot write to {}: {error}", dir.display()).into())
}

/// Returns the index's manifests, or none if there is no index.
async fn read_index(dir: &Path) -> Result<Vec<Value>, BuildError> {
    let path = dir.join(INDEX);
    let failed = |error: io::Error| format!("cannot read {}: {error}", path.display());
    let bytes = match tokio::fs::read(&path).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        bytes => bytes.map_err(failed)?,
    };
    let index: Value = serde_json::from_slice(&bytes).map_err(|error| failed(error.into()))?;
    Ok(index["manifests"].as_array().cloned().unwrap_or_default())
}

fn attr<'a>(exporter: &'a Exporter, key: &str) -> &'a str {
    exporter.attrs.get(key).map_or("", String::as_str)
}

fn cache_tag(cache: &Exporter) -> &str {
    cache.attrs.get("tag").map_or("latest", String::as_str)
}

fn local(caches: &[Exporter]) -> impl Iterator<Item = &Exporter> {
    caches.iter().filter(|cache| cache.kind == "local")
}

/// Returns the directory behind a store's ID, if the user has named it.
fn cache_dir<'a>(caches: &'a [Exporter], key: &str, store: &str) -> Option<&'a Path> {
    let wanted = store.strip_prefix("local:")?;
    local(caches).map(|cache| attr(cache, key)).find(|dir| *dir == wanted).map(Path::new)
}

/// Returns `true` if the exporter writes an image as a directory.
#[must_use]
pub fn is_directory(exporter: &Exporter) -> bool {
    matches!(exporter.kind.as_str(), "oci" | "docker")
        && matches!(attr(exporter, "tar").to_lowercase().as_str(), "false" | "f" | "0")
}

fn output(options: &BuildOptions) -> Option<&Exporter> {
    options.exporters.iter().find(|it| is_directory(it))
}

/// The digest comes from the daemon, so it must not be able to name another file.
fn blob_path(dir: &Path, digest: &str) -> Result<PathBuf, Status> {
    let is_hex = |hex: &&str| hex.len() == 64 && hex.bytes().all(|byte| byte.is_ascii_hexdigit());
    let hex = digest.strip_prefix("sha256:").filter(is_hex);
    Ok(dir.join(BLOBS).join(hex.ok_or_else(|| Status::invalid_argument("invalid digest"))?))
}

/// A file that is removed unless it has been renamed.
struct PartialFile(PathBuf);

impl PartialFile {
    fn new(dir: &Path) -> Self {
        Self(dir.join(format!(".partial-{}", crate::random_id())))
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

const BLOBS: &str = "blobs/sha256";
const INDEX: &str = "index.json";
const INDEX_TYPE: &str = "application/vnd.oci.image.index.v1+json";
const TAG: &str = "org.opencontainers.image.ref.name";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_blobs_in_named_directories_are_offered() {
        let attrs = [("src".to_owned(), "cache".to_owned())].into();
        let caches = [Exporter { kind: "local".into(), attrs }];
        assert_eq!(cache_dir(&caches, "src", "local:cache"), Some(Path::new("cache")));
        assert_eq!(cache_dir(&caches, "src", "local:other"), None);
        assert!(blob_path(Path::new("cache"), &crate::digest(b"")).is_ok());
        assert!(blob_path(Path::new("cache"), "sha256:../../index.json").is_err());
    }
}
