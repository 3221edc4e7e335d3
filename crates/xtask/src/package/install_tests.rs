//! Runs `deploy/install.sh` in a mount namespace with an empty `/usr/local` and a fake systemd.
//! `tests/machines/guest/systemd` runs the real daemon under the real systemd.

use super::tests::{fake_release, write_script};
use super::*;

const SETUP: &str = r#"
    PATH=$PWD/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
    mount -t tmpfs -o size=4m none /usr/local
    mount -t tmpfs none /run
    mount -t tmpfs none /var/lib
    [ ! -d /usr/lib/systemd/system ] || mount -t tmpfs none /usr/lib/systemd/system
    [ ! -d /etc/shoal ] || mount -t tmpfs none /etc/shoal
    mkdir -p /run/systemd/system
    echo inactive >/run/state
    installer() { ./1/install.sh "$@" 2>&1; }
    fails() { if installer "$@" >/run/output; then exit 1; fi; tail -n 1 /run/output; }
    running() { cat /run/running; }
"#;

/// Starts no process, but records which version would be running.
const SYSTEMCTL: &str = r#"
    case "$*" in
        restart*)
            version=$(shoal --version)
            [ ! -e "/run/crash-${version#* }" ] || { echo nothing >/run/running; exit 1; }
            [ ! -e /run/interrupt ] || { rm /run/interrupt; kill -9 $(cat /run/installer); exit 1; }
            [ ! -e /run/slow ] || exit 124
            echo "$version" >/run/running ;;
        stop*) [ ! -e /run/stuck ] || exit 1; rm -f /run/running ;;
        *ActiveState*) [ -e /run/running ] && echo active || echo inactive ;;
        *NRestarts*) echo 0 ;;
        *MainPID*) echo daemon ;;
        *disable*) rm -f /run/enabled ;;
        *enable*) touch /run/enabled ;;
    esac
"#;

/// Runs a script with the releases 1 and 2 in its directory, and returns what it printed.
fn run_on_new_host(script: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    fake_release(dir.path(), "1");
    fake_release(dir.path(), "2");
    let bin = dir.path().join("bin");
    fs::create_dir(&bin).unwrap();
    write_script(&bin.join("systemctl"), SYSTEMCTL);
    write_script(&bin.join("groupadd"), "");
    write_script(&bin.join("journalctl"), "");
    write_script(&bin.join("readlink"), "[ $1 = /proc/daemon/exe ] && echo /usr/local/bin/shoal");
    let mut unshare = Command::new("unshare");
    unshare.args(["--map-root-user", "--mount", "--pid", "--fork", "--mount-proc", "sh", "-ec"]);
    let output = unshare.arg(format!("{SETUP}{script}")).current_dir(dir.path()).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{printed}{}", String::from_utf8_lossy(&output.stderr));
    printed.replace("install.sh: ", "")
}

