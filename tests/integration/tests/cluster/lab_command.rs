//! Tests the `lab` command, and that a lab vanishes even if it is killed.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use integration::{IMAGE, SHORT, eventually};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

const LAB: &str = env!("CARGO_BIN_EXE_lab");

#[test]
fn a_killed_lab_leaves_nothing_behind() {
    kill_lab(|pid| pid);
}

/// nextest ends a test in this way when its time is up.
#[test]
fn a_lab_whose_process_group_is_killed_leaves_nothing_behind() {
    kill_lab(|pid| -pid);
}

/// Kills a lab that has a running container, a frozen one and a loop device.
fn kill_lab(target: fn(i32) -> i32) {
    let script = format!(
        "shoal run -d {IMAGE} >/dev/null
         shoal pause $(shoal run -d {IMAGE}) >/dev/null
         truncate -s 1M $LAB_DIR/disk && losetup -f $LAB_DIR/disk
         echo $LAB_DIR $(cat $LAB_DIR/1/data/instance) $(readlink /proc/self/ns/mnt)
         sleep infinity"
    );
    let mut command = Command::new(LAB);
    command.args(["run", "--managers", "1", "--", "sh", "-ec", &script]);
    let mut lab = command.stdout(Stdio::piped()).process_group(0).spawn().unwrap();
    let line = BufReader::new(lab.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let [dir, instance, mounts] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };

    let before = remains(dir, instance, mounts);
    assert_eq!(before, ["files", "processes", "cgroups", "loop devices"]);
    assert!(!fs::read_to_string("/proc/self/mounts").unwrap().contains(name_of(dir)));

    kill(Pid::from_raw(target(lab.id().try_into().unwrap())), Signal::SIGKILL).unwrap();
    lab.wait().unwrap();
    eventually("the lab to vanish", SHORT, || {
        let left = remains(dir, instance, mounts);
        anyhow::ensure!(left.is_empty(), "{left:?}");
        Ok(true)
    })
    .unwrap();
}

/// A mount namespace ends with its last process, and a cgroup can't be removed before its own.
fn remains(dir: &str, instance: &str, mounts: &str) -> Vec<&'static str> {
    let output = |program, args: &[&str]| {
        String::from_utf8(Command::new(program).args(args).output().unwrap().stdout).unwrap()
    };
    let processes = output("find", &["/proc", "-maxdepth", "3", "-name", "mnt", "-printf", "%l "]);
    let cgroups = output("find", &["/sys/fs/cgroup", "-path", &format!("*/shoal/{instance}*")]);

    let found = [
        ("files", Path::new(dir).parent().unwrap().exists()),
        ("processes", processes.contains(mounts)),
        ("cgroups", !cgroups.is_empty()),
        ("loop devices", output("losetup", &["-a"]).contains(name_of(dir))),
    ];
    found.into_iter().filter_map(|(kind, exists)| exists.then_some(kind)).collect()
}

fn name_of(dir: &str) -> &str {
    dir.rsplit('/').next().unwrap()
}

fn lab_run(options: &[&str], script: &str) -> Output {
    let command = ["--", "timeout", "180", "sh", "-ec", script];
    Command::new(LAB).arg("run").args(options).args(command).output().unwrap()
}

#[test]
fn scripts_start_daemons_and_cut_links_with_the_lab_command() {
    let script = "
        reaches() {
            lab exec h1 timeout 2 bash -c 'exec 3<>/dev/tcp/10.254.0.2/1' 2>&1 |
                grep -q refused
        }
        lab start $(lab add)
        lab exec h2 shoal info --format '{{.Name}}'
        lab kill h2
        lab start h2
        lab cut h2
        reaches || echo cut
        lab reconnect h2
        until reaches; do sleep 0.1; done
        exit 7";
    let output = lab_run(&[], script);

    assert_eq!(String::from_utf8_lossy(&output.stdout), "h2\ncut\n", "{output:?}");
    assert_eq!(output.status.code(), Some(7));
}

#[test]
fn machines_have_their_own_names_and_system_directories() {
    let script = "
        marks='/etc/lab-mark /run/lab-mark /var/lib/lab-mark /mnt/lab-mark'
        lab exec node1 touch $marks
        lab exec node2 hostname
        lab exec node2 ls $marks || true
        test ! -e /etc/lab-mark";
    let output = lab_run(&["--machines", "2"], script);

    assert_eq!(String::from_utf8_lossy(&output.stdout), "node2\n/mnt/lab-mark\n", "{output:?}");
    assert!(output.status.success(), "{output:?}");
}
