//! Checks what happens to the process that forks the shims when its daemon is killed.

use integration::{LONG, eventually, running};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

#[test]
fn a_stopped_launcher_dies_with_its_daemon_and_the_containers_do_not() {
    let lab = running(1, 0, "web", 1).unwrap();
    let host = lab.host(1);
    let parent_of = |pid: &str| {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        status.lines().find_map(|line| line.strip_prefix("PPid:")).unwrap().trim().to_owned()
    };
    let container = host.run("ps -q").unwrap().trim().to_owned();
    let pid = || host.run(&format!("inspect -f {{{{.State.Pid}}}} {container}")).unwrap();
    let first = pid();
    let launcher = parent_of(&parent_of(first.trim()));
    assert_eq!(parent_of(&launcher), host.pid().unwrap().to_string());

    let stopped = Pid::from_raw(launcher.parse().unwrap());
    kill(stopped, Signal::SIGSTOP).unwrap();
    host.kill().unwrap();
    let is_gone = || Ok(std::fs::read_link(format!("/proc/{launcher}/exe")).is_err());
    eventually("the launcher's exit", LONG, is_gone).unwrap();

    host.start().unwrap();
    assert_eq!(pid(), first);
}