#[test]
fn shoal_is_installed_upgraded_and_removed_without_touching_its_data() {
    let printed = run_on_new_host(
        "installer 1/*.tar.gz; running; ls /run/enabled
        installer 2/*.tar.gz; running
        mkdir /var/lib/shoal; echo data >/var/lib/shoal/file
        /usr/local/lib/shoal/install.sh uninstall >/dev/null
        find /usr/local /run/enabled /run/running -type f 2>/dev/null || true
        cat /var/lib/shoal/file",
    );
    let expected = "installed shoal 1\nshoal 1\n/run/enabled\nupgraded to shoal 2\nshoal 2\ndata\n";
    assert_eq!(printed, expected);
}

#[test]
fn a_tarball_that_cannot_be_verified_changes_nothing() {
    let printed = run_on_new_host(
        "installer 1/*.tar.gz >/dev/null
        fails --sha256 $(printf %064d 0) 2/*.tar.gz
        echo damage >>$(echo 2/*.tar.gz); fails 2/*.tar.gz
        cp 1/SHA256SUMS 2; fails 2/*.tar.gz
        rm 2/SHA256SUMS; fails 2/*.tar.gz
        fails http://127.0.0.1:1/shoal.tar.gz
        fails 1/*.deb
        shoal --version",
    );
    let expected = [
        "checksum mismatch",
        "checksum mismatch",
        "2/SHA256SUMS doesn't list",
        "cannot read 2/SHA256SUMS",
        "an http:// URL needs --sha256",
        "cannot unpack",
        "shoal 1",
    ];
    assert_eq!(printed.lines().count(), expected.len(), "{printed}");
    for (line, start) in printed.lines().zip(expected) {
        assert!(line.starts_with(start), "{printed}");
    }
}

#[test]
fn checksums_saved_as_utf16_with_crlf_are_read() {
    let printed = run_on_new_host(
        r"sed 's/$/\r/' 1/SHA256SUMS | iconv -t UTF-16 >sums; mv sums 1/SHA256SUMS
        installer 1/*.tar.gz",
    );
    assert_eq!(printed, "installed shoal 1\n");
}

#[test]
fn a_version_that_crashes_or_cannot_open_the_cluster_is_rolled_back() {
    for fault in ["touch /run/crash-2", "echo error >/run/state-2"] {
        let printed = run_on_new_host(&format!(
            "installer 1/*.tar.gz >/dev/null; {fault}; fails 2/*.tar.gz; running; shoal --version"
        ));
        let failure = "shoal 2 was not installed. The previous version is running again.";
        assert_eq!(printed, format!("{failure}\nshoal 1\nshoal 1\n"), "{fault}");
    }
}

#[test]
fn an_interrupted_upgrade_still_rolls_back_to_the_version_that_worked() {
    let printed = run_on_new_host(
        "installer 1/*.tar.gz >/dev/null
        touch /run/interrupt
        sh -c 'echo $$ >/run/installer; exec 1/install.sh 2/*.tar.gz' >/dev/null 2>&1 || true
        shoal --version
        touch /run/crash-2; fails 2/*.tar.gz >/dev/null; running",
    );
    assert_eq!(printed, "shoal 2\nshoal 1\n");
}

#[test]
fn a_full_disk_leaves_the_installed_version() {
    let printed = run_on_new_host(
        "installer 1/*.tar.gz >/dev/null
        cat /dev/zero >/usr/local/filler 2>/dev/null || true
        fails 2/*.tar.gz >/dev/null; shoal --version; running",
    );
    assert_eq!(printed, "shoal 1\nshoal 1\n");
}

#[test]
fn a_cluster_member_is_only_uninstalled_by_force() {
    let printed = run_on_new_host(
        "installer 1/*.tar.gz >/dev/null
        echo active >/run/state; fails uninstall; running
        rm /run/state; mkdir -p /var/lib/shoal/swarm/certificates/key; fails uninstall
        installer uninstall --force >/dev/null; find /usr/local -type f",
    );
    let refusal = "this node is in a cluster. Run 'shoal swarm leave' first, or pass --force.";
    assert_eq!(printed, format!("{refusal}\nshoal 1\n{refusal}\n"));
}

#[test]
fn a_daemon_that_starts_slowly_is_not_rolled_back() {
    let printed = run_on_new_host(
        "installer 1/*.tar.gz >/dev/null; touch /run/slow; fails 2/*.tar.gz; shoal --version",
    );
    let failure = "the new files are installed. Once the daemon is up, run this again.";
    assert_eq!(printed, format!("{failure}\nshoal 2\n"));
}

#[test]
fn an_upgrade_after_a_failed_uninstall_can_still_be_rolled_back() {
    let printed = run_on_new_host(
        "installer 1/*.tar.gz >/dev/null
        touch /run/stuck; fails uninstall >/dev/null
        touch /run/crash-2; fails 2/*.tar.gz >/dev/null; running
        installer uninstall --force >/dev/null; find /usr/local -type f",
    );
    assert_eq!(printed, "shoal 1\n");
}

#[test]
fn removing_a_cluster_member_prints_a_warning() {
    let printed = run_on_new_host(
        "installer 1/*.tar.gz >/dev/null; echo active >/run/state
        /usr/local/lib/shoal/lifecycle removing 2>&1",
    );
    assert!(printed.starts_with("shoal: this node is still in a cluster"), "{printed}");
}
