//! Finds the sockets and spec files of plugins that Shoal does not manage.
//!
//! A plugin called NAME is `NAME.sock`, `NAME.spec` or `NAME.json` in one of the plugin
//! directories, or in a subdirectory called NAME. The first directory that has it wins.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use types::limits::PLUGINS_MAX;

use crate::address::PluginAddress;

/// The file that announces a plugin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PluginFile {
    pub(crate) path: PathBuf,
    /// Differs once the file has been replaced, as it is when the plugin restarts.
    version: (u64, i64, i64),
}

impl PluginFile {
    pub(crate) fn find(dirs: &[PathBuf], name: &str) -> Option<Self> {
        if name.contains('/') || types::validate_plugin_name("", name).is_err() {
            return None;
        }
        let mut places = dirs.iter().flat_map(|dir| [dir.clone(), dir.join(name)]);
        places.find_map(|dir| {
            EXTENSIONS.into_iter().find_map(|extension| {
                let path = dir.join(format!("{name}.{extension}"));
                let metadata = fs::metadata(&path).ok()?;
                let is_right = match extension {
                    "sock" => metadata.file_type().is_socket(),
                    _ => metadata.is_file(),
                };
                let version = (metadata.ino(), metadata.ctime(), metadata.ctime_nsec());
                is_right.then_some(Self { path, version })
            })
        })
    }

    pub(crate) fn address(&self) -> io::Result<PluginAddress> {
        let parse = match self.path.extension().and_then(|extension| extension.to_str()) {
            Some("spec") => PluginAddress::from_spec,
            Some("json") => PluginAddress::from_json,
            _ => return Ok(PluginAddress::Unix(self.path.clone())),
        };
        let mut bytes = Vec::new();
        File::open(&self.path)?.take(SPEC_BYTES_MAX + 1).read_to_end(&mut bytes)?;
        if bytes.len() as u64 > SPEC_BYTES_MAX {
            return Err(io::Error::other(format!("it is larger than {SPEC_BYTES_MAX} bytes")));
        }
        parse(&bytes).map_err(io::Error::other)
    }
}

/// Returns the names of the plugins that the directories announce.
pub(crate) fn list_names(dirs: &[PathBuf]) -> Vec<String> {
    let entries = dirs.iter().flat_map(|dir| entries_of(dir));
    let names = entries.filter_map(|path| {
        let name = path.file_name()?.to_str()?;
        let stem = name.rsplit_once('.').filter(|(_, extension)| EXTENSIONS.contains(extension));
        Some(stem.map_or(name, |(stem, _)| stem).to_owned())
    });
    let names = names.collect::<BTreeSet<String>>().into_iter();
    names.filter(|name| PluginFile::find(dirs, name).is_some()).take(PLUGINS_MAX).collect()
}

pub(crate) fn entries_of(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.take(ENTRIES_MAX).map(|entry| entry.path())
}

const EXTENSIONS: [&str; 3] = ["sock", "spec", "json"];
const SPEC_BYTES_MAX: u64 = 64 * 1024;
/// How many entries of a plugin directory are looked at.
const ENTRIES_MAX: usize = 1_024;
