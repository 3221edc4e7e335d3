//! Test fixtures: a busybox root file system, and a shim that is driven as the daemon would.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use shim::cgroup::Cgroups;
use shim::files;
use shim::launch::LaunchRecord;
use shim::logfile::LogEntry;
use shim::oci::{
    Capabilities, DeviceRule, Linux, Mount, Namespace, NamespaceKind, OciConfig, OciProcess,
    OciRoot, Resources,
};
use shim::proto::{AttachOptions, FileChunk, FrameDecoder, ShimReport, ShimRequest};

/// Long enough for an emulated machine.
const TIMEOUT: Duration = Duration::from_secs(60);

const APPLETS: &[&str] = &["sh", "sleep", "grep", "mkdir", "cat", "ls"];

pub(crate) fn top() -> PathBuf {
    std::env::temp_dir().join(format!("shoal-life-{}", std::process::id()))
}

fn group_parent() -> PathBuf {
    PathBuf::from(format!("/shoal-life-{}", std::process::id()))
}

pub(crate) fn prepare() {
    let image = top().join("layers/base");
    for dir in ["bin", "proc", "dev", "sys", "tmp", "etc"] {
        fs::create_dir_all(image.join(dir)).unwrap();
    }
    fs::copy("/bin/busybox", image.join("bin/busybox")).unwrap();
    for applet in APPLETS {
        symlink("busybox", image.join("bin").join(applet)).unwrap();
    }
}

pub(crate) fn remove() {
    safefs::remove(&top()).unwrap();
    Cgroups::detect().unwrap().remove(&group_parent(), TIMEOUT).unwrap();
}

pub(crate) fn script(text: &str) -> Vec<String> {
    ["/bin/sh", "-c", text].map(str::to_owned).to_vec()
}

