//! Creates a container's cgroup in every hierarchy, sets its limits, and moves processes into it.
//!
//! Limits and device rules are written before the first process enters the cgroup.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use super::{Cgroups, block_io, controllers, parse_unified};
use crate::device::DevicePolicy;
use crate::oci::{Cpu, Memory, Resources};

impl Cgroups {
    /// Creates the cgroup with its limits. An existing one is reused.
    pub fn create(&self, path: &Path, resources: &Resources) -> io::Result<()> {
        let rules = DevicePolicy::new(&resources.devices)?;
        // A user namespace can't set device rules. Its containers can't create devices either, so
        // they reach only the ones that are mounted into them.
        let has_rules = !safefs::is_in_user_namespace();

        if self.unified {
            let dir = self.create_v2(path)?;
            write_v2_limits(&dir, resources)?;
            return if has_rules { rules.attach(&dir) } else { Ok(()) };
        }
        for hierarchy in self.hierarchies()? {
            let dir = create_v1(&hierarchy, path)?;
            write_v1_limits(&hierarchy, &dir, resources)?;
            if has_rules && hierarchy.ends_with("devices") {
                rules.write(&dir)?;
            }
        }
        Ok(())
    }

    /// Changes the limits of a cgroup that is in use, and keeps its device rules.
    pub fn update(&self, path: &Path, resources: &Resources) -> io::Result<()> {
        let below = path.strip_prefix("/").unwrap_or(path);
        if self.unified {
            return write_v2_limits(&self.root.join(below), resources);
        }
        if let Some(swap) = resources.memory.as_ref().and_then(|memory| memory.swap) {
            // A larger memory+swap limit must be set first. A smaller one may be rejected at this
            // point.
            let file = self.root.join("memory").join(below).join("memory.memsw.limit_in_bytes");
            let _ = fs::write(file, swap.to_string());
        }
        let hierarchies = self.hierarchies()?;
        hierarchies.iter().try_for_each(|item| write_v1_limits(item, &item.join(below), resources))
    }

    /// Returns the cgroup's v2 directory, in which a process can be created directly, or `None`
    /// without a v2 hierarchy.
    pub(crate) fn clone_target(&self, path: &Path) -> io::Result<Option<OwnedFd>> {
        let mount = self.unified_mount();
        let dir = mount.join(path.strip_prefix("/").unwrap_or(path));
        match dir.join("cgroup.procs").exists() {
            true => Ok(Some(File::open(dir)?.into())),
            false => Ok(None),
        }
    }

    /// Returns the v2 directory of a process's cgroup, which is `path` or one below it.
    pub(crate) fn v2_dir_of(&self, pid: i32, path: &Path) -> io::Result<OwnedFd> {
        let text = fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
        let own = parse_unified(&text).map(Path::new).filter(|own| own.starts_with(path));
        let own = own.ok_or_else(|| io::Error::other("the container has left its cgroup"))?;
        Ok(File::open(self.unified_mount().join(own.strip_prefix("/").unwrap_or(own)))?.into())
    }

    /// Moves this single-threaded process into the cgroup, in every hierarchy except the one that
    /// it was created in. A thread that moves itself is the only case in which the kernel does not
    /// wait about ten milliseconds for all CPUs (`cgroup_procs_write_start` in
    /// `kernel/cgroup/cgroup.c`).
    pub(crate) fn join(&self, path: &Path, started_in_unified: bool) -> io::Result<()> {
        let unified = self.unified_mount();
        for dir in self.dirs(path) {
            let file = match dir.starts_with(&unified) {
                true if started_in_unified => continue,
                true => dir.join("cgroup.procs"),
                false => dir.join("tasks"),
            };
            let named = |error| io::Error::other(format!("{}: {error}", file.display()));
            fs::write(&file, "0").map_err(named)?;
        }
        Ok(())
    }

