//! `lab run`, which creates a lab and runs a command beside it.

use std::env;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use integration::{HostKind, Lab};

use crate::hosts;

#[derive(Default)]
pub(crate) struct Options {
    managers: usize,
    workers: usize,
    /// Hosts without daemons.
    hosts: Option<(HostKind, usize)>,
    logs: Option<PathBuf>,
    command: Vec<String>,
}

impl Options {
    pub(crate) fn parse(arguments: &[&str]) -> Result<Self> {
        let mut options = Self::default();
        let mut arguments = arguments.iter().copied();

        while let Some(name) = arguments.next().filter(|name| *name != "--") {
            let mut value = || arguments.next().with_context(|| format!("{name} needs a value"));
            let mut count = || {
                let count = value()?.parse().ok().filter(|count| *count <= HOSTS_MAX);
                count.with_context(|| format!("{name} needs a number from 0 to {HOSTS_MAX}"))
            };
            match name {
                "--managers" => options.managers = count()?,
                "--workers" => options.workers = count()?,
                "--hosts" | "--machines" if options.hosts.is_some() => {
                    bail!("use only one of --hosts and --machines")
                }
                "--hosts" => options.hosts = Some((HostKind::Plain, count()?)),
                "--machines" => options.hosts = Some((HostKind::Machine, count()?)),
                "--logs" => options.logs = Some(value()?.into()),
                _ => bail!("unknown option `{name}`; put the command after `--`"),
            }
        }
        options.command = arguments.map(str::to_owned).collect();

        ensure!(options.workers == 0 || options.managers > 0, "--workers needs --managers");
        ensure!(
            options.managers == 0 || options.hosts.is_none(),
            "--managers can't be combined with --hosts or --machines; use `lab add` for more hosts"
        );
        Ok(options)
    }
}

/// Returns the command's exit status.
pub(crate) fn run(options: &Options) -> Result<i32> {
    // /tmp is often a tmpfs, where volumes would behave differently from those on a real node.
    let parent = env::var_os("TMPDIR").unwrap_or_else(|| "/var/tmp".into());
    integration::isolate(Path::new(&parent))?;

    let lab = if options.managers > 0 {
        integration::joined(options.managers, options.workers)?
    } else {
        let (kind, count) = options.hosts.unwrap_or((HostKind::Plain, 1));
        Lab::of_kind(kind, count)?
    };
    lab.hosts().iter().try_for_each(|host| lab.network().add_default_route(host))?;

    let child = integration::spawn_like_a_shell(&mut command_for(&lab, &options.command)?)?;
    let status = integration::supervise(child)?;

    if let Some(dir) = &options.logs {
        save_logs(&lab, dir).with_context(|| format!("cannot save logs in {}", dir.display()))?;
    }
    // Only the sweeper knows about everything that the command has added to the lab.
    std::mem::forget(lab);
    Ok(status)
}

fn command_for(lab: &Lab, words: &[String]) -> Result<Command> {
    let programs = lab.folder().join("bin");
    fs::create_dir(&programs)?;
    symlink(env::current_exe()?, programs.join("lab"))?;
    // A lab that only runs other programs doesn't need a build of Shoal.
    if let Ok(shoal) = integration::program("shoal", "SHOAL_BIN", false) {
        symlink(std::path::absolute(shoal)?, programs.join("shoal"))?;
    }

    let shell = env::var("SHELL").unwrap_or_else(|_| "sh".to_owned());
    let mut command = Command::new(words.first().unwrap_or(&shell));
    command.args(words.iter().skip(1));

    let path = env::var_os("PATH").unwrap_or_default();
    command.env("PATH", env::join_paths([programs].into_iter().chain(env::split_paths(&path)))?);
    command.env(hosts::DIR_VARIABLE, lab.folder());
    hosts::point_clients_to(&mut command, lab.network(), &lab.network().host(1));
    Ok(command)
}

fn save_logs(lab: &Lab, dir: &Path) -> Result<()> {
    fs::create_dir_all(dir)?;
    for host in lab.network().hosts() {
        fs::write(dir.join(format!("{}.log", host.name())), host.log())?;
    }

    for entry in fs::read_dir(lab.folder())? {
        let entry = entry?;
        if entry.path().extension().is_some_and(|extension| extension == "log") {
            fs::copy(entry.path(), dir.join(entry.file_name()))?;
        }
    }
    Ok(())
}

/// Managers and workers together must fit into the lab's subnet.
const HOSTS_MAX: usize = 99;
