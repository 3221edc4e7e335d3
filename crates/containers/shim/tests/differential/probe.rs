//! The probe that runs inside a container. It prints one observation per line, in a form that does
//! not depend on when it runs.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use std::process::ExitCode;

pub(crate) const SUBCOMMAND: &str = "facts";
/// As the last argument, keeps the probe running so that another process can join it.
pub(crate) const STAY: &str = "stay";

pub(crate) fn print(args: &[String]) -> ExitCode {
    if args.last().is_some_and(|last| last == STAY) {
        println!("stays");
        loop {
            std::thread::park();
        }
    }
    process(args);
    limits();
    namespaces();
    mounts();
    files();
    groups();
    attempts();
    ExitCode::SUCCESS
}

fn read(path: &str) -> String {
    match fs::read_to_string(path) {
        Ok(text) => text.trim().to_owned(),
        Err(error) => format!("error {:?}", error.raw_os_error()),
    }
}

fn process(args: &[String]) {
    println!("args {args:?}");
    for (name, value) in std::env::vars_os() {
        println!("env {name:?}={value:?}");
    }
    println!("cwd {:?}", std::env::current_dir());
    for line in read("/proc/self/status").lines() {
        let name = line.split(':').next().unwrap_or_default();
        if ["Umask", "Uid", "Gid", "Groups", "NoNewPrivs", "Seccomp", "THP_enabled"].contains(&name)
            || name.starts_with("Cap")
            || name.starts_with("Sig") && name != "SigQ"
        {
            println!("status {}", line.split_whitespace().collect::<Vec<_>>().join(" "));
        }
    }
    // SAFETY: calls that take numbers, or write one to a place of the right size.
    unsafe {
        let mut signal: libc::c_int = 0;
        libc::prctl(libc::PR_GET_PDEATHSIG, &raw mut signal);
        println!("parent-death-signal {signal}");
        println!("secure-bits {}", libc::prctl(libc::PR_GET_SECUREBITS));
        println!("first {} {}", libc::getpid() == 1, libc::getppid() == 0);
        println!("dumpable {}", libc::prctl(libc::PR_GET_DUMPABLE));
        println!("keeps capabilities {}", libc::prctl(libc::PR_GET_KEEPCAPS));
        println!("scheduler {}", libc::sched_getscheduler(0));
        println!("leads its session {}", libc::getsid(0) == libc::getpid());
        println!("leads its group {}", libc::getpgid(0) == libc::getpid());
        let mut size: libc::winsize = std::mem::zeroed();
        let answer = libc::ioctl(0, libc::TIOCGWINSZ, &raw mut size);
        println!("terminal {answer} {}x{}", size.ws_row, size.ws_col);
        println!("controls it {}", libc::tcgetpgrp(0) == libc::getpgrp());
    }
    println!("score {}", read("/proc/self/oom_score_adj"));
}

fn limits() {
    for line in read("/proc/self/limits").lines().skip(1) {
        println!("limit {}", line.split_whitespace().collect::<Vec<_>>().join(" "));
    }
}

/// Prints for each namespace whether it is the test's own.
fn namespaces() {
    let host = read("/host-spaces");
    for name in ["cgroup", "ipc", "mnt", "net", "pid", "pid_for_children", "user", "uts"] {
        let own = fs::read_link(format!("/proc/self/ns/{name}")).unwrap_or_default();
        let own = own.display().to_string();
        println!("namespace {name} host's: {}", host.lines().any(|line| line == own));
    }
    println!("names {} {}", read("/proc/sys/kernel/hostname"), read("/proc/sys/kernel/domainname"));
    for name in ["net/core/somaxconn", "kernel/msgmax", "fs/mqueue/msg_max", "vm/swappiness"] {
        println!("parameter {name} {}", read(&format!("/proc/sys/{name}")));
    }
}

/// Prints each mount's path, flags, propagation, file system and options.
fn mounts() {
    for line in read("/proc/self/mountinfo").lines() {
        let Some((mount, filesystem)) = line.split_once(" - ") else { continue };
        let words: Vec<&str> = mount.split(' ').collect();
        let target = words[4];
        let options = words[5];
        let tags: Vec<&str> =
            words[6..].iter().map(|tag| tag.split(':').next().unwrap_or_default()).collect();
        let kind: Vec<&str> = filesystem.split(' ').collect();
        // Whether the file system or only the mount is read-only makes no difference inside.
        let own = kind[2].trim_start_matches("ro").trim_start_matches("rw");
        let own = if kind[0] == "overlay" { "" } else { own };
        println!("mount {target} {options} {tags:?} {} {own}", kind[0]);
    }
}

