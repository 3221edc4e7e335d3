//! Tests every container setting by its effect inside the container.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use interfaces::runtime::{ContainerBackend, ContainerConfig, MountedSecretOrConfig};
use runtime::Volume;
use types::{
    DeviceMapping, FileReference, ImageOptions, LogDriver, Mount, MountKind, Privileges,
    SecretOrConfigId, SensitiveBytes, TmpfsOptions, Ulimit, VolumeDriver, VolumeOptions,
};

use crate::support::{
    IMAGE, TestHost, append, base_layer, block_on, config_json, eventually, image_archive, shell,
    timeout, with,
};

pub(crate) const TESTS: &[crate::Test] = &[
    ("spec_fields_take_effect", || block_on(spec_fields_take_effect())),
    ("host_privileges_are_granted", || block_on(privileges_are_given())),
    ("host_devices_can_be_added", || block_on(host_devices_can_be_added())),
    ("weights_and_swap_are_set", || block_on(weights_and_swap_are_set())),
    ("init_runs_as_pid_1", || block_on(init_runs_as_pid_1())),
    ("every_mount_type_works", || block_on(mounts_of_every_kind())),
    ("volumes_are_filled_from_the_image", || block_on(volumes_are_filled())),
    ("a_volume_of_another_file_system_is_mounted", || block_on(volumes_with_options())),
    ("secrets_are_files_in_memory", || block_on(secrets_are_files_in_memory())),
    ("lines_are_sent_to_log_drivers", || block_on(lines_are_sent())),
    ("logging_can_be_disabled", || block_on(logging_can_be_disabled())),
];

type Change = fn(&mut ContainerConfig);

/// Test cases: a setting, a script, and the output that the script prints with it.
const EFFECTS: &[(&str, Change, &str, &str)] = &[
    ("groups", |c| c.spec.groups = vec!["extra".into(), "4242".into()], "id -G", "0 77 4242\n"),
    (
        "sysctls",
        |c| drop(c.spec.sysctls.insert("net.ipv4.ip_forward".into(), "1".into())),
        "cat /proc/sys/net/ipv4/ip_forward",
        "1\n",
    ),
    (
        "ulimits",
        |c| {
            c.spec.ulimits = vec![Ulimit { name: "nofile".into(), soft: 100, hard: 200 }];
        },
        "ulimit -Sn; ulimit -Hn",
        "100\n200\n",
    ),
    ("oom_score_adj", |c| c.spec.oom_score_adj = 321, "cat /proc/self/oom_score_adj", "321\n"),
    ("tty", |c| c.spec.tty = true, "test -t 1 && readlink /proc/self/fd/1", "/dev/pts/0\r\n"),
    ("open_stdin", |c| c.spec.open_stdin = true, "readlink /proc/self/fd/0 | cut -c1-5", "pipe:\n"),
    ("read_only", |c| c.spec.read_only = true, "touch /x 2>/dev/null || echo no", "no\n"),
    (
        "hosts",
        |c| c.hosts = vec![("192.0.2.7".parse().unwrap(), "elsewhere".into())],
        "grep elsewhere /etc/hosts",
        "192.0.2.7\telsewhere\n",
    ),
    (
        "resolv_conf",
        |c| c.resolv_conf = Some("nameserver 192.0.2.8\nsearch example.org\n".into()),
        "cat /etc/resolv.conf",
        "nameserver 192.0.2.8\nsearch example.org\n",
    ),
    (
        "no-new-privileges",
        |c| {
            let no_new_privileges = true;
            c.spec.privileges = Some(Privileges { no_new_privileges, ..Privileges::default() });
        },
        "grep NoNewPrivs /proc/self/status",
        "NoNewPrivs:\t1\n",
    ),
    (
        "seccomp",
        |c| {
            let seccomp_mode = "unconfined".into();
            c.spec.privileges = Some(Privileges { seccomp_mode, ..Privileges::default() });
        },
        "grep Seccomp: /proc/self/status",
        "Seccomp:\t0\n",
    ),
    (
        "seccomp_profile_of_a_privileged_container",
        |c| {
            let profile = r#"{ "defaultAction": "SCMP_ACT_ALLOW", "syscalls": [
                { "names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_ERRNO", "errnoRet": 28 }] }"#;
            c.spec.host.privileged = true;
            c.spec.privileges = Some(Privileges {
                seccomp_mode: "custom".into(),
                seccomp_profile: profile.into(),
                ..Privileges::default()
            });
        },
        "mkdir /x 2>&1 | grep -o 'No space.*'",
        "No space left on device\n",
    ),
    (
        "seccomp_profile",
        |c| {
            let profile = r#"{ "defaultAction": "SCMP_ACT_ALLOW", "syscalls": [
                { "names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_ERRNO", "errnoRet": 28 }] }"#;
            c.spec.privileges = Some(Privileges {
                seccomp_mode: "custom".into(),
                seccomp_profile: profile.into(),
                ..Privileges::default()
            });
        },
        "mkdir /x 2>&1 | grep -o 'No space.*'",
        "No space left on device\n",
    ),
    ("shm_size", |c| c.spec.host.shm_size = 3 << 20, "stat -f -c '%b %S' /dev/shm", "768 4096\n"),
    (
        "cpuset_cpus",
        |c| c.spec.host.cpuset_cpus = "0".into(),
        "grep Cpus_allowed_list /proc/self/status",
        "Cpus_allowed_list:\t0\n",
    ),
    (
        "uts_mode",
        |c| c.spec.host.uts_mode = "host".into(),
        "readlink /proc/self/ns/uts",
        "HOST uts",
    ),
    (
        "pid_mode",
        |c| c.spec.host.pid_mode = "host".into(),
        "readlink /proc/self/ns/pid",
        "HOST pid",
    ),
    (
        "ipc_mode",
        |c| c.spec.host.ipc_mode = "host".into(),
        "readlink /proc/self/ns/ipc",
        "HOST ipc",
    ),
];

