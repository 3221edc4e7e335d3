//! Sets hosts up with `shoal node add`, through a real sshd.
//!
//! Each host has its own `/usr/local`, `/etc` and `/run`, and processes. It has no systemd, so a
//! script stands in for `systemctl`.

use std::process::{Child, Command, Stdio};

use integration::{CommandOutput, Host, Lab, SHORT, eventually, program};

const SERVER: &str = testkit::servers::SSHD;
const SYSTEMCTL: &str = r#"#!/bin/sh
pid=$(cat /run/daemon.pid 2>/dev/null)
is_running() { [ -n "$pid" ] && [ -e "/proc/$pid/exe" ]; }
case "$*" in
    restart*)
        ! is_running || kill "$pid"
        while is_running; do sleep 0.1; done
        setsid /usr/local/bin/shoal daemon >>"$(cat /run/dir)/log" 2>&1 </dev/null 9>&- &
        echo $! >/run/daemon.pid
        until /usr/local/bin/shoal version >/dev/null 2>&1; do sleep 0.1; done ;;
    *MainPID*) echo "$pid" ;;
    *ActiveState*) if is_running; then echo active; else echo inactive; fi ;;
esac
"#;

/// Stands in for `timeout`, and lets every other request for the daemon's state time out.
const SLOW_TIMEOUT: &str = r#"#!/bin/sh
case "$*" in
    *"shoal info"*) rmdir /run/slow 2>/dev/null || { mkdir /run/slow; exit 124; } ;;
esac
exec /usr/bin/timeout "$@"
"#;

/// Everything on the host ends when this is dropped.
struct FreshHost(Child);

impl FreshHost {
    fn boot(lab: &Lab, host: &Host) -> Self {
        let keys = lab.folder().display();
        let dir = host.folder().display();
        let name = host.name();
        std::fs::write(host.folder().join("systemctl"), SYSTEMCTL).unwrap();
        let script = format!(
            "mkdir -p {dir}/tmp {dir}/etc {dir}/work {dir}/local/sbin {dir}/local/bin
             hostname {name}
             install {dir}/systemctl {dir}/local/sbin; mount --bind {dir}/local /usr/local
             mount -t overlay -o lowerdir=/etc,upperdir={dir}/etc,workdir={dir}/work etc /etc
             mount -t tmpfs run /run; mkdir -p /run/systemd/system; echo {dir} >/run/dir
             mkdir -p /etc/shoal; echo 'data_dir = \"{dir}/data\"' >/etc/shoal/shoal.toml
             {SERVER} -D -f /dev/null -h {keys}/key -o AuthorizedKeysFile={keys}/key.pub \
                 -o SetEnv=TMPDIR={dir}/tmp \
                 -o StrictModes=no -o UsePAM=no -o PidFile=none -o PasswordAuthentication=no &
             wait"
        );
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", host.netns().display()));
        command.args(["unshare", "-mup", "--kill-child", "--mount-proc", "sh", "-ec", &script]);
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap();
        let fresh = Self(child);
        eventually("sshd", SHORT, || Ok(ssh(lab, host, "true").code == 0)).unwrap();
        fresh
    }
}

