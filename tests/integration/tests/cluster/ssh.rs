//! Reaches a daemon on another host through real SSH, with `-H ssh://…`.
//!
//! The test runs a private server in a host's network namespace, with its own keys and
//! configuration. It is skipped if openssh-server is not installed. Nothing installs that package,
//! because it would start a server on the machine itself.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use integration::{CommandOutput, Host, IMAGE, LONG, Lab, SHORT, booted, eventually, program};

const SERVER: &str = testkit::servers::SSHD;
const PORT: u16 = 2222;

#[test]
fn a_daemon_on_another_host_is_reached_through_ssh() {
    if !testkit::servers::are_unpacked() {
        testkit::skip(testkit::servers::MISSING);
        return;
    }
    let lab = booted(2).unwrap();
    let far = lab.host(1);
    let near = lab.host(2);
    let ssh = Ssh::start(&lab, far);

    // Everything works over SSH: writes, text output and a large image.
    ssh.shoal(near, PORT, &["swarm", "init", "--advertise-addr", far.address()]).ok().unwrap();
    let archive = lab.folder().join("whoami.tar");
    let whoami = program("whoami", "WHOAMI_BIN", true).unwrap();
    assert!(Command::new(whoami).arg("image").arg(&archive).status().unwrap().success());
    ssh.shoal(near, PORT, &["image", "load", "-q", "-i", archive.to_str().unwrap()]).ok().unwrap();
    let create = ["service", "create", "--name", "web", "--wait-timeout", "1m", IMAGE];
    ssh.shoal(near, PORT, &create).ok().unwrap();
    far.wait_for_running("web", 1, LONG).unwrap();
    let listed = ssh.shoal(near, PORT, &["node", "ls", "--format", "{{.Hostname}}"]).ok();
    assert_eq!(listed.unwrap(), "h1\n");
    let link = ssh.shoal(near, PORT, &["ui"]).ok().unwrap();
    assert!(link.starts_with("http://127.0.0.1:"), "{link}");
    assert_eq!(far.running_tasks("web").unwrap().len(), 2, "the page's visitor has scaled it");

    // Failures keep their exit code and message.
    let rejected = ssh.shoal(near, PORT, &["service", "inspect", "nosuch"]);
    assert_eq!(rejected.code, 1, "{rejected:?}");
    assert!(rejected.err.contains("nosuch"), "{rejected:?}");
    let nobody = ssh.shoal(near, PORT + 1, &["node", "ls"]);
    assert_eq!(nobody.code, 1, "{nobody:?}");
    assert!(nobody.err.contains("ssh://root@10.254.0.1 is not responding"), "{nobody:?}");
    far.stop().unwrap();
    let down = ssh.shoal(near, PORT, &["node", "ls"]);
    assert_eq!(down.code, 1, "{down:?}");
    assert!(down.err.contains("cannot connect to unix://"), "{down:?}");

    // No command leaves a process behind on the far side.
    eventually("the end of the far side's commands", SHORT, || Ok(!is_dialled(far)?)).unwrap();
}

/// `true` if a `shoal system dial-stdio` runs for this host.
fn is_dialled(host: &Host) -> anyhow::Result<bool> {
    let socket = host.socket().display().to_string();
    for entry in fs::read_dir("/proc")?.flatten() {
        let read = |name: &str| fs::read(entry.path().join(name)).unwrap_or_default();
        let has = |bytes: &[u8], text: &str| String::from_utf8_lossy(bytes).contains(text);
        if has(&read("cmdline"), "dial-stdio") && has(&read("environ"), &socket) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// An SSH server on a host, and the client configuration for it.
struct Ssh {
    server: Child,
    log: PathBuf,
    /// A directory whose `ssh` is the real one with our keys.
    path: PathBuf,
}

impl Ssh {
    fn start(lab: &Lab, far: &Host) -> Self {
        let directory = lab.folder().join("ssh");
        fs::create_dir_all(&directory).unwrap();
        for name in ["host", "user"] {
            let key = directory.join(name);
            let args = ["-q", "-t", "ed25519", "-N", "", "-f"];
            assert!(Command::new("ssh-keygen").args(args).arg(key).status().unwrap().success());
        }
        let shoal = program("shoal", "SHOAL_BIN", false).unwrap();
        let public = fs::read_to_string(directory.join("user.pub")).unwrap();
        // The far side's `shoal` and its socket are found as they would be by their defaults.
        let line = format!(
            "command=\"PATH={}:$PATH SHOAL_HOST=unix://{} sh -c \\\"$SSH_ORIGINAL_COMMAND\\\"\" \
             {public}",
            shoal.parent().unwrap().display(),
            far.socket().display(),
        );
        fs::write(directory.join("authorized"), line).unwrap();
        let dir = directory.display();
        let address = far.address();
        let config = format!(
            "Port {PORT}\nListenAddress {address}\nHostKey {dir}/host\nPidFile none\n\
             AuthorizedKeysFile {dir}/authorized\nPermitRootLogin prohibit-password\n\
             PasswordAuthentication no\nKbdInteractiveAuthentication no\nUsePAM no\n\
             StrictModes no\nLogLevel DEBUG\n"
        );
        fs::write(directory.join("sshd_config"), config).unwrap();
        let client = format!(
            "Host *\n  IdentityFile {dir}/user\n  IdentitiesOnly yes\n  BatchMode yes\n  \
             StrictHostKeyChecking accept-new\n  UserKnownHostsFile {dir}/known\n  LogLevel ERROR\n"
        );
        fs::write(directory.join("ssh_config"), client).unwrap();
        let path = directory.join("bin");
        fs::create_dir_all(&path).unwrap();
        let script = format!("#!/bin/sh\nexec /usr/bin/ssh -F {dir}/ssh_config \"$@\"\n");
        fs::write(path.join("ssh"), script).unwrap();
        #[expect(clippy::disallowed_methods, reason = "the test's own files")]
        fs::set_permissions(path.join("ssh"), fs::Permissions::from_mode(0o755)).unwrap();
        let log = directory.join("log");
        let server = Command::new("nsenter")
            .arg(format!("--net=/run/netns/{}", far.namespace()))
            .args([SERVER, "-D", "-e", "-f"])
            .arg(directory.join("sshd_config"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(fs::File::create(&log).unwrap())
            .spawn()
            .unwrap();
        let port = format!("exec 3<>/dev/tcp/{address}/{PORT}");
        eventually("the ssh server", SHORT, || Ok(far.inside("bash", &["-c", &port])?.code == 0))
            .unwrap();
        Self { server, log, path }
    }

    /// Runs `shoal` on `near` against the daemon behind the server.
    fn shoal(&self, near: &Host, port: u16, args: &[&str]) -> CommandOutput {
        let shoal = program("shoal", "SHOAL_BIN", false).unwrap();
        let path = format!("PATH={}:{}", self.path.display(), std::env::var("PATH").unwrap());
        let url = format!("ssh://root@10.254.0.1:{port}");
        let browser = concat!("BROWSER=", env!("CARGO_MANIFEST_DIR"), "/../dashboard/visit.mjs");
        let words = [&path, browser, shoal.to_str().unwrap(), "-H", &url];
        near.inside("env", &[&words[..], args].concat()).unwrap()
    }
}

impl Drop for Ssh {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- log of sshd\n{}", fs::read_to_string(&self.log).unwrap_or_default());
        }
        drop(self.server.kill());
        drop(self.server.wait());
    }
}
