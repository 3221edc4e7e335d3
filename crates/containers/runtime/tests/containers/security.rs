//! Probes the isolation of real containers, with one test for each known defect of container
//! libraries.

use std::os::unix::fs::MetadataExt;

use interfaces::runtime::{ContainerBackend, ContainerConfig, MountedSecretOrConfig};

use crate::support::{
    TestHost, append, base_layer, block_on, config_json, eventually, image_archive, probe, shell,
    with,
};

pub(crate) const TESTS: &[crate::Test] = &[
    ("a_default_container_has_dockers_privileges", || block_on(default_privileges())),
    ("a_user_namespace_cannot_be_cloned", || block_on(clone_is_filtered())),
    ("unlisted_calls_are_refused", || block_on(unlisted_calls_are_refused())),
    ("devices_cannot_be_opened", || block_on(devices_cannot_be_opened())),
    ("our_binary_is_out_of_reach", || block_on(our_binary_is_out_of_reach())),
    ("a_container_cannot_raise_its_own_limits", || block_on(limits_cannot_be_raised())),
    ("nothing_of_the_image_is_loaded", || block_on(nothing_of_the_image_is_loaded())),
    ("groups_of_the_daemon_stay_outside", || block_on(groups_stay_outside())),
    ("apparmor_confines_by_default", || block_on(apparmor_confines())),
    ("kernel_files_are_masked", || block_on(kernel_files_are_masked())),
    (
        "the_daemons_files_and_other_tasks_secrets_are_out_of_reach",
        || block_on(others_are_hidden()),
    ),
];

/// Prints the process's own status, without a shell that would change it.
fn status(id: &str) -> ContainerConfig {
    with(shell(id, ""), |c| {
        c.spec.command = vec!["/bin/cat".into(), "/proc/self/status".into()];
        c.spec.args = Vec::new();
    })
}

fn field<'a>(output: &'a str, name: &str) -> &'a str {
    let line = output.lines().find(|line| line.starts_with(name)).unwrap_or_default();
    line.split_whitespace().nth(1).unwrap_or_default()
}

async fn default_privileges() {
    let host = TestHost::new().await;
    let (_, output) = host.run(&status("root")).await;
    for (name, value) in [
        ("CapInh", "0000000000000000"),
        ("CapPrm", "00000000a80425fb"),
        ("CapEff", "00000000a80425fb"),
        ("CapBnd", "00000000a80425fb"),
        ("CapAmb", "0000000000000000"),
        ("Seccomp", "2"),
        ("NoNewPrivs", "0"),
        ("SigIgn", "0000000000000000"),
        ("SigBlk", "0000000000000000"),
    ] {
        assert_eq!(field(&output, name), value, "{name} in {output}");
    }
    let user = with(status("user"), |c| c.spec.user = "app".into());
    let (_, output) = host.run(&user).await;
    assert_eq!(field(&output, "CapEff"), "0000000000000000", "{output}");
    assert_eq!(field(&output, "CapPrm"), "0000000000000000", "{output}");
    assert_eq!(field(&output, "CapBnd"), "00000000a80425fb", "{output}");
    assert_eq!(field(&output, "Seccomp"), "2", "{output}");
    let bare = with(status("bare"), |c| {
        c.spec.cap_drop = vec!["ALL".into()];
        c.spec.cap_add = vec!["NET_BIND_SERVICE".into()];
    });
    let (_, output) = host.run(&bare).await;
    assert_eq!(field(&output, "CapBnd"), "0000000000000400", "{output}");
    assert_eq!(field(&output, "CapEff"), "0000000000000400", "{output}");
}

async fn clone_is_filtered() {
    let host = TestHost::new().await;
    let eperm = libc::EPERM;
    let enosys = libc::ENOSYS;
    let cases = [
        ("plain", 0, "ok".to_owned()),
        ("user", libc::CLONE_NEWUSER, eperm.to_string()),
        ("net", libc::CLONE_NEWNET, eperm.to_string()),
        ("mount", libc::CLONE_NEWNS, eperm.to_string()),
    ];
    for (id, flags, expected) in cases {
        let (_, output) = host.run(&probe(id, &["clone", &flags.to_string()])).await;
        assert_eq!(output.trim(), expected, "{id}");
    }
    let clone3 = libc::SYS_clone3.to_string();
    let (_, output) = host.run(&probe("clone3", &["syscall", &clone3])).await;
    assert_eq!(output.trim(), enosys.to_string());
    let admin = with(probe("admin", &["clone", &libc::CLONE_NEWUSER.to_string()]), |c| {
        c.spec.cap_add = vec!["SYS_ADMIN".into()]
    });
    let (_, output) = host.run(&admin).await;
    assert_eq!(output.trim(), "ok");
}