async fn spec_fields_take_effect() {
    let host = TestHost::new().await;
    for (name, change, script, expected) in EFFECTS {
        let config = with(shell(name, script), |c| {
            if *name == "uts_mode" {
                c.spec.hostname.clear();
            }
            change(c);
        });
        let (exit, output) = host.run(&config).await;
        let expected = match expected.strip_prefix("HOST ") {
            Some(kind) => {
                let own = std::fs::read_link(format!("/proc/self/ns/{kind}")).unwrap();
                format!("{}\n", own.display())
            }
            None => (*expected).to_owned(),
        };
        assert_eq!((exit.code, output.as_str()), (0, expected.as_str()), "{name}");
    }
}

async fn privileges_are_given() {
    let host = TestHost::new().await;
    let script = "grep CapEff /proc/self/status; mount -t tmpfs x /tmp && echo mounted; \
                  test -e /dev/kmsg && echo devices; test -w /proc/sys/kernel && echo writable";
    let (_, output) = host.run(&shell("plain", script)).await;
    assert!(output.starts_with("CapEff:\t00000000a80425fb\n"), "{output}");
    assert!(!output.contains("mounted") && !output.contains("devices"), "{output}");
    let all = with(shell("all", script), |c| c.spec.host.privileged = true);
    let (_, output) = host.run(&all).await;
    let own = std::fs::read_to_string("/proc/self/status").unwrap();
    let own = own.lines().find(|line| line.starts_with("CapBnd")).unwrap();
    assert!(output.starts_with(&own.replace("CapBnd", "CapEff")), "{output}");
    assert!(output.contains("mounted\ndevices\nwritable\n"), "{output}");
}

async fn host_devices_can_be_added() {
    let host = TestHost::new().await;
    let config =
        with(shell("given", "stat -c '%t:%T' /dev/own; true < /dev/own && echo open"), |c| {
            c.spec.host.devices = vec![DeviceMapping {
                path_on_host: "/dev/fuse".into(),
                path_in_container: "/dev/own".into(),
                cgroup_permissions: "r".into(),
            }];
        });
    assert_eq!(host.run(&config).await.1, "a:e5\nopen\n");
    let script = "mknod /tmp/k c 10 229; true < /tmp/k && echo open";
    let (_, output) = host.run(&shell("closed", script)).await;
    assert!(!output.contains("open\n"), "{output}");
    let ruled = with(shell("ruled", script), |c| {
        c.spec.host.device_cgroup_rules = vec!["c 10:229 rm".into()]
    });
    assert_eq!(host.run(&ruled).await.1, "open\n");
    let missing = with(shell("missing", "true"), |c| {
        let path_on_host = "/dev/no-such".into();
        c.spec.host.devices = vec![DeviceMapping { path_on_host, ..DeviceMapping::default() }];
    });
    let error = host.start(&missing).await.unwrap_err().to_string();
    assert!(error.contains("/dev/no-such"), "{error}");
}

