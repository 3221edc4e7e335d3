//! The result of a build before it is exported, and the final image configuration.
//!
//! All timestamps in an image come from its layers, so a fully cached build has the same image ID.

use std::any::Any;
use std::collections::BTreeMap;
use std::path::PathBuf;

use base::time::{format_rfc3339_ns, parse_rfc3339_ns};
use buildkit::{Artifact, BuildError};
use dockerfile::plan::BuildPlan;
use dockerfile::report::CallReport;
use runtime::StackImage;
use serde_json::{Value, json};

use crate::Result;
use crate::cache::StepResult;
use crate::tree::Tree;

pub(crate) enum BuildOutput {
    /// One variant for each platform, and never none.
    Image(Vec<BuiltImage>),
    Report(CallReport),
    Files(Tree),
}

/// The result of a build for one platform.
#[derive(Clone)]
pub(crate) struct BuiltImage {
    pub(crate) image: StackImage,
    /// The results of all steps, with the target's last. Empty if another node did the build.
    pub(crate) steps: Vec<StepResult>,
    /// `SOURCE_DATE_EPOCH`, in seconds.
    pub(crate) epoch: Option<u32>,
}

impl BuildOutput {
    pub(crate) fn of(artifact: &dyn Artifact) -> Result<&Self> {
        (artifact as &dyn Any)
            .downcast_ref()
            .ok_or_else(|| BuildError::new("the result does not belong to this builder"))
    }
}

impl Artifact for BuildOutput {
    fn metadata(&self) -> BTreeMap<String, String> {
        let entries = match self {
            Self::Image(variants) => {
                vec![("containerimage.config", variants[0].image.config_json.clone())]
            }
            Self::Report(CallReport { json, text, status }) => vec![
                ("result.json", format!("{json:#}")),
                ("result.txt", text.clone()),
                ("result.statuscode", status.to_string()),
                ("version", "1.0.0".into()),
            ],
            Self::Files(_) => Vec::new(),
        };
        entries.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
    }

    fn locate(&self, path: &str) -> Result<PathBuf> {
        match self {
            Self::Files(tree) => Ok(tree.locate(path)?),
            _ => Err(BuildError::new("the files of a build result can only be read with --output")),
        }
    }
}

/// The plan's image with its layers and history. `epoch_ns` replaces the times of this build.
pub(crate) fn configuration(plan: &BuildPlan, stack: &StepResult, epoch_ns: Option<u64>) -> Value {
    let mut image = plan.image.clone();
    let diff_ids = stack.snapshot.diff_ids();
    let mut history = image["history"].as_array().cloned().unwrap_or_default();
    // A history has an entry for each layer.
    let described = history.iter().filter(|entry| entry["empty_layer"] != true).count();
    history.extend(vec![json!({}); diff_ids.len().saturating_sub(described + stack.stamps.len())]);
    let of_base = image["created"].as_str().and_then(parse_rfc3339_ns);
    let mut times = stack.stamps.iter().map(|stamp| stamp.created_ns).peekable();
    let mut created_ns = times.peek().copied().or(of_base).unwrap_or(0);
    for entry in &plan.history {
        created_ns = created_ns.max(times.next_if(|_| entry.has_layer).unwrap_or(0));
        let created = format_rfc3339_ns(epoch_ns.unwrap_or(created_ns));
        let mut shown =
            json!({ "created": created, "created_by": entry.created_by, "comment": COMMENT });
        if !entry.has_layer {
            shown["empty_layer"] = true.into();
        }
        history.push(shown);
    }
    let fields = image.as_object_mut().into_iter();
    fields.for_each(|fields| fields.retain(|key, _| KEPT_FIELDS.contains(&key.as_str())));
    image["created"] = format_rfc3339_ns(epoch_ns.unwrap_or(created_ns)).into();
    image["history"] = history.into();
    image["rootfs"] = json!({ "type": "layers", "diff_ids": diff_ids });
    image.sort_all_objects();
    image
}

const COMMENT: &str = "buildkit.dockerfile.v0";
/// The base image's other fields describe how it was built, so they are dropped.
const KEPT_FIELDS: [&str; 5] = ["architecture", "os", "variant", "author", "config"];