async fn unlisted_calls_are_refused() {
    let host = TestHost::new().await;
    for (id, number, expected) in [
        ("reboot", libc::SYS_reboot, libc::EPERM),
        ("mount", libc::SYS_mount, libc::EPERM),
        ("bpf", libc::SYS_bpf, libc::EPERM),
        ("uring", libc::SYS_io_uring_setup, libc::EPERM),
        ("add-key", libc::SYS_add_key, libc::EPERM),
        ("keyctl", libc::SYS_keyctl, libc::EPERM),
        ("future", 1_500, libc::ENOSYS),
    ] {
        let (_, output) = host.run(&probe(id, &["syscall", &number.to_string()])).await;
        assert_eq!(output.trim(), expected.to_string(), "{id}");
    }
    let getpid = libc::SYS_getpid.to_string();
    let (_, output) = host.run(&probe("getpid", &["syscall", &getpid])).await;
    assert_eq!(output.trim(), "ok");
}

async fn devices_cannot_be_opened() {
    let host = TestHost::new().await;
    // /dev/mem, the first terminal, the first serial line and loop control.
    for (id, major, minor) in
        [("mem", "1", "1"), ("tty1", "4", "1"), ("serial", "4", "64"), ("loop", "10", "237")]
    {
        let (_, output) = host.run(&probe(id, &["device", major, minor])).await;
        assert_eq!(output, format!("mknod ok\nopen {}\n", libc::EPERM), "{id}");
    }
    // An allowed device works wherever it is created, which chroots inside containers need.
    let (_, output) = host.run(&probe("null", &["device", "1", "3"])).await;
    assert_eq!(output, "mknod ok\nopen ok\n");
    // VPN images create /dev/net/tun themselves. A kernel without the driver gives another error.
    let (_, output) = host.run(&probe("tun", &["device", "10", "200"])).await;
    let allowed = ["ok".to_owned(), libc::ENODEV.to_string()];
    assert!(allowed.iter().any(|end| output == format!("mknod ok\nopen {end}\n")), "{output}");
    let (_, output) = host.run(&shell("zero", "head -c 3 /dev/zero | wc -c; : > /dev/null")).await;
    assert_eq!(output.trim(), "3");
}

/// The VM of `tests/machines/guest/run` always has AppArmor.
async fn apparmor_confines() {
    let enabled = std::fs::read_to_string("/sys/module/apparmor/parameters/enabled");
    if !enabled.is_ok_and(|text| text.starts_with('Y')) {
        assert!(std::env::var_os("APPARMOR_REQUIRED").is_none(), "it has to be here");
        testkit::skip("this kernel has no AppArmor");
        return;
    }
    let host = TestHost::new().await;
    // Only the profile keeps such a container from mounting.
    let script = "cat /proc/self/attr/current; mount -t tmpfs none /tmp || echo refused";
    let mounts = with(shell("mounts", script), |c| c.spec.cap_add = vec!["SYS_ADMIN".into()]);
    let (_, output) = host.run(&mounts).await;
    assert!(output.starts_with("shoal-default (enforce)"), "{output}");
    assert!(output.contains("\nrefused\n"), "{output}");
    // Without seccomp, this is as if a 32-bit program had used `socketcall`.
    for (id, family) in [("alg", libc::AF_ALG), ("vsock", libc::AF_VSOCK)] {
        let config = with(probe(id, &["socket", &family.to_string()]), |c| {
            c.spec.privileges.get_or_insert_default().seccomp_mode = "unconfined".into();
        });
        assert_eq!(host.run(&config).await.1.trim(), libc::EACCES.to_string(), "{id}");
    }
    // The shim can signal it, and it can signal its children.
    let script =
        "sleep 60 & kill $! && wait; trap 'exit 7' TERM; echo ready; while :; do sleep 0.1; done";
    host.start(&shell("stops", script)).await.unwrap();
    eventually("the program to wait", async || host.output("stops").await.contains("ready")).await;
    assert_eq!(host.stop("stops", 30_000).await.code, 7);
}