async fn weights_and_swap_are_set() {
    let host = TestHost::new().await;
    let config = with(shell("a", "sleep 1000"), |c| {
        c.spec.host.cpu_shares = 2048;
        c.resources.limits.memory_bytes = 64 << 20;
        c.resources.swap_bytes = Some(32 << 20);
    });
    host.start(&config).await.unwrap();
    let cgroups = shim::cgroup::Cgroups::detect().unwrap();
    let dirs = cgroups.dirs(&host.group().join("a"));
    let read =
        |name: &str| dirs.iter().find_map(|dir| std::fs::read_to_string(dir.join(name)).ok());
    if cgroups.is_unified() {
        assert_eq!(read("cpu.weight").unwrap().trim(), "174");
        assert_eq!(read("memory.swap.max").unwrap().trim(), (32 << 20).to_string());
    } else {
        assert_eq!(read("cpu.shares").unwrap().trim(), "2048");
        if let Some(both) = read("memory.memsw.limit_in_bytes") {
            assert_eq!(both.trim(), (96 << 20).to_string());
        }
    }
}

async fn init_runs_as_pid_1() {
    let host = TestHost::new().await;
    let left_behind = "sh -c 'sleep 0.2 & echo $!' > /tmp/left; sleep 1; \
                       test -e /proc/$(cat /tmp/left) && echo left; echo $$; exit 3";
    let with_init = with(shell("init", left_behind), |c| c.spec.init = Some(true));
    let (exit, output) = host.run(&with_init).await;
    assert_eq!((exit.code, output.as_str()), (3, "2\n"), "its process has the number after it");
    let polite = "trap 'exit 4' TERM; echo ready; while :; do sleep 0.1; done";
    let config = with(shell("signals", polite), |c| c.spec.init = Some(true));
    host.start(&config).await.unwrap();
    eventually("ready", async || host.output("signals").await.contains("ready")).await;
    assert_eq!(host.stop("signals", 30_000).await.code, 4);
}

pub(crate) fn mount(kind: MountKind, source: &str, target: &str) -> Mount {
    Mount { kind, source: source.into(), target: target.into(), ..Mount::default() }
}

async fn mounts_of_every_kind() {
    let host = TestHost::new().await;
    let dir = host.dir.path().join("bound");
    std::fs::create_dir(&dir).unwrap();
    std::fs::write(dir.join("file"), "from the host\n").unwrap();
    let source = dir.to_str().unwrap();
    let script = "cat /b/file; echo x > /b/new && echo written; \
                  touch /ro/new || echo protected; \
                  stat -f -c '%T' /t; stat -c %a /t; \
                  cat /i/passwd | head -n 1; touch /i/new || echo protected; \
                  echo kept > /v/file; cat /v/file";
    let config = with(shell("all", script), |c| {
        c.spec.mounts = vec![
            mount(MountKind::Bind, source, "/b"),
            Mount { read_only: true, ..mount(MountKind::Bind, source, "/ro") },
            Mount {
                tmpfs: Some(TmpfsOptions {
                    size_bytes: 1 << 20,
                    mode: 0o700,
                    ..TmpfsOptions::default()
                }),
                ..mount(MountKind::Tmpfs, "", "/t")
            },
            Mount {
                image: Some(ImageOptions { subpath: "etc".into() }),
                ..mount(MountKind::Image, IMAGE, "/i")
            },
            mount(MountKind::Volume, "data", "/v"),
        ];
    });
    let (_, output) = host.run(&config).await;
    let lines: Vec<&str> = output.lines().filter(|line| !line.starts_with("touch: ")).collect();
    let first = "root:x:0:0:root:/root:/bin/sh";
    let expected =
        ["from the host", "written", "protected", "tmpfs", "700", first, "protected", "kept"];
    assert_eq!(lines, expected, "{output}");
    assert!(dir.join("new").exists());

    // The volume outlives its container, and is seen by the next one.
    host.runtime.remove("all").await.unwrap();
    let next = with(shell("next", "cat /other/file"), |c| {
        c.spec.mounts = vec![mount(MountKind::Volume, "data", "/other")];
    });
    assert_eq!(host.run(&next).await.1, "kept\n");
    assert_eq!(host.runtime.user_of_volume("data").as_deref(), Some("next"));
}