    /// Returns the v1 hierarchies, plus the v2 hierarchy on a hybrid host.
    pub(super) fn hierarchies(&self) -> io::Result<Vec<PathBuf>> {
        let entries = fs::read_dir(&self.root)?.flatten();
        let dirs = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        let mut found: Vec<PathBuf> = dirs
            .map(|entry| entry.path())
            .filter(|dir| dir.join("cgroup.procs").exists())
            .collect();
        found.sort();
        Ok(found)
    }

    fn create_v2(&self, path: &Path) -> io::Result<PathBuf> {
        create_path(&self.root, path, |parent, _| {
            let offered = controllers::offered_by(parent)?;
            let switch = parent.join("cgroup.subtree_control");
            let on = fs::read_to_string(&switch)?;
            let is_off = |name: &&str| !on.split_whitespace().any(|on| on == *name);
            for name in
                CONTROLLERS.iter().filter(|name| offered.split_whitespace().any(|o| o == **name))
            {
                if is_off(name) {
                    // An unavailable controller causes an error later, if a limit needs it.
                    let _ = fs::write(&switch, format!("+{name}"));
                }
            }
            Ok(())
        })
    }
}

fn write_v2_limits(dir: &Path, resources: &Resources) -> io::Result<()> {
    write_all(dir, &v2_limits(resources))?;
    let Some(limits) = &resources.block_io else { return Ok(()) };
    write_all(dir, &block_io::v2_writes(limits, |file| dir.join(file).exists()))
}

/// Writes the limits for the controllers of one v1 hierarchy.
fn write_v1_limits(hierarchy: &Path, dir: &Path, resources: &Resources) -> io::Result<()> {
    let name = hierarchy.file_name().unwrap_or_default().to_string_lossy();
    let has = |controller: &str| name.split(',').any(|own| own == controller);
    let own = v1_limits(resources).into_iter().filter(|(controller, ..)| has(controller));
    let mut own: Vec<_> = own.map(|(_, file, text)| (file, text)).collect();
    if let Some(limits) = resources.block_io.as_ref().filter(|_| has("blkio")) {
        own.extend(block_io::v1_writes(limits, |file| dir.join(file).exists()));
    }
    write_all(dir, &own)
}

/// Only `cpuset` needs anything done at each level.
fn create_v1(hierarchy: &Path, path: &Path) -> io::Result<PathBuf> {
    if hierarchy.join("cpuset.cpus").exists() {
        return create_path(hierarchy, path, inherit_cpuset);
    }

    let dir = hierarchy.join(path.strip_prefix("/").unwrap_or(path));
    fs::create_dir_all(&dir)
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", dir.display())))?;
    Ok(dir)
}

/// Creates the directories down to `path`, and calls `prepare` for each with its parent.
fn create_path(
    root: &Path,
    path: &Path,
    prepare: impl Fn(&Path, &Path) -> io::Result<()>,
) -> io::Result<PathBuf> {
    let mut dir = root.to_owned();
    for part in path.strip_prefix("/").unwrap_or(path).components() {
        let child = dir.join(part);
        match fs::create_dir(&child) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                return Err(io::Error::new(error.kind(), format!("{}: {error}", child.display())));
            }
            _ => prepare(&dir, &child)?,
        }
        dir = child;
    }
    Ok(dir)
}

/// On v1, a new `cpuset` cgroup has no CPUs, and accepts no process until it gets some.
fn inherit_cpuset(parent: &Path, child: &Path) -> io::Result<()> {
    for name in ["cpuset.cpus", "cpuset.mems"] {
        if fs::read_to_string(child.join(name))?.trim().is_empty() {
            fs::write(child.join(name), fs::read_to_string(parent.join(name))?.trim())?;
        }
    }
    Ok(())
}

