//! The test values for each field of the configuration.

use std::collections::BTreeMap;
use std::path::PathBuf;

use shim::oci::{
    BlockIo, Capabilities, ConsoleSize, Cpu, Device, DeviceRate, DeviceRule, Hook, Hooks, Linux,
    Memory, Mount, Namespace, NamespaceKind, OciConfig, OciProcess, OciRoot, OciUser, Pids,
    Resources, Rlimit,
};

use crate::{bundle, probe};

type Change = fn(&mut OciConfig);

pub(crate) struct Field {
    pub(crate) name: &'static str,
    pub(crate) values: &'static [Change],
}

/// Returns a configuration that runs the probe with Docker's defaults.
pub(crate) fn plain() -> OciConfig {
    let names =
        ["CHOWN", "DAC_OVERRIDE", "FOWNER", "KILL", "MKNOD", "SETGID", "SETUID", "SYS_CHROOT"];
    let all: Vec<String> = names.iter().map(|name| format!("CAP_{name}")).collect();
    let filesystem = |target: &str, kind: &str, options: &str| Mount {
        destination: target.into(),
        kind: kind.into(),
        source: kind.into(),
        options: options.split(',').map(str::to_owned).collect(),
    };
    let own = |kind| Namespace { kind, path: None };
    use NamespaceKind::{Cgroup, Ipc, Mount as Mounts, Network, Pid, Uts};
    OciConfig {
        oci_version: "1.0.2".into(),
        root: OciRoot { path: "rootfs".into(), readonly: false },
        hostname: "probe".into(),
        process: OciProcess {
            args: vec!["/probe".into(), probe::SUBCOMMAND.into()],
            env: vec!["PATH=/bin".into(), "A=b=c".into(), "HOME=/root".into()],
            cwd: "/".into(),
            capabilities: Some(Capabilities {
                bounding: all.clone(),
                effective: all.clone(),
                permitted: all,
                ..Capabilities::default()
            }),
            oom_score_adj: Some(0),
            ..OciProcess::default()
        },
        mounts: vec![
            filesystem("/proc", "proc", "nosuid,noexec,nodev"),
            filesystem("/dev", "tmpfs", "nosuid,strictatime,mode=755,size=65536k"),
            filesystem(
                "/dev/pts",
                "devpts",
                "nosuid,noexec,newinstance,ptmxmode=0666,mode=0620,gid=5",
            ),
            filesystem("/sys", "sysfs", "nosuid,noexec,nodev,ro"),
            filesystem("/sys/fs/cgroup", "cgroup", "ro,nosuid,noexec,nodev"),
            filesystem("/dev/mqueue", "mqueue", "nosuid,noexec,nodev"),
            filesystem("/dev/shm", "tmpfs", "nosuid,noexec,nodev,mode=1777,size=65536k"),
        ],
        linux: Linux {
            namespaces: [Pid, Ipc, Uts, Mounts, Network, Cgroup].map(own).to_vec(),
            resources: Resources {
                devices: vec![DeviceRule { access: "rwm".into(), ..DeviceRule::default() }],
                ..Resources::default()
            },
            masked_paths: ["/proc/kcore", "/proc/timer_list", "/sys/firmware", "/proc/none"]
                .map(PathBuf::from)
                .to_vec(),
            readonly_paths: ["/proc/bus", "/proc/sys", "/proc/sysrq-trigger"]
                .map(PathBuf::from)
                .to_vec(),
            ..Linux::default()
        },
        ..OciConfig::default()
    }
}

/// Fails to compile if the configuration has a field without test values.
#[expect(dead_code, reason = "the compiler reads it")]
fn all_fields_are_known(config: OciConfig) {
    let OciConfig {
        oci_version: _,
        root,
        mounts: _,
        process,
        hostname: _,
        domainname: _,
        linux,
        hooks,
        annotations: _,
    } = config;
    let Hooks {
        prestart: _,
        create_runtime: _,
        create_container: _,
        start_container: _,
        poststart: _,
        poststop: _,
    } = hooks;
    let OciRoot { path: _, readonly: _ } = root;
    let OciProcess {
        terminal: _,
        console_size: _,
        user,
        args: _,
        env: _,
        cwd: _,
        capabilities: _,
        rlimits: _,
        no_new_privileges: _,
        oom_score_adj: _,
        apparmor_profile: _,
        selinux_label: _,
    } = process;
    let OciUser { uid: _, gid: _, umask: _, additional_gids: _ } = user;
    let Linux {
        sysctl: _,
        resources,
        cgroups_path: _,
        namespaces: _,
        // runc sets up a user namespace in another way, so the runtime tests cover these.
        uid_mappings: _,
        gid_mappings: _,
        devices: _,
        rootfs_propagation: _,
        masked_paths: _,
        readonly_paths: _,
    } = linux;
    let Resources { devices: _, memory: _, cpu: _, pids: _, block_io: _ } = resources;
}