/// An image that declares a volume at a directory with a non-root owner.
async fn image_with_data(host: &TestHost) {
    let mut layer = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(tar::EntryType::Directory);
    header.set_mode(0o750);
    header.set_uid(1000);
    header.set_gid(1001);
    header.set_size(0);
    header.set_mtime(0);
    layer.append_data(&mut header, "srv", &b""[..]).unwrap();
    append(&mut layer, tar::EntryType::Regular, "srv/seed", 0o640, b"of the image\n");
    let mut config = config_json();
    config["config"]["Volumes"] = serde_json::json!({ "/srv": {} });
    let layer = layer.into_inner().unwrap();
    host.load(image_archive(&[&base_layer(), &layer], &["test/data:1"], config)).await.unwrap();
}

async fn volumes_are_filled() {
    let host = TestHost::new().await;
    image_with_data(&host).await;
    let script = "cat /srv/seed; stat -c '%a %u:%g' /srv";
    let of = |id: &str, script: &str, mounts: Vec<Mount>| {
        with(shell(id, script), |c| {
            c.spec.image = "test/data:1".into();
            c.spec.mounts = mounts;
        })
    };
    let filled = "of the image\n750 1000:1001\n";
    assert_eq!(host.run(&of("own", script, Vec::new())).await.1, filled);
    let volumes = host.runtime.volumes().list().unwrap();
    assert_eq!(volumes.len(), 1, "the image's own volume: {volumes:?}");
    host.runtime.remove("own").await.unwrap();
    assert!(host.runtime.volumes().list().unwrap().is_empty(), "which goes with its container");

    let named = || vec![mount(MountKind::Volume, "kept", "/srv")];
    let write = format!("{script}; echo changed > /srv/seed");
    assert_eq!(host.run(&of("named", &write, named())).await.1, filled);
    assert_eq!(host.run(&of("again", "cat /srv/seed", named())).await.1, "changed\n");

    let options = VolumeOptions { no_copy: true, ..VolumeOptions::default() };
    let bare = Mount { volume: Some(options), ..mount(MountKind::Volume, "bare", "/srv") };
    assert_eq!(host.run(&of("bare", "ls /srv | wc -l", vec![bare])).await.1.trim(), "0");

    let path = host.runtime.volumes().path("kept");
    std::fs::create_dir(path.join("sub")).unwrap();
    std::fs::write(path.join("sub/deep"), "below\n").unwrap();
    let options = VolumeOptions { subpath: "sub".into(), ..VolumeOptions::default() };
    let below = Mount { volume: Some(options), ..mount(MountKind::Volume, "kept", "/srv") };
    assert_eq!(host.run(&of("below", "cat /srv/deep", vec![below.clone()])).await.1, "below\n");

    // A symlink in the volume can't lead outside it.
    std::os::unix::fs::symlink("/", path.join("root")).unwrap();
    let options = VolumeOptions { subpath: "root/etc".into(), ..VolumeOptions::default() };
    let outside = Mount { volume: Some(options), ..below };
    assert!(host.start(&of("outside", "ls /srv", vec![outside])).await.is_err());
}

