//! A build plan: a graph of steps, and the image that the last step becomes.
//!
//! Each step comes after its inputs. A step's serialized `Work` is part of its cache key, so fields
//! that must not affect the cache are skipped.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use serde_json::Value;

use crate::{Chmod, GitSource, ImageRequest, LineRange};

/// Index into [`BuildPlan::steps`].
pub type StepNumber = usize;

/// The name of the main context.
pub const CONTEXT: &str = "context";

#[derive(Clone, Debug, Default)]
pub struct BuildPlan {
    pub steps: Vec<BuildStep>,
    pub target: StepNumber,
    /// The image's configuration, with the history and the layers of its base.
    pub image: Value,
    /// Entries above those of the base.
    pub history: Vec<HistoryEntry>,
    /// Every planned instruction with its step, for the old builder's output.
    pub instructions: Vec<(String, Option<StepNumber>)>,
    /// Build arguments that the planned stages name.
    pub arguments: BTreeMap<String, BuildArg>,
    /// Build arguments that were given, but that nothing reads.
    pub unused_arguments: Vec<String>,
    /// Index of the target among the stages.
    pub stage: usize,
    /// `SOURCE_DATE_EPOCH` in seconds, from a build argument or an ARG above the first FROM.
    pub epoch: Option<u32>,
}

#[derive(Clone, Debug)]
pub struct BuildArg {
    pub value: String,
    pub description: String,
    pub lines: LineRange,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryEntry {
    pub created_by: String,
    pub has_layer: bool,
}

#[derive(Clone, Debug)]
pub struct BuildStep {
    /// Shown in the progress; empty for none.
    pub name: String,
    pub lines: Option<LineRange>,
    pub no_cache: bool,
    pub work: Work,
}

#[derive(Clone, Debug, Serialize)]
pub enum Work {
    Scratch,
    Image {
        #[serde(skip)]
        request: ImageRequest,
        id: String,
        /// The image's configuration.
        #[serde(skip)]
        document: Value,
    },
    /// Files of the client, of which only `paths` are needed; `.` is all.
    Context {
        name: String,
        paths: BTreeSet<String>,
    },
    /// One file from a web server.
    Download {
        url: String,
        name: String,
        checksum: String,
    },
    Git(GitSource),
    /// One file from a heredoc.
    Inline {
        name: String,
        content: String,
        mode: u32,
    },
    /// A new layer.
    Layer {
        #[serde(skip)]
        base: StepNumber,
        change: Change,
    },
}

#[derive(Clone, Debug, Serialize)]
pub enum Change {
    MakeDir {
        path: String,
        user: String,
        /// The time of the directories that change, in seconds.
        #[serde(skip_serializing_if = "Option::is_none")]
        epoch: Option<u32>,
    },
    /// Creates the directories of a VOLUME, where nothing exists yet.
    MakeVolumes {
        paths: Vec<String>,
    },
    Copy(Copy),
    Run(Run),
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct Copy {
    pub sources: Vec<Selection>,
    /// Absolute. With a slash at its end it is a directory.
    pub destination: String,
    pub chown: String,
    pub chmod: Option<Chmod>,
    /// The layer should not depend on those below it, unless that would damage their directories.
    #[serde(serialize_with = "serialize_link")]
    pub link: bool,
}

/// Cache keys include this. A result that was cached with `true` may have damaged directories.
fn serialize_link<S: serde::Serializer>(link: &bool, to: S) -> Result<S::Ok, S::Error> {
    if *link { to.serialize_str("if harmless") } else { to.serialize_bool(false) }
}

/// Files of another step.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Selection {
    #[serde(skip)]
    pub step: StepNumber,
    /// Absolute and clean.
    pub path: String,
    /// `path` is a pattern.
    pub wildcards: bool,
    /// `--parents`: a pattern below `path`, whose matches keep their directories.
    pub include: Option<String>,
    pub exclude: Vec<String>,
    /// Archives are unpacked.
    pub unpack: bool,
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct Run {
    pub args: Vec<String>,
    pub env: Vec<String>,
    #[serde(skip)]
    pub proxy_env: Vec<String>,
    pub workdir: String,
    pub user: String,
    pub hostname: String,
    pub mounts: Vec<Mount>,
    /// `none`, `host`, `container:ID` or the name of a network; empty for the default bridge.
    pub network: String,
    pub insecure: bool,
    /// CDI names, with `true` for a required one.
    pub devices: Vec<(String, bool)>,
}

#[derive(Clone, Debug, Serialize)]
pub struct Mount {
    pub target: String,
    pub read_only: bool,
    pub kind: MountKind,
}

#[derive(Clone, Debug, Serialize)]
pub enum MountKind {
    Bind(Selection),
    Cache {
        #[serde(skip)]
        id: String,
        #[serde(skip)]
        sharing: CacheSharing,
        ownership: Ownership,
        /// Its first content.
        seed: Option<Selection>,
    },
    Tmpfs {
        size_bytes: u64,
    },
    Secret {
        id: String,
        env: Option<String>,
        required: bool,
        file: Option<Ownership>,
    },
    Ssh {
        id: String,
        required: bool,
        ownership: Ownership,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CacheSharing {
    Shared,
    /// One user at a time; the others wait.
    Locked,
    /// One user at a time; the others get a directory of their own.
    Private,
}

#[derive(Clone, Copy, Debug, Serialize)]
pub struct Ownership {
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
}

impl Change {
    /// The files that it reads besides its base.
    #[must_use]
    pub fn sources(&self) -> Vec<&Selection> {
        match self {
            Self::MakeDir { .. } | Self::MakeVolumes { .. } => Vec::new(),
            Self::Copy(copy) => copy.sources.iter().collect(),
            Self::Run(run) => run.mounts.iter().filter_map(Mount::source).collect(),
        }
    }
}

impl Mount {
    fn source(&self) -> Option<&Selection> {
        match &self.kind {
            MountKind::Bind(source) => Some(source),
            MountKind::Cache { seed, .. } => seed.as_ref(),
            _ => None,
        }
    }
}

impl Work {
    #[must_use]
    pub fn inputs(&self) -> Vec<StepNumber> {
        let Self::Layer { base, change } = self else { return Vec::new() };
        change.sources().iter().map(|source| source.step).chain([*base]).collect()
    }
}

impl BuildPlan {
    /// Returns the first step whose result has more than `most` layers.
    #[must_use]
    pub fn first_step_deeper_than(&self, most: usize) -> Option<&BuildStep> {
        let mut depths: Vec<usize> = Vec::new();
        self.steps.iter().find(|step| {
            let depth = match &step.work {
                Work::Image { document, .. } => {
                    document["rootfs"]["diff_ids"].as_array().map_or(0, Vec::len)
                }
                Work::Layer { base, .. } => depths[*base] + 1,
                _ => 0,
            };
            depths.push(depth);
            depth > most
        })
    }

    /// All RUN steps.
    pub fn runs(&self) -> impl Iterator<Item = (&BuildStep, &Run)> {
        self.steps.iter().filter_map(|step| match &step.work {
            Work::Layer { change: Change::Run(run), .. } => Some((step, run)),
            _ => None,
        })
    }
}
