//! Exposes container logs and metadata under Docker's file names, which collectors look for.
//!
//! The `docker` directory in the data directory holds only derived files, so it can be rebuilt at
//! any time. `spec::docker_paths` mounts it into containers.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use shim::files;
use types::container_id_for_name;

use crate::record::ContainerRecord;
use crate::spec::LOG_LINKS_DIR;

/// The links `containers/ID/ID-json.log`. Each leads to a container's log once the directory of
/// containers is mounted at `.shoal`.
#[derive(Debug)]
pub(crate) struct DockerLogLinks {
    dir: PathBuf,
}

impl DockerLogLinks {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self { dir: data_dir.join(LOG_LINKS_DIR).join("containers") }
    }

    /// Creates links for these containers, and removes all others.
    pub(crate) fn rebuild<'a>(&self, ids: impl Iterator<Item = &'a str>) -> io::Result<()> {
        fs::create_dir_all(self.dir.join(MOUNT))?;
        fs::create_dir_all(self.dir.with_file_name("volumes"))?;
        let ids: Vec<&str> = ids.collect();
        let names: BTreeSet<String> = ids.iter().map(|id| container_id_for_name(id)).collect();
        for entry in fs::read_dir(&self.dir)?.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name != MOUNT && !names.contains(&name) {
                let _ = safefs::remove(&entry.path());
            }
        }
        ids.iter().for_each(|id| self.add(id));

        // cAdvisor reads `image/DRIVER/layerdb/mounts/ID/mount-id` below the data directory.
        let layers = self.dir.with_file_name("image").join("overlay2/layerdb");
        fs::create_dir_all(&layers)?;
        for (target, link) in [
            (PathBuf::from("../../../containers"), layers.join("mounts")),
            (PathBuf::from("overlay2"), self.dir.with_file_name("image").join("vfs")),
            (Path::new(LOG_LINKS_DIR).join("image"), self.dir.join("../../image")),
        ] {
            if link.symlink_metadata().is_err() {
                symlink(target, link)?;
            }
        }
        Ok(())
    }

    /// Writes the files that tell collectors whose log this is. They contain no variables.
    pub(crate) fn describe(&self, record: &ContainerRecord) {
        let id = container_id_for_name(&record.id);
        let config = serde_json::json!({
            "ID": id,
            "Name": format!("/{}", record.name),
            "Created": base::Timestamp(record.created_at_ms).to_string(),
            "Image": record.image_id,
            "Config": { "Image": record.shown.image, "Labels": record.shown.labels },
        });

        for (name, content) in [("config.v2.json", &config.to_string()), ("mount-id", &id)] {
            let path = self.dir.join(&id).join(name);
            // A collector may have write access, so this never follows a link that it has left.
            let _ = fs::remove_file(&path);
            let written =
                fs::File::create_new(&path).and_then(|mut file| file.write_all(content.as_bytes()));
            if let Err(error) = written {
                tracing::warn!(task.id = %record.id, %error, "cannot write {name} for collectors");
            }
        }
    }

    /// A failure is not an error, because containers do not depend on the links.
    pub(crate) fn add(&self, id: &str) {
        let name = container_id_for_name(id);
        let dir = self.dir.join(&name);
        let target = Path::new("..").join(MOUNT).join(id);
        let created = fs::create_dir_all(&dir)
            .and_then(|()| symlink(target.join(files::LOG), dir.join(format!("{name}-json.log"))));
        match created {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                tracing::warn!(
                    task.id = %id,
                    %error,
                    "cannot link a container's log for log collectors"
                );
            }
            _ => {}
        }
    }

    pub(crate) fn remove(&self, id: &str) {
        let _ = safefs::remove(&self.dir.join(container_id_for_name(id)));
    }
}

/// A hidden name, so that patterns such as `*/*.log` do not match the files below it.
const MOUNT: &str = ".shoal";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_are_found_under_dockers_names() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path();
        let log = data.join("containers/one").join(files::LOG);
        fs::create_dir_all(log.parent().unwrap()).unwrap();
        fs::write(&log, "line").unwrap();
        let view = DockerLogLinks::new(data);
        view.rebuild(["one"].into_iter()).unwrap();
        view.add("two");
        // As it is mounted for a collector.
        let mount = data.join("docker/containers/.shoal");
        fs::remove_dir(&mount).unwrap();
        symlink(data.join("containers"), &mount).unwrap();
        let found = data.join("docker/containers/one/one-json.log");
        assert_eq!(fs::read_to_string(&found).unwrap(), "line");
        fs::remove_file(&mount).unwrap();
        view.rebuild(["two"].into_iter()).unwrap();
        assert!(!found.exists() && data.join("docker/containers/two").exists());
        view.remove("two");
        assert!(!data.join("docker/containers/two").exists());
    }
}