async fn volumes_with_options() {
    let host = TestHost::new().await;
    let dir = host.dir.path().join("folder");
    std::fs::create_dir(&dir).unwrap();
    let dir = dir.to_str().unwrap();
    let flags = "bind,ro,nosuid,rslave";
    for (name, options, script, expected) in [
        (
            "fast",
            [("type", "tmpfs"), ("device", "tmpfs"), ("o", "size=1m,mode=0710")],
            "stat -f -c %T /v; stat -c %a /v",
            "tmpfs\n710\n",
        ),
        (
            "kept",
            [("type", "none"), ("device", dir), ("o", flags)],
            "grep -c '^[^ ]* /v [^ ]* ro,nosuid' /proc/mounts; touch /v/x 2>/dev/null || echo kept",
            "1\nkept\n",
        ),
    ] {
        let options = options.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned()));
        let driver = VolumeDriver { name: "local".into(), options: options.collect() };
        let volume = VolumeOptions { driver: Some(driver), ..VolumeOptions::default() };
        let wanted = Mount { volume: Some(volume), ..mount(MountKind::Volume, name, "/v") };
        let config = with(shell(name, script), |c| c.spec.mounts = vec![wanted]);
        assert_eq!(host.run(&config).await.1, expected);
        host.runtime.remove(name).await.unwrap();
        host.runtime
            .volumes()
            .remove(name, types::last_copy::DeletionPermit::named_by_user())
            .await
            .unwrap();
    }
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
    assert!(!mounts.contains(host.dir.path().to_str().unwrap()), "it is mounted no more");
    let mut wrong = Volume::default();
    wrong.options.insert("size".into(), "5".into());
    let error = host.runtime.volumes().create("wrong", wrong).await.unwrap_err().to_string();
    assert!(error.contains("invalid option: \"size\""), "{error}");
}

pub(crate) fn file(target: &str) -> FileReference {
    FileReference {
        id: SecretOrConfigId::MIN,
        name: target.rsplit('/').next().unwrap().into(),
        target: target.into(),
        uid: "1000".into(),
        gid: "1001".into(),
        mode: 0o440,
        in_place: true,
    }
}

pub(crate) fn given(number: u32, content: &str) -> MountedSecretOrConfig {
    let content = Arc::new(SensitiveBytes(content.as_bytes().to_vec()));
    MountedSecretOrConfig { number, uid: 1000, gid: 1001, mode: 0o440, content }
}

async fn secrets_are_files_in_memory() {
    let host = TestHost::new().await;
    let script = "cat /run/secrets/password; stat -c '%a %u:%g' /run/secrets/password; \
                  stat -f -c %T /run/secrets/password; cat /etc/app.conf; \
                  test -f /etc/empty && ! test -s /etc/empty && echo nothing; \
                  touch /run/secrets/password 2>/dev/null || echo protected; \
                  until grep -q new /run/secrets/password; do sleep 0.05; done; echo renewed";
    let config = with(shell("a", script), |c| {
        c.spec.secrets = vec![file("password")];
        c.spec.configs = vec![file("/etc/app.conf"), file("/etc/empty")];
    });
    host.runtime.create(&config).await.unwrap();
    let large = "#".repeat(300_000);
    // Computed at run time, because this binary is in the image.
    let password = "CORRECT HORSE".to_lowercase();
    let files =
        vec![given(0, &format!("{password}\n")), given(1, &format!("{large}\n")), given(2, "")];
    host.runtime.set_secrets_and_configs("a", files).await.unwrap();
    host.runtime.start("a").await.unwrap();
    eventually("all is read", async || host.output("a").await.contains("protected")).await;
    let output = host.output("a").await;
    let memory = ["tmpfs", "ramfs"].map(|kind| format!("{password}\n440 1000:1001\n{kind}\n"));
    assert!(memory.iter().any(|expected| output.starts_with(expected)), "{:.200}", output);
    let got = output.matches('#').count();
    let want = large.len();
    assert_eq!(got, want, "a long one arrives whole");
    assert!(output.contains("#\nnothing\n"), "an empty one arrives too");
    // Search the host's disk for data that only the container may see.
    let found = found_below(host.dir.path(), password.as_bytes());
    assert_eq!(found, [host.log_of("a")], "where the program itself wrote it");
    host.runtime.set_secrets_and_configs("a", vec![given(0, "new staple\n")]).await.unwrap();
    assert_eq!(host.wait("a").await.code, 0);
    assert!(host.output("a").await.ends_with("renewed\n"));
}