/// Configuration, variables and files that a shim is started with.
#[derive(Clone)]
pub(crate) struct ShimInput {
    pub(crate) shim_log: Option<PathBuf>,
    pub(crate) config: OciConfig,
    pub(crate) launch: LaunchRecord,
    pub(crate) variables: Vec<(&'static str, String)>,
    /// Files that everybody may read and execute, at `/given/0` and so on.
    pub(crate) files: Vec<&'static str>,
}

impl ShimInput {
    /// A container that runs a shell script.
    pub(crate) fn new(text: &str) -> Self {
        let mounted = |target: &str, kind: &str, options: &str| Mount {
            destination: target.into(),
            kind: kind.into(),
            source: kind.into(),
            options: options.split(',').map(str::to_owned).collect(),
        };
        use NamespaceKind::{Cgroup, Ipc, Mount as Mounts, Network, Pid, Uts};
        let own = |kind| Namespace { kind, path: None };
        let config = OciConfig {
            oci_version: "1.0.2".into(),
            process: OciProcess {
                args: script(text),
                env: vec!["PATH=/bin".into()],
                cwd: "/".into(),
                capabilities: Some(Capabilities::default()),
                ..OciProcess::default()
            },
            mounts: vec![
                mounted("/proc", "proc", "nosuid,noexec,nodev"),
                mounted("/dev", "tmpfs", "nosuid,mode=755"),
                mounted("/dev/pts", "devpts", "nosuid,noexec,newinstance,ptmxmode=0666,mode=0620"),
                mounted("/sys", "sysfs", "nosuid,noexec,nodev"),
                mounted("/sys/fs/cgroup", "cgroup", "nosuid,noexec,nodev"),
            ],
            linux: Linux {
                namespaces: [Pid, Ipc, Uts, Mounts, Network, Cgroup].map(own).to_vec(),
                resources: Resources {
                    devices: vec![DeviceRule {
                        allow: true,
                        access: "rwm".into(),
                        ..DeviceRule::default()
                    }],
                    ..Resources::default()
                },
                ..Linux::default()
            },
            ..OciConfig::default()
        };
        let launch =
            LaunchRecord { format: files::FORMAT, log_files: 1, ..LaunchRecord::default() };
        Self { shim_log: None, config, launch, variables: Vec::new(), files: Vec::new() }
    }
}

/// A container with a running shim. It is killed when dropped.
pub(crate) struct Container {
    dir: PathBuf,
    group: PathBuf,
    shim: Child,
    stream: UnixStream,
    decoder: FrameDecoder,
}

impl Container {
    /// If the test needs to type, the connection is attached to the container's streams.
    pub(crate) fn start(mut given: ShimInput) -> Self {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let id = format!("c{}", NUMBER.fetch_add(1, Ordering::Relaxed));
        let dir = top().join(&id);
        let run_dir = dir.join("run");
        for name in ["rootfs", "upper", "work", "run"] {
            fs::create_dir_all(dir.join(name)).unwrap();
        }
        let group = group_parent().join(&id);
        given.config.root = OciRoot { path: dir.join(files::ROOTFS), readonly: false };
        given.config.linux.cgroups_path.clone_from(&group);
        given.launch.more.files = given.files.len() as u32;
        given.config.mounts.extend((0..given.launch.more.files).map(|number| Mount {
            destination: format!("/given/{number}").into(),
            source: shim::secrets::path(&dir, number).display().to_string(),
            options: ["bind", "ro", "nosuid", "nodev"].map(str::to_owned).to_vec(),
            ..Mount::default()
        }));
        let attaches = given.launch.more.stdin;
        let launch = LaunchRecord {
            id,
            run_dir: run_dir.clone(),
            cgroup: group.clone(),
            layers_dir: top().join("layers"),
            layers: vec!["base".into()],
            ..given.launch
        };
        write(&dir.join(files::SPEC), &given.config);
        write(&dir.join(files::LAUNCH), &launch);
        let (ours, theirs) = UnixStream::pair().unwrap();
        let shim = Command::new(std::env::current_exe().unwrap())
            .arg(shim::SUBCOMMAND)
            .arg(&dir)
            .env_clear()
            .envs(given.variables)
            .stdin(OwnedFd::from(theirs))
            .stdout(File::create(run_dir.join(files::LOCK)).unwrap())
            .stderr(File::create(given.shim_log.unwrap_or(dir.join(files::SHIM_LOG))).unwrap())
            .spawn()
            .unwrap();
        ours.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut container =
            Self { dir, group, shim, stream: ours, decoder: FrameDecoder::default() };
        for (number, text) in (0..).zip(given.files) {
            let mode = 0o555;
            let bytes = text.as_bytes().to_vec();
            let piece = FileChunk { number, last: true, uid: 0, gid: 0, mode, bytes };
            container.send(&ShimRequest::File(piece));
        }
        container.next_report(|report| !matches!(report, ShimReport::Hello { .. }));
        if attaches {
            let all = AttachOptions {
                stdin: true,
                stdout: true,
                stderr: true,
                recent: true,
                lossless: true,
            };
            container.send(&ShimRequest::Attach(all));
        }
        container
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn signal_shim(&self, signal: i32) {
        // SAFETY: the call touches no memory.
        assert_eq!(unsafe { libc::kill(self.shim.id() as i32, signal) }, 0);
    }

    pub(crate) fn send(&mut self, request: &ShimRequest) {
        self.stream.write_all(&request.encode()).unwrap();
    }

    /// Returns the next report that matches, and skips the others.
    pub(crate) fn next_report(&mut self, is_wanted: impl Fn(&ShimReport) -> bool) -> ShimReport {
        let mut buffer = [0; 4096];
        loop {
            while let Some(report) = self.decoder.next_report().unwrap() {
                assert!(!matches!(report, ShimReport::Failed { .. }), "{report:?}");
                if is_wanted(&report) {
                    return report;
                }
            }
            let count = self.stream.read(&mut buffer).unwrap();
            assert!(count > 0, "{}", fs::read_to_string(self.dir.join(files::SHIM_LOG)).unwrap());
            self.decoder.push(&buffer[..count]);
        }
    }

    /// Returns its exit code and its output.
    pub(crate) fn wait(mut self) -> (i32, String) {
        let exited = self.next_report(|report| matches!(report, ShimReport::Exited { .. }));
        let ShimReport::Exited { code, .. } = exited else { unreachable!() };
        let text = fs::read_to_string(self.dir.join(files::LOG)).unwrap();
        let entry = |line| serde_json::from_str::<LogEntry>(line).unwrap().log;
        (code, text.lines().map(entry).collect())
    }

    /// The command lines of its processes.
    pub(crate) fn commands(&self) -> Vec<String> {
        let pids = Cgroups::detect().unwrap().processes(&self.group);
        let line = |pid| fs::read_to_string(format!("/proc/{pid}/cmdline")).ok();
        pids.into_iter().filter_map(line).map(|line| line.replace('\0', " ")).collect()
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        let _ = self.stream.write_all(&ShimRequest::KillAll.encode());
        // The shim exits after its container, and has removed the cgroups by then.
        let _ = self.shim.wait();
    }
}

fn write(path: &Path, value: &impl serde::Serialize) {
    fs::write(path, serde_json::to_vec(value).unwrap()).unwrap();
}
