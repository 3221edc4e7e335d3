//! What stands in for docker's own files on a node where docker does not run.
//!
//! Owns: the paths that dashboards and collectors of logs and figures mount, and what they see.
//! Does not know: how anything is mounted.
//! Invariant: where docker has such a path, that one is meant.

use std::path::{Path, PathBuf};

use super::mounts::Sources;

/// The paths of docker's socket in stack files of dashboards and proxies.
const SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];
const ROOT: &str = "/var/lib/docker";

/// One of our folders in the place of docker's.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct FolderMount {
    pub(super) source: PathBuf,
    /// Below the mount's target.
    pub(super) at: &'static str,
    /// Whatever the mount says.
    pub(super) read_only: bool,
}

/// Returns the mounts that replace `source`, which does not exist: first the one for the path
/// itself, then those inside it. Empty when nothing stands in for it.
pub(super) fn stand_in(source: &str, sources: &dyn Sources) -> Vec<FolderMount> {
    let shown = |source, at, read_only| FolderMount { source, at, read_only };
    if SOCKETS.contains(&source) {
        return vec![shown(sources.api(), "", false)];
    }
    let Ok(below) = Path::new(source).strip_prefix(ROOT) else { return Vec::new() };
    let (data, view) = (sources.data(), sources.data().join(VIEW));
    let logs = || data.join(crate::CONTAINERS_DIR);
    match below.to_str() {
        Some("") => vec![
            shown(view, "", false),
            shown(data.join("volumes"), "volumes", false),
            shown(logs(), "containers/.shoal", true),
        ],
        Some("containers") => {
            vec![shown(view.join("containers"), "", false), shown(logs(), ".shoal", true)]
        }
        // Volumes have docker's own layout, down to the files of each.
        Some(_) if below.starts_with("volumes") => vec![shown(data.join(below), "", false)],
        _ => Vec::new(),
    }
}

/// In the data directory.
pub(crate) const VIEW: &str = "docker";

#[cfg(test)]
mod tests {
    use super::super::mounts::tests::Here;
    use super::*;

    #[test]
    fn dockers_paths_are_the_nodes_own() {
        for (source, expected) in [
            ("/var/run/docker.sock", vec![("/dev/null", "")]),
            ("/run/docker.sock", vec![("/dev/null", "")]),
            ("/run/other.sock", vec![]),
            ("/var/lib/docker/volumes", vec![("/d/volumes", "")]),
            ("/var/lib/docker/volumes/web/_data", vec![("/d/volumes/web/_data", "")]),
            (
                "/var/lib/docker/containers/",
                vec![("/d/docker/containers", ""), ("/d/containers", ".shoal")],
            ),
            (
                "/var/lib/docker",
                vec![
                    ("/d/docker", ""),
                    ("/d/volumes", "volumes"),
                    ("/d/containers", "containers/.shoal"),
                ],
            ),
            ("/var/lib/docker/overlay2", vec![]),
            ("/var/lib/dockers", vec![]),
        ] {
            let found = stand_in(source, &Here);
            let found: Vec<(&str, &str)> =
                found.iter().map(|shown| (shown.source.to_str().unwrap(), shown.at)).collect();
            assert_eq!(found, expected, "{source}");
        }
    }
}