fn user(config: &mut OciConfig, uid: u32, gid: u32, groups: &[u32]) {
    config.process.user = OciUser { uid, gid, additional_gids: groups.to_vec(), umask: None };
}

fn bind(config: &mut OciConfig, source: &str, target: &str, options: &str) {
    config.mounts.push(Mount {
        destination: target.into(),
        kind: "bind".into(),
        source: bundle::shared().join(source).display().to_string(),
        options: options.split(',').map(str::to_owned).collect(),
    });
}

fn tmpfs(config: &mut OciConfig, target: &str, options: &str) {
    config.mounts.push(Mount {
        destination: target.into(),
        kind: "tmpfs".into(),
        source: "tmpfs".into(),
        options: options.split(',').map(str::to_owned).collect(),
    });
}

pub(crate) fn limit(config: &mut OciConfig, kind: &str, soft: u64, hard: u64) {
    config.process.rlimits.push(Rlimit { kind: kind.into(), soft, hard });
}

fn sysctl(config: &mut OciConfig, name: &str, value: &str) {
    config.linux.sysctl = BTreeMap::from([(name.to_owned(), value.to_owned())]);
}

fn namespace(config: &mut OciConfig, kind: NamespaceKind, path: Option<&str>) {
    config.linux.namespaces.retain(|item| item.kind != kind);
    if let Some(path) = path {
        config.linux.namespaces.push(Namespace { kind, path: Some(path.into()) });
    }
}

fn capabilities(config: &mut OciConfig, names: &[&str]) {
    let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
    config.process.capabilities = Some(Capabilities {
        bounding: names.clone(),
        effective: names.clone(),
        permitted: names,
        ..Capabilities::default()
    });
}

fn rule(allow: bool, kind: &str, major: i64, minor: i64, access: &str) -> DeviceRule {
    DeviceRule {
        allow,
        kind: Some(kind.into()),
        major: Some(major),
        minor: Some(minor),
        access: access.into(),
    }
}

/// A host shell script that writes what it sees into the container's root, for the probe.
fn hook(script: &str) -> Vec<Hook> {
    let see = "root=$(sed 's/.*\"bundle\": *\"\\([^\"]*\\)\".*/\\1/')/rootfs;";
    vec![Hook {
        path: "/bin/sh".into(),
        args: ["sh", "-c", &format!("{see} {script}")].map(str::to_owned).to_vec(),
        env: vec!["PATH=/bin:/usr/bin".into(), "NAME=hook".into()],
        timeout: Some(20),
    }]
}

