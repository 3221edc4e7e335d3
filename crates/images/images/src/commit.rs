//! Creates images from a container's writable layer (`commit`) or from a tar archive (`import`).
//!
//! It writes their configuration and history. The new layer enters the store through the same code
//! as a pulled layer.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Write};
use std::sync::Arc;

use base::time::format_rfc3339_ns;
use bytes::Bytes;
use clock::now_ms;
use futures::future::BoxFuture;
use interfaces::runtime::{BoxStream, ImageRecord};
use registry::digest_of;
use registry::parse_image_name;
use registry::platform::architecture;
use registry::{DOCUMENT_BYTES_MAX, ImageConfig};
use safefs::Root;
use serde_json::{Map, Value, json};
use tokio::sync::mpsc;

use crate::ImageStore;
use crate::StoredImage;
use crate::chunks::ChunkReader;
use crate::chunks::{INPUT_CHUNKS_MAX, feed};
use crate::error::{ImageError, blocking, failed, invalid, refused};
use crate::gc::{GcGuard, pause_gc, request_gc};
use crate::pack::write_container_layer;
use crate::store::DiskStore;
use crate::store::layers::{StagedLayer, layer_positions};

/// The settings of an image to create.
#[derive(Clone, Debug, Default)]
pub struct NewImage {
    /// The image's name. The tag defaults to `latest`.
    pub reference: Option<String>,
    /// The `config` object of its configuration.
    pub config: Value,
    /// Dockerfile instructions to apply to `config`.
    pub changes: Vec<String>,
    pub author: String,
    pub comment: String,
    /// `os[/architecture[/variant]]`. If empty, that of the container's image or of this machine.
    pub platform: String,
}

impl ImageStore {
    /// Creates an image from a container's writable layer, which is at `upper`. Blocks.
    ///
    /// `base_id` and `layers` are the container's image and its layers. `command` goes into the
    /// history.
    pub fn commit_layer(
        &self,
        _kept: &GcGuard,
        mut draft: ImageDraft,
        base_id: &str,
        layers: Vec<String>,
        command: &[String],
        upper: Root,
    ) -> Result<ImageRecord, ImageError> {
        let store = &self.inner.disk;
        let base = match store.find(base_id)? {
            Some(image) => {
                serde_json::from_str(&image.config_json).map_err(|e| failed(STEP, &e))?
            }
            // The image was removed by force, so only its layers are left.
            None => {
                let ids = layers.iter().map(|name| store.digest_of_layer(name));
                json!({ "rootfs": { "diff_ids": ids.collect::<Result<Vec<_>, _>>()? } })
            }
        };
        draft.history_entry.insert("created_by".into(), command.join(" ").into());
        draft.record(store, &base, layers, repack(store, |out| write_container_layer(upper, out))?)
    }

    /// Creates a single-layer image from a tar archive, which may be compressed.
    pub fn import_image(
        &self,
        archive: BoxStream<io::Result<Bytes>>,
        new: NewImage,
    ) -> BoxFuture<'_, Result<ImageRecord, ImageError>> {
        Box::pin(async move {
            let draft = ImageDraft::new(new)?;
            let kept = pause_gc(&self.inner).await;
            let store = Arc::clone(&self.inner.disk);
            let (sender, receiver) = mpsc::channel(INPUT_CHUNKS_MAX);
            let unpacked =
                blocking(STEP, move || store.unpack_any(&mut ChunkReader::new(receiver)));
            // Record the image only after this wait. If the caller is dropped, the reader
            // sees the end of the input, and would accept a truncated archive.
            let ((), unpacked) = tokio::join!(feed(archive, sender), unpacked);
            let store = Arc::clone(&self.inner.disk);
            let created = blocking(STEP, move || {
                let _kept = kept;
                draft.record(&store, &Value::Null, Vec::new(), unpacked?)
            })
            .await;
            request_gc(&self.inner);
            created
        })
    }
}

/// Writes a layer's archive on one thread while unpacking it on another.
pub(crate) fn repack(
    store: &DiskStore,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send,
) -> Result<(StagedLayer, String), ImageError> {
    let (mut reader, writer) = io::pipe().map_err(|error| failed(STEP, &error))?;
    std::thread::scope(|scope| {
        let writing = scope.spawn(|| {
            let mut out = BufWriter::with_capacity(BUFFER_BYTES, writer);
            write(&mut out).and_then(|()| out.flush())
        });
        let unpacked = store.unpack_any(&mut reader);
        drop(reader);
        match writing.join() {
            Ok(Err(error)) if unpacked.is_ok() || error.kind() != io::ErrorKind::BrokenPipe => {
                Err(failed(STEP, &error))
            }
            Ok(_) => unpacked,
            Err(_) => Err(refused(STEP, "reading the layer was interrupted")),
        }
    })
}

