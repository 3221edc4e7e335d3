//! Runs Docker's daemon on a host, for the tests that compare Shoal with it.
//!
//! It never uses the files, the socket or the cgroups of a Docker that is installed on the machine.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Result, ensure};

use crate::host::Host;
use crate::network::NAME_PREFIX;

impl Host {
    /// Returns the command that runs dockerd, to which the caller can add options.
    ///
    /// On a machine, it uses its default paths. On a plain host, it listens on [`Host::socket`],
    /// keeps its data in memory, and takes its containers with it when it is killed.
    ///
    /// # Errors
    /// Fails if dockerd hasn't been unpacked.
    pub fn dockerd(&self) -> Result<Command> {
        let mut command = self.command();
        if self.is_machine() {
            command.args(["sh", "-ec", ON_MACHINE, "sh"]);
        } else {
            fs::create_dir_all(self.run_dir())?;
            command.args(["unshare", "--mount", "--pid", "--mount-proc", "--kill-child"]);
            command.args(["sh", "-ec", ON_PLAIN_HOST, "sh"]);
        }

        match env::var_os("DOCKERD") {
            Some(program) => command.arg(program),
            None => add_unpacked_dockerd(&mut command)?,
        };
        command.args(["--config-file", "/run/daemon.json", "--log-level", "warn"]);
        command.args(["--exec-opt", "native.cgroupdriver=cgroupfs"]);
        command.args(["--cgroup-parent", &format!("/shoal/{}", self.docker_instance()?)]);
        if !self.is_machine() {
            command.arg(format!("--host=unix://{}", self.socket().display()));
            command.args(["--data-root", "/run/data"]);
        }
        Ok(command)
    }

    /// Records an instance ID as Shoal's daemon does, so that the lab finds dockerd's cgroups.
    fn docker_instance(&self) -> Result<String> {
        let id = self.namespace().trim_start_matches(NAME_PREFIX).replace('-', "d");
        let dir = self.folder().join("dockerd");
        fs::create_dir_all(&dir)?;
        fs::write(dir.join("instance"), &id)?;
        Ok(id)
    }
}

/// Adds Debian's dockerd, with the paths of the programs and libraries that it needs.
fn add_unpacked_dockerd(command: &mut Command) -> Result<&mut Command> {
    let clients = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/clients"));
    let other = env::var_os("DOCKERD_ROOT").filter(|root| !root.is_empty());
    let docker = other.map_or_else(|| clients.join("dockerd"), PathBuf::from);
    let iptables = clients.join("iptables");
    ensure!(docker.exists(), "{} is missing: run tests/support/tools/dockerd", docker.display());

    let libraries = format!("lib/{}-linux-gnu", env::consts::ARCH);
    let user_libraries = format!("usr/{libraries}");
    let in_both = |dirs: [&str; 2]| [&docker, &iptables].map(|root| dirs.map(|dir| root.join(dir)));
    let path = env::var_os("PATH").unwrap_or_default();
    // `tests/support/tools/peers` keeps its programs in `bin`.
    let programs =
        in_both(["usr/sbin", "usr/bin"]).concat().into_iter().chain([docker.join("bin")]);

    command.env("PATH", env::join_paths(programs.chain(env::split_paths(&path)))?);
    let libraries = in_both([&libraries, &user_libraries]).concat();
    command.env("LD_LIBRARY_PATH", env::join_paths(libraries)?);
    command.env("XTABLES_LIBDIR", iptables.join(user_libraries).join("xtables"));
    Ok(command.arg("dockerd"))
}

/// containerd creates a directory in /opt.
const ON_MACHINE: &str = r#"
mountpoint -q /opt || mount -t tmpfs none /opt
echo {} >/run/daemon.json
exec "$@"
"#;

/// dockerd also writes to /etc/docker.
const ON_PLAIN_HOST: &str = r#"
for dir in /run /opt; do mount -t tmpfs none $dir; done
mkdir /run/upper /run/work
mount -t overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work none /etc
echo {} >/run/daemon.json
exec "$@"
"#;
