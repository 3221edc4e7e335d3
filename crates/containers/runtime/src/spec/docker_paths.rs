//! Substitutes Shoal's socket and directories when a container mounts Docker's on a node without
//! Docker.
//!
//! Dashboards, proxies and log or metrics collectors mount these paths. If such a path does exist
//! on the host, it is used as it is.

use std::path::{Path, PathBuf};

use types::writable_data::DOCKER_SOCKETS;

use super::mounts::MountSources;

const DOCKER_ROOT: &str = "/var/lib/docker";

/// One of Shoal's paths, mounted in place of Docker's.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SubstituteMount {
    pub(super) source: PathBuf,
    /// The path below the mount's target.
    pub(super) subpath: &'static str,
    /// Mount it read-only, whatever the user asked for.
    pub(super) read_only: bool,
}

/// Returns `true` if a container can mount this path even though the host doesn't have it.
#[must_use]
pub fn has_substitute(source: &str) -> bool {
    let below = Path::new(source).strip_prefix(DOCKER_ROOT).ok().and_then(Path::to_str);
    DOCKER_SOCKETS.contains(&source) || matches!(below, Some("" | "containers" | "volumes"))
}

/// Returns `true` if the host has this path for a reason other than Shoal's own link. That link may
/// lead to another daemon on the same host.
pub(super) fn exists_on_host(source: &str) -> bool {
    let path = Path::new(source);
    let leads_to_shoal = || path.read_link().is_ok_and(|to| to.ends_with(crate::API_SOCKET));
    path.exists() && !(DOCKER_SOCKETS.contains(&source) && leads_to_shoal())
}

/// Returns Shoal's path for one inside Docker's volumes.
pub(crate) fn volume_path(source: &str, data_dir: &Path) -> Option<PathBuf> {
    let below = Path::new(source).strip_prefix(DOCKER_ROOT).ok()?;
    below.starts_with("volumes").then(|| data_dir.join(below))
}

/// Returns the mounts that replace the missing path `source`: first the one for the path itself,
/// then those inside it. The result is empty if there is no substitute.
pub(super) fn substitute(source: &str, sources: &dyn MountSources) -> Vec<SubstituteMount> {
    let shown = |source, subpath, read_only| SubstituteMount { source, subpath, read_only };
    if DOCKER_SOCKETS.contains(&source) {
        return vec![shown(sources.api_socket(), "", false)];
    }
    let Ok(below) = Path::new(source).strip_prefix(DOCKER_ROOT) else { return Vec::new() };
    let data = sources.data_dir();
    let view = sources.data_dir().join(LOG_LINKS_DIR);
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
        // Volumes use Docker's directory layout.
        Some(_) if below.starts_with("volumes") => vec![shown(data.join(below), "", false)],
        _ => Vec::new(),
    }
}

/// A subdirectory of the data directory.
pub(crate) const LOG_LINKS_DIR: &str = "docker";

#[cfg(test)]
mod tests {
    use super::super::mounts::tests::FakeSources;
    use super::*;

    #[test]
    fn dockers_paths_map_to_shoals() {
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
            let found = substitute(source, &FakeSources);
            let found: Vec<(&str, &str)> =
                found.iter().map(|shown| (shown.source.to_str().unwrap(), shown.subpath)).collect();
            assert_eq!(found, expected, "{source}");
        }
    }
}