async fn our_binary_is_out_of_reach() {
    let host = TestHost::new().await;
    let binary = std::env::current_exe().unwrap();
    let before = std::fs::metadata(&binary).unwrap();
    let config = with(shell("self", ""), |c| {
        c.spec.command = vec!["/proc/self/exe".into()];
        c.spec.args = vec!["--list".into()];
    });
    // It runs the read-only copy or nothing; neither can be written.
    let _ = host.start(&config).await;
    let _ = host.wait("self").await;
    let script = "for p in /proc/[0-9]*/exe; do echo x >> $p && echo WROTE $p; done; echo done";
    let (_, output) = host.run(&shell("write", script)).await;
    assert!(!output.contains("WROTE") && output.contains("done"), "{output}");
    let after = std::fs::metadata(&binary).unwrap();
    assert_eq!((before.len(), before.mtime()), (after.len(), after.mtime()));
    // Descriptors of the daemon or the shim do not leak into the container.
    let (_, output) = host.run(&shell("fds", "ls /proc/self/fd")).await;
    let open: Vec<&str> = output.split_whitespace().collect();
    assert_eq!(open, ["0", "1", "2", "3"], "the fourth is ls's own");
}

async fn kernel_files_are_masked() {
    let host = TestHost::new().await;
    // The files are only opened, so that nothing happens to the machine if they are writable.
    let script = "cat /proc/kcore | head -c 1 | wc -c; cat /proc/timer_list | wc -c; \
                  true >> /proc/sys/kernel/panic || echo refused; \
                  true >> /proc/sysrq-trigger || echo refused; \
                  touch /sys/x || echo refused; mount -t tmpfs none /tmp || echo refused";
    let (_, output) = host.run(&shell("a", script)).await;
    let words: Vec<&str> = output.lines().filter(|l| matches!(*l, "0" | "refused")).collect();
    assert_eq!(words, ["0", "0", "refused", "refused", "refused", "refused"], "{output}");

    // Which of these exist depends on the kernel and the hardware.
    let script = "for path in /proc/acpi /proc/asound /proc/interrupts /proc/keys /proc/scsi \
                    /sys/firmware /sys/devices/virtual/powercap; do \
                    test -e $path && ! grep -q \" $path tmpfs \" /proc/mounts && echo $path; \
                  done; echo done";
    assert_eq!(host.run(&shell("b", script)).await.1, "done\n");
}

async fn others_are_hidden() {
    let host = TestHost::new().await;
    let socket = host.run_dir().join("shoal.sock");
    let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
    let owner = with(shell("owner", "cat /run/secrets/key; sleep 1000"), |c| {
        c.spec.secrets = vec![types::FileReference {
            id: types::SecretOrConfigId::MIN,
            name: "key".into(),
            target: "/run/secrets/key".into(),
            uid: "0".into(),
            gid: "0".into(),
            mode: 0o444,
            in_place: false,
        }];
    });
    host.runtime.create(&owner).await.unwrap();
    let content = std::sync::Arc::new(types::SensitiveBytes(b"hunter2\n".to_vec()));
    let secret = MountedSecretOrConfig { number: 0, uid: 0, gid: 0, mode: 0o444, content };
    host.runtime.set_secrets_and_configs("owner", vec![secret]).await.unwrap();
    host.runtime.start("owner").await.unwrap();
    eventually("the secret", async || host.output("owner").await == "hunter2\n").await;
    let paths = [
        socket.display().to_string(),
        host.data_dir().display().to_string(),
        "/run/secrets/key".to_owned(),
        format!("/proc/{}/root/run/secrets/key", host.pid("owner").await),
    ];
    let script = format!(
        "for root in / /proc/[0-9]*/root /proc/[0-9]*/cwd/../../..; do for path in {}; do \
           test -e $root/$path && echo FOUND $root/$path; done; done; echo /proc/[0-9]*",
        paths.join(" ")
    );
    assert_eq!(host.run(&shell("other", &script)).await.1, "/proc/1\n");
}