/// A new image's settings, validated before any file is read.
pub struct ImageDraft {
    references: Vec<String>,
    /// The configuration fields that replace those of the base image.
    fields: Map<String, Value>,
    history_entry: Map<String, Value>,
}

impl ImageDraft {
    pub fn new(new: NewImage) -> Result<Self, ImageError> {
        let tagged = |name: &String| {
            let digest = || invalid("tag", format!("`{name}` has a digest: use a tag"));
            parse_image_name(name)?.tagged().ok_or_else(digest)
        };
        let references = new.reference.iter().map(tagged).collect::<Result<_, _>>()?;
        let mut config = new.config.as_object().cloned().unwrap_or_default();
        dockerfile::apply_changes(&mut config, &new.changes)
            .map_err(|problem| invalid("changes", problem))?;
        let empty = [Value::Null, json!(""), json!(false), json!([]), json!({})];
        config.retain(|key, value| CONFIG_FIELDS.contains(&key.as_str()) && !empty.contains(value));
        let created = format_rfc3339_ns(now_ms().saturating_mul(1_000_000));
        let texts = [("created", created), ("author", new.author), ("comment", new.comment)];
        let texts = texts.into_iter().filter(|(_, text)| !text.is_empty());
        let history_entry: Map<String, Value> =
            texts.map(|(key, text)| (key.into(), text.into())).collect();
        let mut fields = history_entry.clone();
        fields.insert("config".into(), config.into());
        let parts: Vec<&str> = new.platform.split_terminator('/').collect();
        if parts.len() > PLATFORM.len()
            || parts.contains(&"")
            || parts.first().is_some_and(|os| *os != "linux")
        {
            return Err(invalid(
                "platform",
                format!("{:?} is not a platform such as linux/amd64", new.platform),
            ));
        }
        fields.extend(PLATFORM.into_iter().zip(parts).map(|(key, part)| (key.into(), part.into())));
        Ok(Self { references, fields, history_entry })
    }

    /// Records an image with the new layer on top of `layers`, whose configuration is `base`.
    fn record(
        self,
        store: &DiskStore,
        base: &Value,
        mut layers: Vec<String>,
        (staged, diff_id): (StagedLayer, String),
    ) -> Result<ImageRecord, ImageError> {
        let mut diff_ids = base["rootfs"]["diff_ids"].as_array().cloned().unwrap_or_default();
        // A history has an entry for each layer.
        let mut history =
            base["history"].as_array().cloned().unwrap_or_else(|| vec![json!({}); layers.len()]);
        diff_ids.push(diff_id.into());
        history.push(self.history_entry.into());
        let mut document = json!({
            "os": "linux", "architecture": architecture(), "history": history,
            "rootfs": { "type": "layers", "diff_ids": diff_ids },
        });
        let inherited =
            PLATFORM.iter().filter_map(|key| Some(((*key).to_owned(), base.get(key)?.clone())));
        inherited.chain(self.fields).for_each(|(key, value)| document[key] = value);
        let config_json = document.to_string();
        if config_json.len() as u64 > DOCUMENT_BYTES_MAX {
            return Err(invalid("changes", format!("more than {DOCUMENT_BYTES_MAX} bytes")));
        }
        let config = ImageConfig::parse(config_json.as_bytes())?;
        let position =
            layer_positions(&config.rootfs.diff_ids).pop().expect("a layer has just been added");
        let layer = match store.store_if_independent(&position, staged)? {
            Ok(kept) => kept,
            Err(staged) => store.store_on(&position, staged, &layers)?,
        };
        layers.push(layer.name);
        let image = store.add_image(StoredImage {
            variants: BTreeMap::new(),
            id: digest_of(config_json.as_bytes()),
            references: self.references,
            digests: Vec::new(),
            created_ms: config.created_ms(),
            architecture: config.architecture,
            os: config.os,
            size_bytes: store.size_of(&layers),
            config_json,
            layers,
        })?;
        Ok(image.to_record())
    }
}

const STEP: &str = "cannot create the image";
const PLATFORM: [&str; 3] = ["os", "architecture", "variant"];
/// The settings that an image can have. Others, such as the host name, belong to the container.
const CONFIG_FIELDS: [&str; 13] = [
    "User",
    "ExposedPorts",
    "Env",
    "Entrypoint",
    "Cmd",
    "Volumes",
    "WorkingDir",
    "Labels",
    "StopSignal",
    "ArgsEscaped",
    "Healthcheck",
    "OnBuild",
    "Shell",
];
/// The capacity of a pipe.
const BUFFER_BYTES: usize = 64 * 1024;