fn write_all(dir: &Path, limits: &[(&str, String)]) -> io::Result<()> {
    limits.iter().try_for_each(|(file, text)| {
        let path = dir.join(file);
        let named = |error: io::Error| match error.kind() {
            io::ErrorKind::NotFound => io::Error::other(format!(
                "{file}: this host's kernel does not support this limit, or has it disabled"
            )),
            _ => io::Error::other(format!("{}: {text}: {error}", path.display())),
        };
        // An attempt to create a missing file would be reported as a lack of permission.
        let opened = File::options().write(true).open(&path);
        opened.and_then(|mut opened| opened.write_all(text.as_bytes())).map_err(named)
    })
}

/// Returns the controller, file and value of each limit on v1.
fn v1_limits(resources: &Resources) -> Vec<(&'static str, &'static str, String)> {
    let mut all = Vec::new();
    let mut add = |controller, file, value: Option<String>| {
        all.extend(value.map(|value| (controller, file, value)));
    };
    let text = |number: Option<i64>| number.map(|number| number.to_string());
    let cpu = resources.cpu.clone().unwrap_or_default();
    add("cpu", "cpu.shares", cpu.shares.map(|shares| shares.to_string()));
    add("cpu", "cpu.cfs_period_us", cpu.period.map(|period| period.to_string()));
    add("cpu", "cpu.cfs_quota_us", text(cpu.quota));
    add("cpuset", "cpuset.cpus", non_empty(&cpu.cpus));
    add("cpuset", "cpuset.mems", non_empty(&cpu.mems));
    let memory = resources.memory.clone().unwrap_or_default();
    // Memory+swap must never be below the memory limit, which is unlimited in a new cgroup.
    add("memory", "memory.limit_in_bytes", text(memory.limit));
    add("memory", "memory.memsw.limit_in_bytes", text(memory.swap));
    add("memory", "memory.soft_limit_in_bytes", text(memory.reservation));
    add("memory", "memory.swappiness", memory.swappiness.map(|value| value.to_string()));
    add("memory", "memory.oom_control", text(memory.disable_oom_killer.map(i64::from)));
    add("pids", "pids.max", resources.pids.as_ref().map(|pids| or_max(pids.limit)));
    all
}

/// Returns the file and value of each limit on v2.
fn v2_limits(resources: &Resources) -> Vec<(&'static str, String)> {
    let mut all = Vec::new();
    let mut add = |file, value: Option<String>| all.extend(value.map(|value| (file, value)));
    let cpu = resources.cpu.clone().unwrap_or_default();
    add("cpu.weight", cpu.shares.filter(|shares| *shares > 0).map(shares_to_weight));
    add("cpu.max", quota(&cpu));
    add("cpuset.cpus", non_empty(&cpu.cpus));
    add("cpuset.mems", non_empty(&cpu.mems));
    let memory = resources.memory.clone().unwrap_or_default();
    add("memory.max", memory.limit.map(or_max));
    add("memory.swap.max", swap_alone(&memory));
    add("memory.low", memory.reservation.map(or_max));
    add("pids.max", resources.pids.as_ref().map(|pids| or_max(pids.limit)));
    all
}

fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

fn or_max(number: i64) -> String {
    if number > 0 { number.to_string() } else { "max".to_owned() }
}

/// Maps shares (2 to 262144) to a weight (1 to 10000), along a curve through both ends and the
/// defaults, 1024 and 100. With a straight line, a container would weigh less than the host's
/// services. runc does the same (`ConvertCPUSharesToCgroupV2Value` in opencontainers/cgroups since
/// 0.0.5).
fn shares_to_weight(shares: u64) -> String {
    let doublings = (shares.clamp(2, 262_144) as f64).log2();
    let exponent = (doublings * doublings + 125.0 * doublings) / 612.0 - 7.0 / 34.0;
    (10_f64.powf(exponent).ceil() as u64).clamp(1, 10_000).to_string()
}

fn quota(cpu: &Cpu) -> Option<String> {
    let period = cpu.period.unwrap_or(PERIOD_US);
    match cpu.quota {
        Some(quota) => Some(format!("{} {period}", or_max(quota))),
        None => cpu.period.map(|period| format!("max {period}")),
    }
}