fn files() {
    for dir in
        ["/", "/dev", "/dev/pts", "/dev/shm", "/etc", "/data", "/sys/fs/cgroup", "/sys/firmware"]
    {
        list(Path::new(dir));
    }
    for path in ["/proc/kcore", "/proc/timer_list", "/etc/given", "/data/inner"] {
        let found = fs::read(path).map(|bytes| bytes.len().min(1)).map_err(|e| e.raw_os_error());
        println!("read {path} {found:?}");
    }
    let mut open: Vec<(i32, String)> = fs::read_dir("/proc/self/fd")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| {
            let number = entry.file_name().to_string_lossy().parse().ok()?;
            let target = fs::read_link(entry.path()).ok()?.display().to_string();
            let kind = target.split(':').next().unwrap_or_default();
            // Skip the descriptor that is used for this listing.
            (!kind.starts_with("/proc/")).then(|| (number, kind.to_owned()))
        })
        .collect();
    open.sort();
    open.iter().for_each(|(number, target)| println!("open {number} {target}"));
}

fn list(dir: &Path) {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    for entry in entries {
        let Ok(meta) = entry.path().symlink_metadata() else { continue };
        let kind = meta.file_type();
        let device = match kind.is_char_device() || kind.is_block_device() {
            true => format!("{}:{}", libc::major(meta.rdev()), libc::minor(meta.rdev())),
            false => String::new(),
        };
        let link = fs::read_link(entry.path()).unwrap_or_default();
        println!(
            "file {} {:o} {}:{} {device} {}",
            entry.path().display(),
            meta.mode(),
            meta.uid(),
            meta.gid(),
            link.display()
        );
    }
}

fn groups() {
    // A hierarchy's number depends on the machine; the path is the container's own view.
    for line in read("/proc/self/cgroup").lines() {
        println!("group {}", line.split_once(':').unwrap_or_default().1);
    }
    for file in [
        "cpu/cpu.shares",
        "cpu/cpu.cfs_quota_us",
        "cpu/cpu.cfs_period_us",
        "cpuset/cpuset.cpus",
        "cpuset/cpuset.mems",
        "memory/memory.limit_in_bytes",
        "memory/memory.soft_limit_in_bytes",
        "memory/memory.memsw.limit_in_bytes",
        "pids/pids.max",
        "blkio/blkio.throttle.read_bps_device",
        "io.max",
        "cpu.weight",
        "cpu.max",
        "cpuset.cpus",
        "memory.max",
        "memory.low",
        "memory.swap.max",
        "pids.max",
        "devices/devices.list",
    ] {
        let text = read(&format!("/sys/fs/cgroup/{file}"));
        let mut lines: Vec<&str> = text.lines().collect();
        lines.sort_unstable();
        lines.dedup();
        for line in lines.iter().filter(|line| !line.contains("10:200")) {
            println!("limit {file} {line}");
        }
    }
}

/// Tries system calls whose results show what is forbidden.
fn attempts() {
    let answer = |what: &str, result: i64| {
        let error = std::io::Error::last_os_error().raw_os_error().unwrap_or_default();
        println!("{what} {}", if result < 0 { error } else { 0 });
    };
    for (major, minor) in [(1, 1), (1, 3), (1, 11), (5, 1), (5, 2), (10, 200), (10, 229), (10, 237)]
    {
        let path = c"/tmp/node";
        // SAFETY: the path is NUL-terminated.
        unsafe {
            libc::unlink(path.as_ptr());
            let created =
                libc::mknod(path.as_ptr(), libc::S_IFCHR | 0o600, libc::makedev(major, minor));
            answer(&format!("device {major}:{minor} made"), created.into());
            let fd = libc::open(path.as_ptr(), libc::O_RDONLY | libc::O_NONBLOCK | libc::O_NOCTTY);
            answer(&format!("device {major}:{minor} opened"), fd.into());
            libc::close(fd);
            libc::unlink(path.as_ptr());
        }
    }
    for path in ["/x", "/etc/x", "/dev/x", "/data/x", "/proc/sys/kernel/msgmax"] {
        let opened = fs::OpenOptions::new().write(true).create(true).truncate(false).open(path);
        println!("write {path} {:?}", opened.map(drop).map_err(|error| error.raw_os_error()));
        if path.ends_with("/x") {
            let _ = fs::remove_file(path);
        }
    }
    // SAFETY: this only affects the current process, which is about to exit.
    answer("unshare", unsafe { libc::unshare(libc::CLONE_NEWNS) }.into());
}
