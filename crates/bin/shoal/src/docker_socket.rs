//! Makes Docker's socket path lead to this daemon, on a host without Docker.

use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

/// `/var/run` is a link to `/run`.
const DOCKER_SOCKET: &str = "/run/docker.sock";
const DOCKER_DAEMONS: [&str; 4] =
    ["/usr/bin/dockerd", "/usr/sbin/dockerd", "/usr/local/bin/dockerd", "/snap/bin/docker"];

/// A link to this daemon's socket.
pub(crate) struct DockerSocketLink {
    path: PathBuf,
    target: PathBuf,
}

impl DockerSocketLink {
    /// Creates the link, unless Docker is installed or something else is at that path.
    pub(crate) fn create(socket: &Path) -> Option<Self> {
        if DOCKER_DAEMONS.iter().any(|path| Path::new(path).exists()) {
            return None;
        }
        Self::create_at(Path::new(DOCKER_SOCKET), socket).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot link {DOCKER_SOCKET} to Shoal's socket");
            None
        })
    }

    fn create_at(path: &Path, socket: &Path) -> io::Result<Option<Self>> {
        // A relative link also works in a container that mounts the whole directory.
        let relative = path.parent().and_then(|dir| socket.strip_prefix(dir).ok());
        let link = Self { path: path.to_owned(), target: relative.unwrap_or(socket).to_owned() };
        match symlink(&link.target, path) {
            Ok(()) => Ok(Some(link)),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                Ok(link.is_in_place().then_some(link))
            }
            Err(error) => Err(error),
        }
    }

    fn is_in_place(&self) -> bool {
        self.path.read_link().is_ok_and(|target| target == self.target)
    }

    pub(crate) fn remove(self) {
        if self.is_in_place() {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_link_replaces_nothing_and_removes_only_itself() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("docker.sock");
        let socket = dir.path().join("shoal/shoal.sock");
        DockerSocketLink::create_at(&path, &socket).unwrap().unwrap();
        assert_eq!(path.read_link().unwrap(), Path::new("shoal/shoal.sock"));
        DockerSocketLink::create_at(&path, &socket).unwrap().expect("the next daemon's").remove();

        let link = DockerSocketLink::create_at(&path, &socket).unwrap().unwrap();
        std::fs::remove_file(&path).unwrap();
        std::fs::write(&path, "Docker's").unwrap();
        link.remove();
        assert!(DockerSocketLink::create_at(&path, &socket).unwrap().is_none());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "Docker's");
    }
}