impl Drop for FreshHost {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Runs a command on the lab's client, whose `ssh` has the lab's key.
fn on_client(lab: &Lab, args: &[&str]) -> CommandOutput {
    let path = format!("PATH={}/bin:{}", lab.folder().display(), std::env::var("PATH").unwrap());
    lab.client().inside("env", &[&[&*path], args].concat()).unwrap()
}

fn ssh(lab: &Lab, host: &Host, command: &str) -> CommandOutput {
    on_client(lab, &["ssh", host.address(), command])
}

/// Each `node add` uploads the binary, and half of a debug build is symbols.
fn stripped_binary(lab: &Lab) -> String {
    let built = program("shoal", "SHOAL_BIN", false).unwrap();
    let stripped = format!("{}/shoal", lab.folder().display());
    on_client(lab, &["strip", "-o", &stripped, built.to_str().unwrap()]).ok().unwrap();
    stripped
}

/// Interrupts `add` after its upload in several ways, and searches host 2 for the token.
fn check_interruptions(lab: &Lab, token: &str, add: impl Fn() -> CommandOutput) {
    let dir = lab.folder().display();
    let host = lab.host(2);
    let outage = lab.folder().join("outage");
    std::fs::write(lab.folder().join("token"), token).unwrap();
    let search = format!(
        "ssh {} 'grep -rlsF -f {dir}/token $TMPDIR /proc/[0-9]*/cmdline /proc/[0-9]*/environ
         echo searched' >{dir}/found",
        host.address()
    );

    for interruption in ["set -- -p 23 \"$@\"", "kill -INT $PPID; exit 1", "kill -9 $PPID; exit 1"]
    {
        std::fs::write(&outage, format!("{search}\n{interruption}")).unwrap();
        assert_ne!(add().code, 0);
        assert_eq!(std::fs::read_to_string(lab.folder().join("found")).unwrap(), "searched\n");
        let is_removed = || Ok(std::fs::read_dir(host.folder().join("tmp"))?.count() == 0);
        eventually("the upload's removal", SHORT, is_removed).unwrap();
    }
    std::fs::remove_file(outage).unwrap();
}

/// An error of the doctor stops `add` before it installs anything on host 2.
fn check_refusal(lab: &Lab, add: impl Fn() -> CommandOutput) {
    let host = lab.host(2);
    ssh(lab, host, "echo 'bogus = 1' >>/etc/shoal/shoal.toml").ok().unwrap();
    let refusal = add().failure().unwrap();
    assert!(refusal.contains("bogus") && refusal.contains("--skip-doctor"), "{refusal}");
    assert!(!host.folder().join("local/bin/shoal").exists());
    ssh(lab, host, "sed -i /bogus/d /etc/shoal/shoal.toml").ok().unwrap();
}

#[test]
fn two_commands_make_a_cluster_and_running_them_again_repairs_it() {
    if !testkit::servers::are_unpacked() {
        return testkit::skip(testkit::servers::MISSING);
    }
    let mut lab = Lab::new(2).unwrap();
    lab.add_client().unwrap();
    let dir = lab.folder().display();
    let options = format!(
        "-F /dev/null -i {dir}/key -o BatchMode=yes -o LogLevel=ERROR \
         -o StrictHostKeyChecking=accept-new -o UserKnownHostsFile={dir}/known"
    );
    // The login that runs the installer first runs the file `outage`, if it exists.
    let outage = format!(r#"case "$*" in *add-node*) [ -e {dir}/outage ] && . {dir}/outage; esac"#);
    let setup = format!(
        "ssh-keygen -q -t ed25519 -N '' -f {dir}/key; mkdir {dir}/bin
         printf '#!/bin/sh\\n{outage}\\nexec /usr/bin/ssh {options} \"$@\"' >{dir}/bin/ssh
         chmod +x {dir}/bin/ssh"
    );
    on_client(&lab, &["sh", "-ec", &setup]).ok().unwrap();
    let _hosts: Vec<_> = lab.hosts().iter().map(|host| FreshHost::boot(&lab, host)).collect();
    let binary = stripped_binary(&lab);
    let shoal = |words: &str| {
        let args = [binary.as_str()].into_iter().chain(words.split(' '));
        on_client(&lab, &args.collect::<Vec<_>>())
    };
    let add = "-H ssh://root@10.254.0.1 node add root@10.254.0.2";

    let unreachable = shoal("node add --init root@10.254.0.1:23").failure().unwrap();
    assert!(unreachable.contains("cannot check root@10.254.0.1:23"), "{unreachable}");
    shoal("node add --init root@10.254.0.1").ok().unwrap();
    let token = shoal("-H ssh://root@10.254.0.1 swarm join-token -q worker").ok().unwrap();
    check_interruptions(&lab, &token, || shoal(add));
    check_refusal(&lab, || shoal(add));
    let added = shoal(add).ok().unwrap();
    assert!(added.contains("joined a swarm as a worker") && added.contains("ingress"), "{added}");

    let worker = lab.host(2);
    let promoted = shoal(&format!("{add} --manager")).failure().unwrap();
    assert!(promoted.contains("already a worker"), "{promoted}");
    let stat = "stat -c %i /usr/local/bin/shoal";
    let installed = ssh(&lab, worker, &format!("kill -9 $(cat /run/daemon.pid); {stat}")).ok();
    let foreign = shoal("node add --init root@10.254.0.2").failure().unwrap();
    assert!(foreign.contains("already in a cluster"), "{foreign}");
    assert_eq!(ssh(&lab, worker, stat).ok().unwrap(), installed.unwrap());
    ssh(&lab, worker, "kill -9 $(cat /run/daemon.pid); rm /usr/local/bin/shoal").ok().unwrap();
    std::fs::write(worker.folder().join("local/bin/timeout"), SLOW_TIMEOUT).unwrap();
    ssh(&lab, worker, "chmod +x /usr/local/bin/timeout").ok().unwrap();
    let repaired = shoal(&format!("{add} --skip-doctor"));
    assert!(!repaired.err.contains("can run Shoal"), "{}", repaired.err);
    assert!(repaired.ok().unwrap().contains("already a member"));
    let nodes = shoal("-H ssh://root@10.254.0.1 node ls --format {{.Hostname}}:{{.Status}}");
    assert_eq!(nodes.ok().unwrap(), "h1:Ready\nh2:Ready\n");
}
