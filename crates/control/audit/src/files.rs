//! Names the trail's files, and decides which of them to keep.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use base::{Millis, Timestamp};
use serde::{Deserialize, Serialize};
use types::audit::AuditClass;

const DAY: Millis = Millis::from_secs(86_400);
/// The most that one request between managers carries, so that it also fits a slow link.
const PART_BYTES_MAX: u64 = 128 << 10;
const CHANGE_BYTES_MAX: u64 = 512 << 20;
const ACCESS_BYTES_MAX: u64 = 128 << 20;
const REFUSAL_BYTES_MAX: u64 = 32 << 20;

/// The length of each file.
pub type Listing = BTreeMap<FileName, u64>;

/// Names sort by the age of their records.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct FileName {
    /// The time of its first record. All others are from the same day, in UTC.
    pub(crate) start: u64,
    pub(crate) class: AuditClass,
    pub(crate) random: u64,
}

pub(crate) fn day_of(time: Timestamp) -> u64 {
    time.0 / DAY.0
}

impl FileName {
    pub(crate) fn day(&self) -> u64 {
        day_of(Timestamp(self.start))
    }

    pub(crate) fn path_in(&self, dir: &Path) -> PathBuf {
        dir.join(self.to_string())
    }

    fn parse(text: &str) -> Option<Self> {
        let (class, rest) = text.strip_suffix(".jsonl")?.split_once('-')?;
        let (start, random) = rest.split_once('-')?;
        let name = Self {
            start: start.parse().ok()?,
            class: AuditClass::ALL.into_iter().find(|it| it.name() == class)?,
            random: u64::from_str_radix(random, 16).ok()?,
        };
        (name.to_string() == text).then_some(name)
    }
}

impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{:016x}.jsonl", self.class.name(), self.start, self.random)
    }
}

impl From<FileName> for String {
    fn from(name: FileName) -> Self {
        name.to_string()
    }
}

impl TryFrom<String> for FileName {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Self::parse(&text).ok_or("is no file of the audit trail")
    }
}

/// Each class keeps its newest files, up to its own size. For example, a gigabyte of refusals
/// leaves only their last 32 MiB, and all changes.
#[must_use]
pub fn kept_files(all: &Listing, now: Timestamp, retention: Millis) -> Listing {
    let mut used = [0_u64; AuditClass::ALL.len()];
    let mut fits = |name: &FileName, length: u64| {
        let used = &mut used[name.class as usize];
        *used = used.saturating_add(length);
        *used
            <= match name.class {
                AuditClass::Change => CHANGE_BYTES_MAX,
                AuditClass::Access => ACCESS_BYTES_MAX,
                AuditClass::Refusal => REFUSAL_BYTES_MAX,
            }
    };
    let recent = all.iter().rev().filter(|(name, _)| name.day() >= day_of(now - retention));
    let kept = recent.filter(|(name, length)| fits(name, **length));
    kept.map(|(name, length)| (name.clone(), *length)).collect()
}

pub(crate) fn list(dir: &Path) -> io::Result<Listing> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Listing::new()),
        entries => entries?,
    };
    // A file may be pruned meanwhile.
    let described = |entry: fs::DirEntry| {
        Some((FileName::parse(entry.file_name().to_str()?)?, entry.metadata().ok()?.len()))
    };
    entries.filter_map(|entry| entry.map(described).transpose()).collect()
}

pub(crate) fn read_part(path: &Path, offset: u64) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(offset))?;
    let mut bytes = Vec::new();
    file.take(PART_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Returns `false`, and writes nothing, unless the file ends at `offset`. All copies of a file must
/// have the same bytes at each offset.
pub(crate) fn append_at(path: &Path, offset: u64, bytes: &[u8]) -> io::Result<bool> {
    let dir = path.parent().unwrap_or(path);
    // A node that has left its cluster must not get the parent directory back.
    match fs::DirBuilder::new().mode(0o700).create(dir) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }

    let mut file = File::options().append(true).create(true).mode(0o600).open(path)?;
    if file.metadata()?.len() != offset {
        return Ok(false);
    }
    file.write_all(bytes)?;
    file.sync_data()?;
    if offset == 0 {
        File::open(dir)?.sync_all()?;
    }
    Ok(true)
}
