//! Parses the options of `--output`, and rejects unsupported ones before the build starts.

use std::collections::BTreeMap;

use buildkit::proto::Exporter;
use buildkit::{BuildError, BuildJob};
use runtime::{Encoding, LayerCompression};
use types::ImageName;

use crate::Result;
use crate::options::{EPOCH_ATTR, takes_context_time};

/// The highest level of zstd. For gzip, anything above 9 means 9.
const LEVEL_MAX: u8 = 22;

/// Where an image goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Push {
    No,
    ByTag,
    /// No tag is written, and the client gets the digest.
    ByDigest,
}

pub(crate) struct ExportOptions {
    /// Fully qualified, each with a tag.
    pub(crate) names: Vec<String>,
    pub(crate) push: Push,
    /// Record the image on this node.
    pub(crate) stores: bool,
    /// Send a layout as one archive, rather than as a directory.
    pub(crate) is_archive: bool,
    pub(crate) rewrites_times: bool,
    /// Whether files get a directory for each platform. By default they do if there are several.
    pub(crate) splits_platforms: Option<bool>,
    pub(crate) encoding: Encoding,
}

pub(crate) fn check(job: &BuildJob) -> Result<()> {
    let mut directories = 0;
    for exporter in &job.exporters {
        let options = ExportOptions::parse(exporter)?;
        directories += usize::from(!options.is_archive);
        if directories > 1 {
            return Err(BuildError::new(
                "only one --output can have tar=false: copy the directory",
            ));
        }
    }
    Ok(())
}

/// `planned` is the time in the build plan, which may come from the Dockerfile.
pub(crate) fn check_epoch(job: &BuildJob, planned: Option<u32>) -> Result<()> {
    for exporter in &job.exporters {
        let has_time = epoch(job, exporter).or(planned).is_some() || takes_context_time(job);
        if ExportOptions::parse(exporter)?.rewrites_times && !has_time {
            return Err(BuildError::new(
                "--output rewrite-timestamp needs a time: set SOURCE_DATE_EPOCH",
            ));
        }
    }
    Ok(())
}

/// Returns `SOURCE_DATE_EPOCH`, in seconds.
pub(crate) fn epoch(job: &BuildJob, exporter: &Exporter) -> Option<u32> {
    let own = exporter.attrs.get("source-date-epoch").map(String::as_str);
    own.unwrap_or(job.attr(EPOCH_ATTR)).parse().ok()
}

impl ExportOptions {
    pub(crate) fn parse(Exporter { kind, attrs }: &Exporter) -> Result<Self> {
        let is_image = matches!(kind.as_str(), "moby" | "image");
        let is_layout = matches!(kind.as_str(), "docker" | "oci");
        if !is_image && !is_layout && !matches!(kind.as_str(), "local" | "tar") {
            let known = "use image, registry, local, tar, docker or oci";
            return Err(format!("--output type={kind} is not supported: {known}").into());
        }
        for (key, value) in attrs {
            let is_known = match key.as_str() {
                "push" | "push-by-digest" => is_image,
                "tar" => is_layout,
                "platform-split" => !is_image && !is_layout,
                key if SHARED_KEYS.contains(&key) => is_image || is_layout,
                key => annotation(key).is_some() || KEYS_WITHOUT_EFFECT.contains(&key),
            };
            if !is_known && value != "false" {
                return Err(format!("--output {key}={value} is not supported").into());
            }
        }
        let flag = |key, default| flag("--output", attrs, key, default);
        let names = attrs.get("name").map_or("", String::as_str).split(',');
        let names =
            names.filter(|name| !name.is_empty()).map(qualify).collect::<Result<Vec<_>>>()?;
        let push = match (flag("push", false)?, flag("push-by-digest", false)?) {
            (false, _) => Push::No,
            _ if names.is_empty() => {
                return Err(BuildError::new("pushing needs a name: add --tag"));
            }
            (true, false) => Push::ByTag,
            (true, true) => Push::ByDigest,
        };
        let mut encoding = parse_encoding("--output", attrs)?;
        if is_layout && !attrs.contains_key("compression") {
            encoding.compression = LayerCompression::None;
        }
        let splits = flag("platform-split", false)?;
        Ok(Self {
            names,
            push,
            stores: is_image && flag("store", true)? && push != Push::ByDigest,
            is_archive: flag("tar", true)?,
            rewrites_times: flag("rewrite-timestamp", false)?,
            splits_platforms: attrs.contains_key("platform-split").then_some(splits),
            encoding,
        })
    }

