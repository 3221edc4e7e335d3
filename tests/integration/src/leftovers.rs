//! Checks that a removed service leaves no processes, mounts, links, layers or cgroups on a host.
//!
//! The baseline is what exists before the first task, so a bridge that the daemon keeps doesn't
//! count as a leftover.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::Result;

use crate::cleanup::{cgroups_of, mounts_below, processes_of};
use crate::host::Host;

/// The resources that tasks create on a host.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Leftovers {
    pub processes: usize,
    pub mounts: BTreeSet<PathBuf>,
    pub links: BTreeSet<String>,
    /// Layers of images, and parts of them.
    pub layers: BTreeSet<PathBuf>,
}

impl Leftovers {
    /// Takes a baseline once no layer is being transferred, for example for an image replica.
    ///
    /// # Errors
    /// Fails if the host does not come to rest.
    pub fn baseline(host: &Host) -> Result<Self> {
        let layers = host.data_dir().join("layers");
        crate::eventually("no layer to be on its way", crate::LONG, || {
            let now = Self::of(host)?;
            Ok(now.layers.iter().all(|path| path.starts_with(&layers)).then_some(now))
        })
    }

    /// Collects the processes, mounts, links and layers that are on the host now.
    ///
    /// # Errors
    /// Fails if the host's links cannot be listed.
    pub fn of(host: &Host) -> Result<Self> {
        let links = host.inside("ip", &["-o", "link", "show"])?.lines()?;
        let name = |line: &String| {
            let name = line.split(": ").nth(1).unwrap_or_default();
            name.split('@').next().unwrap_or_default().to_owned()
        };
        Ok(Self {
            processes: count_processes(host),
            mounts: mounts_below(host.folder()).into_iter().collect(),
            links: links.iter().map(name).collect(),
            layers: layers_of(host)?,
        })
    }
}

/// Leaves out one launcher, which a daemon starts for its first container and then keeps.
fn count_processes(host: &Host) -> usize {
    let pids = processes_of(host.folder());
    let is_launcher = |pid: &i32| {
        let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        line.starts_with(b"shoal\0shim-launcher\0")
    };
    pids.len() - usize::from(pids.iter().any(is_launcher))
}

fn layers_of(host: &Host) -> Result<BTreeSet<PathBuf>> {
    let mut found = BTreeSet::new();
    for dir in ["ingest", "trash", "layers", "layers/l"] {
        for entry in std::fs::read_dir(host.data_dir().join(dir))? {
            found.insert(entry?.path());
        }
    }
    Ok(found)
}

/// The cgroups in which the host's containers run now.
#[must_use]
pub fn cgroups(host: &Host) -> BTreeSet<PathBuf> {
    let pids = processes_of(host.folder());
    pids.into_iter().flat_map(cgroups_of).filter(|path| path.exists()).collect()
}
