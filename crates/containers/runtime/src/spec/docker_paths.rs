//! Substitutes Shoal's socket and directories when a container mounts Docker's on a node without
//! Docker.
//!
//! Dashboards, proxies and log or metrics collectors mount these paths. If such a path does exist
//! on the host, it is used as it is.

use std::path::{Path, PathBuf};

use super::mounts::Sources;

/// The paths under which stack files mount Docker's socket.
const SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];
const ROOT: &str = "/var/lib/docker";

/// One of Shoal's paths, mounted in place of Docker's.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct FolderMount {
    pub(super) source: PathBuf,
    /// The path below the mount's target.
    pub(super) at: &'static str,
    /// Mount it read-only, whatever the user asked for.
    pub(super) read_only: bool,
}

/// Returns the mounts that replace the missing path `source`: first the one for the path itself,
/// then those inside it. The result is empty if there is no substitute.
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

/// A subdirectory of the data directory.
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
