//! Checks that neither a stray signal nor a log that can't be written ends a long-lived process.

use integration::{IMAGE, booted, running};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

fn status_field(pid: Pid, name: &str) -> String {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    status.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim().to_owned()
}

#[test]
fn stray_signals_end_no_process_and_reach_no_container() {
    let lab = running(1, 0, "web", 1).unwrap();
    let host = lab.host(1);
    host.run(&format!("run -d --name other -p 8080:80 {IMAGE}")).unwrap();
    let container = host.run("inspect -f {{.State.Pid}} other").unwrap();
    let container = Pid::from_raw(container.trim().parse().unwrap());
    let parent_of = |pid| Pid::from_raw(status_field(pid, "PPid:").parse().unwrap());
    let shim = parent_of(container);
    let launcher = parent_of(shim);
    let processes = [shim, launcher, parent_of(launcher), host.netd().unwrap()];

    for signal in [Signal::SIGHUP, Signal::SIGUSR1, Signal::SIGUSR2, Signal::SIGALRM] {
        processes.iter().for_each(|pid| kill(*pid, signal).unwrap());
    }
    host.run("service ls").unwrap();
    for pid in processes {
        assert!(!status_field(pid, "State:").starts_with('Z'), "{pid}");
    }
    let ignored = u64::from_str_radix(&status_field(container, "SigIgn:"), 16).unwrap();
    // The container's own runtime ignores SIGPIPE.
    assert_eq!(ignored & !(1 << (Signal::SIGPIPE as u32 - 1)), 0);
}

#[test]
fn a_daemon_works_while_its_log_is_on_a_full_disk() {
    let lab = booted(1).unwrap();
    let host = lab.host(1);
    host.stop().unwrap();
    host.set_wrapper_command(&["sh", "-c", "exec \"$@\" 2>/dev/full", "sh"]);
    host.start().unwrap();
    host.run("volume create data").unwrap();
}
