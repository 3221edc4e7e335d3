//! Parses `RUN --mount` options and fills in their defaults.
//!
//! `from` can't contain a variable, so the stage graph never depends on one.

use std::collections::BTreeMap;

use crate::error::suggestion;
use crate::flags::parse_bool;
use crate::plan::{CacheSharing, Mount, MountKind, Ownership, Selection};
use crate::scope::Scope;

/// A mount as it is written.
#[derive(Clone, Debug)]
pub(crate) struct MountSpec(Vec<(String, Option<String>)>);

/// A mount's options under their canonical names, with variables expanded.
pub(crate) struct MountOptions(BTreeMap<&'static str, String>);

impl MountSpec {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let mut is_quoted = false;
        let is_gap = |c: char| {
            is_quoted ^= c == '"';
            c == ',' && !is_quoted
        };
        let field = |field: &str| match field.trim_matches('"').split_once('=') {
            Some(("from", value)) if value.contains('$') => {
                Err("'from' doesn't support variable expansion, define alias stage instead"
                    .to_owned())
            }
            Some((key, value)) => Ok((key.to_lowercase(), Some(value.to_owned()))),
            None => Ok((field.to_lowercase(), None)),
        };
        text.split(is_gap).map(field).collect::<Result<_, _>>().map(Self)
    }

    pub(crate) fn expand(&self, scope: &mut Scope) -> Result<MountOptions, String> {
        let mut options = BTreeMap::new();
        for (key, written) in &self.0 {
            let known =
                KEYS.iter().find(|names| names.contains(&key.as_str())).map(|names| names[0]);
            let value = match (written, known) {
                (Some(value), _) => scope.expand(value)?,
                (None, Some("readonly" | "readwrite" | "required")) => "true".into(),
                (None, _) => return Err(format!("invalid field '{key}' must be a key=value pair")),
            };
            let unknown = || {
                let hint = suggestion(key, "", KEYS.concat());
                format!("unexpected key '{key}' in '{key}={value}'{hint}")
            };
            options.insert(known.ok_or_else(unknown)?, value);
        }
        let options = MountOptions(options);
        options.check()?;
        Ok(options)
    }
}

impl MountOptions {
    pub(crate) fn get(&self, key: &str) -> &str {
        self.0.get(key).map_or("", String::as_str)
    }

    pub(crate) fn kind(&self) -> String {
        self.0.get("type").map_or_else(|| "bind".into(), |kind| kind.to_lowercase())
    }

    /// `true` if it takes files of a stage, an image or a context.
    pub(crate) fn has_source(&self) -> bool {
        self.kind() == "bind" || !self.get("from").is_empty()
    }

    fn check(&self) -> Result<(), String> {
        let kind = self.kind();
        let Some((_, own)) = KINDS.iter().find(|(name, _)| *name == kind) else {
            let hint = suggestion(&kind, "", KINDS.map(|(name, _)| name));
            return Err(format!("unsupported mount type {kind:?}{hint}"));
        };
        let fits = |key: &str| own.split(' ').chain(COMMON_KEYS).any(|known| known == key);
        let unfit = self.0.keys().find(|key| !fits(key));
        unfit.map_or(Ok(()), |key| Err(format!("unexpected key '{key}' for mount type '{kind}'")))
    }

    /// `number` is its place among the step's ssh mounts.
    pub(crate) fn resolve(
        &self,
        scope: &Scope,
        source: Option<Selection>,
        number: usize,
    ) -> Result<Mount, String> {
        let first = |texts: &[&str]| {
            (*texts.iter().find(|text| !text.is_empty()).unwrap_or(&"")).to_owned()
        };
        let name_of = |path: &str| path.rsplit('/').next().unwrap_or_default().to_owned();
        let mut target = self.get("target").to_owned();
        let id = self.get("id");
        let required = self.get_bool("required")?.unwrap_or_default();
        let kind = match (self.kind().as_str(), source) {
            ("bind", Some(source)) => MountKind::Bind(source),
            ("cache", seed) => MountKind::Cache {
                id: first(&[id, &base::path::clean(&target)]),
                sharing: self.sharing()?,
                ownership: self.ownership(0o755)?,
                seed,
            },
            ("secret", _) => {
                let id = first(&[self.get("source"), id, &name_of(&target)]);
                let env = self.0.get("env").cloned();
                if id.is_empty() {
                    return Err("invalid secret mount. one of source, target required".into());
                }
                let is_file = !target.is_empty() || env.is_none();
                target = first(&[&target, &format!("/run/secrets/{}", name_of(&id))]);
                MountKind::Secret {
                    id,
                    env,
                    required,
                    file: is_file.then_some(self.ownership(0o400)?),
                }
            }
            ("ssh", _) => {
                target = first(&[&target, &format!("/run/buildkit/ssh_agent.{number}")]);
                MountKind::Ssh {
                    id: first(&[id, "default"]),
                    required,
                    ownership: self.ownership(0o600)?,
                }
            }
            _ => {
                MountKind::Tmpfs { size_bytes: self.value("size", types::parse_size)?.unwrap_or(0) }
            }
        };
        let target = scope.absolute(&target);
        if target == "/" {
            return Err("invalid mount target \"/\"".into());
        }
        let read_only =
            self.get_bool("readonly")?.or(self.get_bool("readwrite")?.map(|writable| !writable));
        Ok(Mount {
            target,
            read_only: read_only.unwrap_or(matches!(kind, MountKind::Bind(_))),
            kind,
        })
    }

    fn sharing(&self) -> Result<CacheSharing, String> {
        match self.get("sharing").to_lowercase().as_str() {
            "" | "shared" => Ok(CacheSharing::Shared),
            "locked" => Ok(CacheSharing::Locked),
            "private" => Ok(CacheSharing::Private),
            other => {
                Err(format!("unsupported sharing value {other:?}: use shared, locked or private"))
            }
        }
    }

    fn ownership(&self, mode: u32) -> Result<Ownership, String> {
        let number = |key, radix| self.value(key, |text| u32::from_str_radix(text, radix).ok());
        Ok(Ownership {
            uid: number("uid", 10)?.unwrap_or(0),
            gid: number("gid", 10)?.unwrap_or(0),
            mode: number("mode", 8)?.unwrap_or(mode),
        })
    }

    fn get_bool(&self, key: &str) -> Result<Option<bool>, String> {
        self.value(key, parse_bool)
    }

    fn value<T>(&self, key: &str, parse: impl Fn(&str) -> Option<T>) -> Result<Option<T>, String> {
        let read =
            |text: &String| parse(text).ok_or_else(|| format!("invalid value for {key}: {text}"));
        self.0.get(key).map(read).transpose()
    }
}

const KEYS: [&[&str]; 14] = [
    &["type"],
    &["from"],
    &["source", "src"],
    &["target", "dst", "destination"],
    &["readonly", "ro"],
    &["readwrite", "rw"],
    &["id"],
    &["sharing"],
    &["required"],
    &["size"],
    &["mode"],
    &["uid"],
    &["gid"],
    &["env"],
];
const COMMON_KEYS: [&str; 5] = ["type", "target", "id", "readonly", "readwrite"];
const KINDS: [(&str, &str); 5] = [
    ("bind", "from source"),
    ("cache", "from source sharing mode uid gid"),
    ("tmpfs", "size"),
    ("secret", "source required env mode uid gid"),
    ("ssh", "required mode uid gid"),
];