async fn limits_cannot_be_raised() {
    let host = TestHost::new().await;
    let script = "for g in /sys/fs/cgroup /sys/fs/cgroup/*; do \
                    [ -e $g/cgroup.procs ] && echo 0 > $g/cgroup.procs && echo OPEN $g; \
                    for limit in memory.limit_in_bytes memory.max; do \
                      [ -e $g/$limit ] && echo 1073741824 > $g/$limit && echo RAISED; \
                    done; \
                  done; touch /sys/fs/cgroup/x && echo WRITTEN; echo done";
    let config = with(shell("limited", script), |c| c.resources.limits.memory_bytes = 64 << 20);
    let (_, output) = host.run(&config).await;
    let message: Vec<&str> = output.lines().filter(|line| !line.contains("Read-only")).collect();
    assert_eq!(message, ["done"], "{output}");
}

/// By default, the C library looks up users as the image's `nsswitch.conf` says, and loads the
/// library named there. The library in this test creates a file when it is loaded.
async fn nothing_of_the_image_is_loaded() {
    let host = TestHost::new().await;
    let mut layer = tar::Builder::new(Vec::new());
    let file = tar::EntryType::Regular;
    append(
        &mut layer,
        file,
        "etc/nsswitch.conf",
        0o644,
        b"passwd: mark\ngroup: mark\nhosts: mark\n",
    );
    let Some(library) = marking_library() else {
        testkit::skip("there is no C compiler");
        return;
    };
    for dir in ["lib", "lib64", "usr/lib", "lib/x86_64-linux-gnu", "lib/aarch64-linux-gnu"] {
        append(&mut layer, file, &format!("{dir}/libnss_mark.so.2"), 0o755, &library);
    }
    let layer = layer.into_inner().unwrap();
    let archive = image_archive(&[&base_layer(), &layer], &["test/marks:1"], config_json());
    host.load(archive).await.unwrap();
    for (id, user, env, home) in [
        ("unknown", "4242", vec![], "/"),
        ("known", "app", vec!["HOME=".to_owned()], "/home/app"),
        ("given", "0", vec!["HOME=/given".to_owned()], "/given"),
    ] {
        let config =
            with(shell(id, "echo $HOME; test -e /tmp/loaded && echo loaded || echo clean"), |c| {
                c.spec.image = "test/marks:1".into();
                c.spec.user = user.into();
                c.spec.env = env;
            });
        let (_, output) = host.run(&config).await;
        assert_eq!(output, format!("{home}\nclean\n"), "{id}");
    }
}

/// Returns `None` if there is no C compiler, as in the test VM.
fn marking_library() -> Option<Vec<u8>> {
    let dir = tempfile::tempdir().unwrap();
    let source = dir.path().join("mark.c");
    let library = dir.path().join("mark.so");
    let text = "#include <fcntl.h>\n#include <unistd.h>\n\
                __attribute__((constructor)) static void mark(void) {\n\
                  int fd = open(\"/tmp/loaded\", O_CREAT | O_WRONLY, 0644);\n\
                  if (fd >= 0) { write(fd, \"loaded\\n\", 7); close(fd); }\n}\n";
    std::fs::write(&source, text).unwrap();
    let compiler = std::process::Command::new("cc")
        .args(["-shared", "-fPIC", "-w", "-o"])
        .args([&library, &source])
        .status();
    if compiler.as_ref().is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound) {
        return None;
    }
    assert!(compiler.unwrap().success());
    Some(std::fs::read(&library).unwrap())
}

/// Covers a daemon that an administrator has started from their own shell.
async fn groups_stay_outside() {
    let host = TestHost::new().await;
    nix::unistd::setgroups(&[0, 4, 27].map(nix::unistd::Gid::from_raw)).unwrap();
    let groups = |output: &str| -> Vec<String> {
        let line = output.lines().find_map(|line| line.strip_prefix("Groups:"));
        line.unwrap_or("none").split_whitespace().map(str::to_owned).collect()
    };
    for (id, user, expected) in [
        ("root", "0", vec!["0"]),
        ("number", "4242:4242", vec!["4242"]),
        ("member", "app", vec!["77", "1001"]),
    ] {
        let config = with(status(id), |c| c.spec.user = user.into());
        let (_, output) = host.run(&config).await;
        assert_eq!(groups(&output), expected, "{id}: {output}");
    }
}
