//! Writes the `config.json` that another OCI runtime reads.
//!
//! It adds what the built-in executor gets in other ways: the seccomp profile and the init process.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::executor::INIT_PROGRAM;
use crate::files;
use crate::launch::LaunchRecord;
use crate::oci::{Mount, OciConfig, OciProcess};

/// `/dev` is in memory, so the mount point doesn't end up in the container's layer.
const INIT_PATH: &str = "/dev/shoal-init";

pub(super) fn write(bundle: &Path, launch: &LaunchRecord, config: &OciConfig) -> io::Result<()> {
    // Hooks look for the container's files in its bundle.
    std::os::unix::fs::symlink(&config.root.path, bundle.join(files::ROOTFS))?;

    let mut config = config.clone();
    if launch.more.init {
        add_init(bundle, &mut config)?;
    }

    let is_gvisor = launch.more.runtime.as_ref().is_some_and(|runtime| runtime.is_gvisor);
    if is_gvisor {
        keep_tmp_in_layer(&mut config)?;
    }

    // Runtimes for version 1.0 of the specification ignore the field.
    if !config.domainname.is_empty() {
        config.linux.sysctl.insert("kernel.domainname".into(), config.domainname.clone());
    }
    // Some runtimes know only the plain option, and would mount this writable.
    for mount in config.mounts.iter_mut().filter(|it| it.options.iter().any(|it| it == "rro")) {
        mount.options.push("ro".into());
        if is_gvisor {
            mount.options.retain(|option| option != "rro");
        }
    }

    let mut json = serde_json::to_value(&config)?;
    if !launch.seccomp.as_os_str().is_empty() {
        json["linux"]["seccomp"] = serde_json::from_slice::<Value>(&fs::read(&launch.seccomp)?)?;
    }
    fs::write(bundle.join(files::CONFIG), serde_json::to_vec(&json)?)
}

/// gVisor mounts a file system in memory on a `/tmp` that is empty or missing, unless the
/// configuration has a mount there.
fn keep_tmp_in_layer(config: &mut OciConfig) -> io::Result<()> {
    let tmp = Path::new("/tmp");
    if config.mounts.iter().any(|mount| mount.destination == tmp) {
        return Ok(());
    }

    let root = safefs::open(&config.root.path)?;
    match safefs::find(&root, "tmp".as_ref())? {
        Some((_, stat)) if safefs::is_dir(&stat) => {}
        // The host must not follow an image's symlink, and gVisor would hide it.
        Some(_) => {
            let message = "/tmp is not a directory in this image, so gVisor would lose the files \
                           that are written there: mount a volume or a tmpfs on /tmp";
            return Err(io::Error::new(io::ErrorKind::NotADirectory, message));
        }
        None => safefs::set_mode(safefs::create_dir(&root, "tmp".as_ref())?, 0o1777)?,
    }

    let access = if config.root.readonly { "ro" } else { "rw" };
    let mount = Mount {
        destination: tmp.into(),
        kind: "bind".into(),
        source: config.root.path.join("tmp").display().to_string(),
        options: vec!["bind".into(), access.into()],
    };
    config.mounts.insert(0, mount);
    Ok(())
}

/// The init program takes the paths to try, an empty argument, and the command.
fn add_init(bundle: &Path, config: &mut OciConfig) -> io::Result<()> {
    let source = bundle.join("init");
    fs::write(&source, INIT_PROGRAM)?;
    safefs::set_mode(fs::File::open(&source)?, 0o755)?;
    config.mounts.push(Mount {
        destination: INIT_PATH.into(),
        kind: "bind".into(),
        source: source.display().to_string(),
        options: vec!["bind".into(), "ro".into()],
    });

    let paths = program_paths(&config.process).into_iter().map(|path| path.display().to_string());
    let prefix = [INIT_PATH.to_owned()].into_iter().chain(paths).chain([String::new()]);
    config.process.args.splice(..0, prefix);
    Ok(())
}

/// Returns the absolute paths at which the process's command may be, in the order of its `PATH`.
pub(super) fn program_paths(process: &OciProcess) -> Vec<PathBuf> {
    let name = process.args.first().map_or("", String::as_str);
    if name.contains('/') {
        return vec![process.cwd.join(name)];
    }

    let path = process.env.iter().rev().find_map(|entry| entry.strip_prefix("PATH="));
    path.unwrap_or_default().split(':').map(|dir| process.cwd.join(dir).join(name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gvisor_cannot_run_an_image_whose_tmp_is_a_symlink() {
        let root = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/var/tmp", root.path().join("tmp")).unwrap();
        let mut config = OciConfig::default();
        config.root.path = root.path().to_owned();

        let error = keep_tmp_in_layer(&mut config).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotADirectory);
    }
}