/// Returns the files that contain the text.
pub(crate) fn found_below(dir: &Path, text: &[u8]) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in unless_gone(std::fs::read_dir(dir)).into_iter().flatten().flatten() {
        let path = entry.path();
        let Some(meta) = unless_gone(entry.metadata()) else { continue };
        if meta.is_dir() {
            found.extend(found_below(&path, text));
        } else if meta.is_file() {
            let bytes = unless_gone(std::fs::read(&path)).unwrap_or_default();
            let has = bytes.windows(text.len()).any(|window| window == text);
            found.extend(has.then_some(path));
        }
    }
    found
}

/// The files of an exec or a health check may be removed during a search.
fn unless_gone<T>(result: std::io::Result<T>) -> Option<T> {
    match result {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
        result => Some(result.unwrap()),
    }
}

async fn logging_can_be_disabled() {
    let host = TestHost::new().await;
    let silent = with(shell("a", "echo lost"), |c| c.log_files = 0);
    let (exit, output) = host.run(&silent).await;
    assert_eq!((exit.code, output.as_str()), (0, ""));
    assert!(!host.log_of("a").exists());
}

/// Reads datagrams until one has the text.
async fn datagram(socket: &tokio::net::UdpSocket, text: &str) -> String {
    let mut buffer = vec![0; 64 * 1024];
    loop {
        let count = timeout(socket.recv(&mut buffer)).await.unwrap();
        let got = String::from_utf8_lossy(&buffer[..count]).into_owned();
        if got.contains(text) {
            return got;
        }
    }
}

async fn lines_are_sent() {
    let host = TestHost::new().await;
    let driver = |name: &str, options: &[(&str, &str)]| {
        let options = options.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        Some(LogDriver { name: name.to_owned(), options: options.collect() })
    };
    let udp = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = format!("udp://{}", udp.local_addr().unwrap());
    let config = with(shell("gelf", "echo 'a \"word\"'; echo bad >&2"), |c| {
        c.spec.env = vec!["STAGE=test".into()];
        c.log_driver = driver("gelf", &[("gelf-address", &address), ("env", "STAGE")]);
    });
    host.run(&config).await;
    let got: serde_json::Value = serde_json::from_str(&datagram(&udp, "word").await).unwrap();
    assert_eq!((&got["short_message"], &got["level"]), (&"a \"word\"".into(), &6.into()));
    assert_eq!((&got["_container_name"], &got["_STAGE"]), (&"gelf.1".into(), &"test".into()));
    assert!(datagram(&udp, "bad").await.contains("\"level\":3"));

    let config = with(shell("syslog", "echo plain"), |c| {
        let options = [
            ("syslog-address", address.as_str()),
            ("syslog-format", "rfc5424"),
            ("syslog-facility", "local0"),
            ("tag", "{{.Name}}"),
        ];
        c.log_driver = driver("syslog", &options);
    });
    host.run(&config).await;
    let got = datagram(&udp, "plain").await;
    assert!(got.starts_with("<134>1 20") && got.contains(" syslog.1 "), "{got}");

    // A receiver that starts late still gets the earlier output.
    let free = testkit::ports::reserve().unwrap();
    let config = with(shell("fluentd", "echo early; sleep 1000"), |c| {
        c.log_driver = driver("fluentd", &[("fluentd-address", &free.to_string())]);
    });
    host.start(&config).await.unwrap();
    eventually("it has begun", async || host.output("fluentd").await == "early\n").await;
    let listener = tokio::net::TcpListener::bind(free).await.unwrap();
    let (mut stream, _) = timeout(listener.accept()).await.unwrap();
    let mut got: Vec<u8> = Vec::new();
    while !got.windows(5).any(|window| window == b"early") {
        let mut buffer = [0; 4_096];
        let count = timeout(tokio::io::AsyncReadExt::read(&mut stream, &mut buffer)).await.unwrap();
        assert!(count > 0, "{got:?}");
        got.extend(&buffer[..count]);
    }
    assert_eq!(&got[..2], [0x93, 0xdb], "a list that begins with a text");
}
