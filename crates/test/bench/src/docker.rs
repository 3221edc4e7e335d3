//! Runs a private Docker Swarm to compare with.
//!
//! Each node has its own network namespace, socket and data directory, and uses nothing of the
//! machine's own Docker. All of that is removed when it is dropped, even after a failure.

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, bail};
use integration::{Host, Lab};

use crate::create::poll_until;

/// A swarm whose nodes all have the image. Its methods use the first manager.
pub(crate) struct Docker {
    daemons: Vec<Dockerd>,
    /// Dropped last, because it kills and removes whatever is left.
    lab: Lab,
}

impl Docker {
    /// Starts one manager. `archives` is where a lab of ours has put the image.
    pub(crate) fn start(archives: &Path) -> Result<Self> {
        Self::cluster_of(1, 0, archives)
    }

    pub(crate) fn cluster_of(managers: usize, workers: usize, archives: &Path) -> Result<Self> {
        for program in ["dockerd", "docker"] {
            if find_program(program).is_none() {
                bail!("{program} is not installed: run tests/support/tools/peers");
            }
        }
        let archive = archives.join("whoami.tar");
        let archive = archive.to_str().context("the directory's name is not UTF-8")?;

        let mut swarm = Self { daemons: Vec::new(), lab: Lab::new(managers + workers)? };
        let remote = format!("{}:2377", swarm.lab.host(1).address());
        for (index, host) in swarm.lab.hosts().iter().enumerate() {
            let daemon = Dockerd::start(host, swarm.lab.folder().join(format!("docker{index}")))?;
            daemon.docker(&["load", "-q", "-i", archive])?;

            if let Some(first) = swarm.daemons.first() {
                let role = if index < managers { "manager" } else { "worker" };
                let token = first.docker(&["swarm", "join-token", "-q", role])?;
                daemon.docker(&["swarm", "join", "--token", token.trim(), &remote])?;
            } else {
                daemon.docker(&["swarm", "init", "--advertise-addr", host.address()])?;
            }
            swarm.daemons.push(daemon);
        }
        Ok(swarm)
    }

    pub(crate) fn lab(&self) -> &Lab {
        &self.lab
    }

    /// The API sockets, in the order of the lab's hosts.
    pub(crate) fn sockets(&self) -> Vec<PathBuf> {
        self.daemons.iter().map(|daemon| daemon.folder.join("docker.sock")).collect()
    }

    pub(crate) fn folder(&self) -> &Path {
        &self.daemons[0].folder
    }

    /// The daemon's process, which also serves DNS.
    pub(crate) fn pid(&self) -> Result<u32> {
        Ok(self.daemons[0].process.id())
    }

    pub(crate) fn docker(&self, args: &[&str]) -> Result<String> {
        self.daemons[0].docker(args)
    }
}

struct Dockerd {
    process: Child,
    folder: PathBuf,
}

impl Dockerd {
    fn start(host: &Host, folder: PathBuf) -> Result<Self> {
        fs::create_dir_all(&folder)?;
        let process = spawn(host, &folder).context("cannot start dockerd")?;
        let mut daemon = Self { process, folder };

        let started = poll_until("a response from dockerd", || {
            if let Some(status) = daemon.process.try_wait()? {
                bail!("dockerd exited with {status}");
            }
            Ok(daemon.docker(&["version"]).is_ok())
        });
        started.with_context(|| {
            let log = fs::read_to_string(daemon.folder.join("log")).unwrap_or_default();
            format!("dockerd's last output: {}", log.lines().last().unwrap_or_default())
        })?;
        Ok(daemon)
    }

    fn docker(&self, args: &[&str]) -> Result<String> {
        let url = format!("unix://{}", self.folder.join("docker.sock").display());
        let output = Command::new("docker")
            .args(["-H", &url])
            .args(args)
            .env_remove("DOCKER_CONTEXT")
            .stdin(Stdio::null())
            .output()?;
        if !output.status.success() {
            let error = String::from_utf8_lossy(&output.stderr).into_owned();
            bail!("`docker {}`: {}", args.join(" "), error.trim());
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

pub(crate) fn find_program(program: &str) -> Option<PathBuf> {
    let paths = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&paths).map(|dir| dir.join(program)).find(|path| path.exists())
}

fn spawn(host: &Host, dir: &Path) -> Result<Child> {
    let log = File::create(dir.join("log"))?;
    let mut command = Command::new("nsenter");
    command.arg(format!("--net=/run/netns/{}", host.namespace())).arg("dockerd");
    add_private_paths(&mut command, dir)?;
    // Otherwise Swarm tries to pull the image for each task, and no registry can be reached.
    command.env("DOCKER_SERVICE_PREFER_OFFLINE_IMAGE", "1");
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).process_group(0);
    Ok(command.spawn()?)
}

/// Adds the options that keep a dockerd in `folder`.
pub(crate) fn add_private_paths(command: &mut Command, dir: &Path) -> Result<()> {
    let config = dir.join("daemon.json");
    // Ignore the machine's /etc/docker/daemon.json.
    fs::write(&config, "{}")?;
    command.arg("--config-file").arg(config);
    command.arg("--data-root").arg(dir.join("data"));
    command.arg("--exec-root").arg(dir.join("exec"));
    command.arg("--pidfile").arg(dir.join("pid"));
    command.arg("--host").arg(format!("unix://{}", dir.join("docker.sock").display()));
    command.arg("--cgroup-parent").arg(cgroup_parent());
    // No firewall rules are needed: the namespace is private and no port is published.
    command.args(["--iptables=false", "--ip6tables=false"]);
    Ok(())
}

pub(crate) fn cgroup_parent() -> String {
    format!("/shoal-bench-{}", std::process::id())
}

impl Drop for Dockerd {
    fn drop(&mut self) {
        drop(self.docker(&["swarm", "leave", "--force"]));
        // On SIGTERM, dockerd stops its own containerd. The lab kills anything that is left.
        if matches!(self.process.try_wait(), Ok(None)) {
            drop(Command::new("kill").arg(self.process.id().to_string()).status());
            drop(poll_until("dockerd to exit", || Ok(self.process.try_wait()?.is_some())));
        }
        drop(self.process.kill());
        drop(self.process.wait());
    }
}