/// The configuration limits memory and swap together, but v2 limits swap separately.
fn swap_alone(memory: &Memory) -> Option<String> {
    let swap = memory.swap?;
    Some(match swap {
        ..0 => "max".to_owned(),
        _ => (swap - memory.limit.unwrap_or(0)).max(0).to_string(),
    })
}

/// The kernel's default.
const PERIOD_US: u64 = 100_000;

const CONTROLLERS: [&str; 6] = ["cpu", "cpuset", "io", "memory", "pids", "hugetlb"];

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;

    use super::*;
    use crate::oci::Pids;

    #[test]
    fn limits_have_their_files_on_both_versions() {
        let resources = Resources {
            memory: Some(Memory {
                disable_oom_killer: None,
                limit: Some(64),
                swap: Some(96),
                reservation: Some(32),
                swappiness: None,
            }),
            cpu: Some(Cpu {
                shares: Some(1_024),
                quota: Some(50_000),
                period: Some(100_000),
                cpus: "0-1".into(),
                mems: String::new(),
            }),
            pids: Some(Pids { limit: 0 }),
            ..Resources::default()
        };
        let v1: Vec<String> =
            v1_limits(&resources).iter().map(|(_, file, text)| format!("{file}={text}")).collect();
        assert_eq!(
            v1,
            [
                "cpu.shares=1024",
                "cpu.cfs_period_us=100000",
                "cpu.cfs_quota_us=50000",
                "cpuset.cpus=0-1",
                "memory.limit_in_bytes=64",
                "memory.memsw.limit_in_bytes=96",
                "memory.soft_limit_in_bytes=32",
                "pids.max=max",
            ]
        );
        let v2: Vec<String> =
            v2_limits(&resources).iter().map(|(file, text)| format!("{file}={text}")).collect();
        assert_eq!(
            v2,
            [
                "cpu.weight=100",
                "cpu.max=50000 100000",
                "cpuset.cpus=0-1",
                "memory.max=64",
                "memory.swap.max=32",
                "memory.low=32",
                "pids.max=max",
            ]
        );
        assert!(v2_limits(&Resources::default()).is_empty());
    }

    /// Checks the conversion against the values of runc's own test, and one more.
    #[test]
    fn shares_have_runcs_weights() {
        for (shares, of_runc) in
            [(1, 1), (2, 1), (3, 2), (512, 59), (1_024, 100), (262_143, 10_000), (262_144, 10_000)]
        {
            assert_eq!(shares_to_weight(shares), of_runc.to_string(), "{shares}");
        }
    }

    #[test]
    fn a_cgroup_is_created_with_its_limits_or_reused() {
        let cgroups = Cgroups::detect().unwrap();
        let top = PathBuf::from(format!("/shoal-test-make-{}", std::process::id()));
        let group = top.join("inner");
        let resources = Resources { pids: Some(Pids { limit: 7 }), ..Resources::default() };
        for _ in 0..2 {
            cgroups.create(&group, &resources).unwrap();
        }
        let dirs = cgroups.dirs(&group);
        let limits = dirs.iter().filter_map(|dir| fs::read_to_string(dir.join("pids.max")).ok());
        assert_eq!(limits.collect::<Vec<_>>(), ["7\n"]);
        let mut sleep = std::process::Command::new("sleep");
        let own = (cgroups.clone(), group.clone());
        // SAFETY: the child allocates and writes files; the C library's fork leaves malloc usable.
        unsafe { sleep.pre_exec(move || own.0.join(&own.1, false)) };
        let mut child = sleep.arg("1000").spawn().unwrap();
        assert_eq!(cgroups.processes(&group), [child.id() as i32]);
        child.kill().unwrap();
        child.wait().unwrap();
        cgroups.remove(&top, std::time::Duration::from_secs(10)).unwrap();
    }
}