pub(crate) const FIELDS: &[Field] = &[
    Field {
        name: "hooks",
        values: &[
            |c| c.hooks.prestart = hook("mkdir $root/prestart-$NAME"),
            |c| c.hooks.create_runtime = hook("mkdir $root/create-runtime-$(hostname)"),
            |c| c.hooks.create_container = hook("mkdir $root/create-container-$NAME"),
            |c| c.hooks.create_container = hook("mkdir $root/pid-$$; exit 3"),
            |c| c.hooks.start_container = hook("true"),
            |c| c.hooks.poststart = hook("true"),
        ],
    },
    Field { name: "root.readonly", values: &[|c| c.root.readonly = true] },
    Field {
        name: "hostname",
        values: &[|c| c.hostname = "a.b.c".into(), |c| c.hostname = String::new()],
    },
    Field {
        name: "terminal",
        values: &[|c| {
            c.process.terminal = true;
            c.process.console_size = Some(ConsoleSize { height: 33, width: 99 });
        }],
    },
    Field {
        name: "user",
        values: &[
            |c| user(c, 1_000, 1_001, &[]),
            |c| user(c, 1_000, 1_001, &[5, 77]),
            |c| user(c, 0, 5, &[7]),
            |c| {
                user(c, 1_000, 1_000, &[]);
                c.process.user.umask = Some(0o077);
            },
        ],
    },
    Field {
        name: "args",
        values: &[
            |c| c.process.args.extend(["a b".into(), String::new(), "ü".into()]),
            |c| c.process.args[0] = "/none".into(),
            |c| c.process.args[0] = "none".into(),
            |c| c.process.args[0] = "/etc".into(),
        ],
    },
    Field {
        name: "env",
        values: &[
            |c| c.process.env = vec!["HOME=/x".into()],
            |c| c.process.env.push("HOME=/".into()),
            |c| c.process.env.push("EMPTY=".into()),
        ],
    },
    Field {
        name: "cwd",
        values: &[
            |c| c.process.cwd = "/tmp".into(),
            |c| c.process.cwd = "/made/for/it".into(),
            |c| {
                c.process.cwd = "/closed".into();
                user(c, 1_000, 1_000, &[]);
            },
        ],
    },
    Field {
        name: "capabilities",
        values: &[
            |c| capabilities(c, &[]),
            |c| capabilities(c, &["CAP_NET_ADMIN", "CAP_SYS_ADMIN", "CAP_MKNOD"]),
            |c| {
                capabilities(c, &["CAP_KILL", "CAP_CHOWN"]);
                let sets = c.process.capabilities.as_mut().unwrap();
                sets.inheritable = vec!["CAP_KILL".into()];
                sets.ambient = vec!["CAP_KILL".into()];
                c.process.user.uid = 1_000;
            },
        ],
    },
    Field {
        name: "rlimits",
        values: &[
            |c| limit(c, "RLIMIT_NOFILE", 64, 128),
            |c| {
                limit(c, "RLIMIT_CORE", 0, u64::MAX);
                limit(c, "RLIMIT_NPROC", 700, 800);
            },
            |c| limit(c, "RLIMIT_SMELL", 1, 1),
        ],
    },
    Field {
        name: "noNewPrivileges",
        values: &[
            |c| c.process.no_new_privileges = true,
            |c| {
                c.process.no_new_privileges = true;
                user(c, 1_000, 1_000, &[]);
            },
        ],
    },
    Field {
        name: "oomScoreAdj",
        values: &[
            |c| c.process.oom_score_adj = Some(500),
            |c| c.process.oom_score_adj = Some(-400),
        ],
    },
    Field {
        name: "mounts",
        values: &[
            |c| bind(c, "dir", "/data", "rbind,rprivate"),
            |c| bind(c, "dir", "/data", "rbind,ro,rprivate"),
            |c| bind(c, "file", "/etc/given", "bind,ro,nosuid,nodev,noexec"),
            |c| bind(c, "file", "/etc/passwd", "bind"),
            |c| bind(c, "dir", "/link/below", "rbind"),
            |c| bind(c, "file", "/dangling", "rbind"),
            |c| bind(c, "dir", "/dir", "rbind,rslave"),
            |c| bind(c, "none", "/x", "rbind"),
            |c| bind(c, "dir", "/proc/x", "rbind"),
            |c| bind(c, "dir", "/up", "rbind"),
            |c| tmpfs(c, "/fresh", "nosuid,nodev,noexec,size=1m,mode=700"),
            |c| tmpfs(c, "/new/dir", "ro,nosuid"),
            |c| tmpfs(c, "/tmp", "size=1m"),
            |c| {
                tmpfs(c, "/outer", "size=1m");
                bind(c, "dir", "/outer/inner", "rbind");
            },
            |c| c.mounts.retain(|one| one.destination.as_os_str() != "/dev/shm"),
            |c| c.mounts[4].options.retain(|word| word != "ro"),
            |c| c.mounts[1].options.push("ro".into()),
        ],
    },
    Field {
        name: "sysctl",
        values: &[
            |c| sysctl(c, "net.core.somaxconn", "77"),
            |c| sysctl(c, "kernel.msgmax", "9000"),
            |c| sysctl(c, "fs.mqueue.msg_max", "20"),
            |c| sysctl(c, "vm.swappiness", "3"),
            |c| sysctl(c, "kernel.hostname", "x"),
        ],
    },
    Field {
        name: "namespaces",
        values: &[
            |c| namespace(c, NamespaceKind::Network, None),
            |c| namespace(c, NamespaceKind::Ipc, None),
            |c| namespace(c, NamespaceKind::Cgroup, None),
            |c| {
                namespace(c, NamespaceKind::Uts, None);
                c.hostname = String::new();
            },
            |c| namespace(c, NamespaceKind::Uts, None),
            |c| namespace(c, NamespaceKind::Pid, None),
            |c| namespace(c, NamespaceKind::Network, Some("/proc/1/ns/net")),
            |c| {
                namespace(c, NamespaceKind::Ipc, None);
                sysctl(c, "kernel.msgmax", "9000");
            },
            |c| {
                namespace(c, NamespaceKind::Network, None);
                sysctl(c, "net.core.somaxconn", "77");
            },
        ],
    },
    Field {
        name: "devices",
        values: &[
            |c| {
                c.linux.devices.push(Device {
                    path: "/dev/fuse".into(),
                    kind: "c".into(),
                    major: 10,
                    minor: 229,
                    file_mode: Some(0o660),
                    uid: Some(3),
                    gid: Some(4),
                });
                c.linux.resources.devices.push(rule(true, "c", 10, 229, "rwm"));
            },
            |c| {
                c.linux.devices.push(Device {
                    path: "/dev/deep/disk".into(),
                    kind: "b".into(),
                    major: 7,
                    minor: 0,
                    file_mode: Some(0o600),
                    ..Device::default()
                });
            },
        ],
    },
    Field {
        name: "resources.devices",
        values: &[
            |c| c.linux.resources.devices = vec![rule(true, "a", -1, -1, "rwm")],
            |c| c.linux.resources.devices.push(rule(true, "c", 1, 1, "r")),
            |c| c.linux.resources.devices.push(rule(true, "c", 1, 11, "rwm")),
        ],
    },
    Field {
        name: "resources",
        values: &[
            |c| {
                let memory = Memory {
                    limit: Some(64 << 20),
                    reservation: Some(32 << 20),
                    ..Memory::default()
                };
                c.linux.resources.memory = Some(memory);
            },
            |c| c.linux.resources.pids = Some(Pids { limit: 77 }),
            |c| {
                // The first loop device, where there is one.
                let device = DeviceRate { major: 7, minor: 0, rate: 1 << 20 };
                let exists = std::path::Path::new("/sys/dev/block/7:0").exists();
                let read_bps = exists.then_some(device).into_iter().collect();
                c.linux.resources.block_io = Some(BlockIo { read_bps, ..BlockIo::default() });
            },
            |c| {
                let cpu = Cpu {
                    shares: Some(512),
                    quota: Some(50_000),
                    period: Some(100_000),
                    cpus: "0".into(),
                    mems: "0".into(),
                };
                c.linux.resources.cpu = Some(cpu);
            },
        ],
    },
    Field { name: "annotations", values: &[|c| c.annotations = [("a".into(), "b".into())].into()] },
    Field {
        name: "rootfsPropagation",
        values: &[
            |c| c.linux.rootfs_propagation = "rslave".into(),
            |c| c.linux.rootfs_propagation = "rprivate".into(),
            |c| c.linux.rootfs_propagation = "shared".into(),
            |c| c.linux.rootfs_propagation = "odd".into(),
        ],
    },
    Field {
        name: "maskedPaths",
        values: &[
            |c| c.linux.masked_paths = Vec::new(),
            |c| c.linux.masked_paths.push("/etc".into()),
            |c| c.linux.masked_paths.push("/link".into()),
        ],
    },
    Field {
        name: "readonlyPaths",
        values: &[
            |c| c.linux.readonly_paths = Vec::new(),
            |c| c.linux.readonly_paths.push("/etc".into()),
        ],
    },
];

/// The fields of an exec process.
pub(crate) const EXEC_FIELDS: &[(&str, Change)] = &[
    ("plain", |_| {}),
    ("user", |c| user(c, 1_000, 1_001, &[5])),
    ("capabilities", |c| capabilities(c, &["CAP_KILL"])),
    ("cwd", |c| c.process.cwd = "/tmp".into()),
    // `RLIMIT_NOFILE` has a test of its own, without `runc exec`.
    ("limits", |c| limit(c, "RLIMIT_NPROC", 700, 800)),
    ("privileges", |c| c.process.no_new_privileges = true),
    ("terminal", |c| {
        c.process.terminal = true;
        c.process.console_size = Some(ConsoleSize { height: 33, width: 99 });
    }),
    ("missing", |c| c.process.args[0] = "/none".into()),
];