    /// Returns `true` if recording the image as it was built is all there is to do.
    pub(crate) fn only_stores(&self) -> bool {
        self.stores && self.push == Push::No && !self.rewrites_times
    }
}

/// The options of all exporters that produce an image.
const SHARED_KEYS: [&str; 5] =
    ["compression", "compression-level", "force-compression", "rewrite-timestamp", "store"];
/// Options that need no handling here. The daemon's settings decide which registries are insecure,
/// images always use OCI's media types, and they are always unpacked.
const KEYS_WITHOUT_EFFECT: [&str; 12] = [
    "name",
    "dest",
    "source-date-epoch",
    "buildinfo-attrs",
    "dangling-name-prefix",
    "load",
    "name-canonical",
    "oci-artifact",
    "oci-mediatypes",
    "prefer-image-digest",
    "registry.insecure",
    "unpack",
];

/// Returns whether the key annotates the index rather than the manifests, and the annotation's
/// name.
fn annotation(key: &str) -> Option<(bool, &str)> {
    match key.split_once('.')? {
        ("annotation" | "annotation-manifest", name) => Some((false, name)),
        ("annotation-index", name) => Some((true, name)),
        _ => None,
    }
}

/// As in BuildKit, a key without a value is on.
pub(crate) fn flag(
    option: &str,
    attrs: &BTreeMap<String, String>,
    key: &str,
    default: bool,
) -> Result<bool> {
    match attrs.get(key).map(|value| value.to_lowercase()).as_deref() {
        None => Ok(default),
        Some("" | "true" | "t" | "1") => Ok(true),
        Some("false" | "f" | "0") => Ok(false),
        Some(other) => Err(format!("{option} {key}={other}: use true or false").into()),
    }
}

pub(crate) fn parse_encoding(option: &str, attrs: &BTreeMap<String, String>) -> Result<Encoding> {
    let compression = match attrs.get("compression").map(String::as_str) {
        None | Some("gzip") => LayerCompression::Gzip,
        Some("zstd") => LayerCompression::Zstd,
        Some("uncompressed") => LayerCompression::None,
        Some(other) => {
            let known = "use gzip, zstd or uncompressed";
            return Err(format!("{option} compression={other} is not supported: {known}").into());
        }
    };
    let level = attrs.get("compression-level").map(|text| {
        let problem = || format!("{option} compression-level={text}: use 0 to {LEVEL_MAX}");
        text.parse().ok().filter(|level| *level <= LEVEL_MAX).ok_or_else(problem)
    });
    let mut encoding = Encoding {
        compression,
        level: level.transpose()?,
        is_forced: flag(option, attrs, "force-compression", false)?,
        ..Encoding::default()
    };
    for (key, value) in attrs {
        match annotation(key) {
            Some((true, name)) => encoding.index_annotations.insert(name.into(), value.clone()),
            Some((false, name)) => encoding.manifest_annotations.insert(name.into(), value.clone()),
            None => None,
        };
    }
    Ok(encoding)
}

fn qualify(name: &str) -> Result<String> {
    let tagged = ImageName::parse(name).ok().and_then(|name| name.tagged());
    let reads_as_id =
        |name: &String| docker_api::object::familiar_name(name).starts_with("sha256:");
    tagged.filter(|name| !reads_as_id(name)).ok_or_else(|| {
        format!("invalid tag {name:?}: use [registry/]name[:tag], with the name in lowercase")
            .into()
    })
}
