//! Measures how long a floating IP is unavailable in each kind of failure.
//!
//! keepalived holds another address on the same two workers, with its default timers. It gets the
//! same faults at the same time, and its address leads to the same published port.

use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

use integration::{LONG, in_namespace};
use testkit::servers::KEEPALIVED;

use super::*;

const VRRP: &str = "10.254.0.60";
const ADDRESSES: [&str; 3] = [V4, V6, VRRP];
const SAMPLE_PERIOD: Duration = Duration::from_millis(20);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);

struct Keepalived(Child);

impl Keepalived {
    fn start(host: &Host) -> Self {
        let config = format!(
            "vrrp_instance test {{\n interface eth0\n virtual_router_id 60\n priority 100\n \
             nopreempt\n virtual_ipaddress {{\n {VRRP}\n }}\n}}\n"
        );
        let file = host.folder().join("keepalived.conf");
        std::fs::write(&file, config).unwrap();

        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", host.netns().display())).arg(KEEPALIVED);
        command.args(["--dont-fork", "--vrrp", "--no-syslog", "--use-file"]).arg(file);
        command.arg("--pid").arg(host.folder().join("keepalived.pid"));
        command.arg("--vrrp_pid").arg(host.folder().join("vrrp.pid"));
        Self(command.spawn().unwrap())
    }
}

impl Drop for Keepalived {
    /// On SIGTERM, keepalived hands its address over.
    fn drop(&mut self) {
        let pid = nix::unistd::Pid::from_raw(self.0.id().cast_signed());
        let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM);
        let _ = self.0.wait();
    }
}

/// Connects to the address until `is_over`, and returns the longest series of failures.
fn longest_outage(address: &str, is_over: &AtomicBool) -> Duration {
    let end = Instant::now() + LONG;
    let mut longest = Duration::ZERO;
    let mut last_success = Instant::now();
    while !is_over.load(Ordering::Relaxed) && Instant::now() < end {
        match TcpStream::connect_timeout(&published(address), CONNECT_TIMEOUT) {
            Ok(_) => last_success = Instant::now(),
            Err(_) => longest = longest.max(last_success.elapsed()),
        }
        sleep(SAMPLE_PERIOD);
    }
    longest
}

/// Returns each address's longest outage during the fault and the `seconds` after it.
fn outages(lab: &Lab, seconds: u64, fault: impl FnOnce()) -> [Duration; 3] {
    let is_over = Arc::new(AtomicBool::new(false));
    let clients = ADDRESSES.map(|address| {
        let netns = lab.client().netns();
        let is_over = Arc::clone(&is_over);
        spawn(move || in_namespace(&netns, move || Ok(longest_outage(address, &is_over))))
    });

    fault();
    sleep(Duration::from_secs(seconds));
    is_over.store(true, Ordering::Relaxed);
    clients.map(|client| client.join().unwrap().unwrap())
}

/// Returns how long it takes until each address is on exactly one host.
fn times_to_one_holder(lab: &Lab) -> [Duration; 3] {
    let started = Instant::now();
    let mut times = [None; 3];
    while times.contains(&None) && started.elapsed() < SHORT {
        for (time, address) in times.iter_mut().zip(ADDRESSES) {
            if time.is_none() && sole_holder(lab.hosts(), address).is_ok() {
                *time = Some(started.elapsed());
            }
        }
    }
    times.map(|time| time.unwrap_or(SHORT))
}

fn check(event: &str, goal_secs: u64, [v4, v6, vrrp]: [Duration; 3]) {
    println!("{event}: IPv4 {v4:.2?}, IPv6 {v6:.2?}, keepalived {vrrp:.2?}");
    assert!(v4.max(v6) <= Duration::from_secs(goal_secs), "{event}: the goal is {goal_secs} s");
}

/// Starts keepalived so that its address is on the owner too.
fn start_keepalived(lab: &Lab, owner: &Host, spare: &Host) -> [Keepalived; 2] {
    let first = Keepalived::start(owner);
    eventually("keepalived", SHORT, || lab.client().whoami(published(VRRP)).map(Some)).unwrap();
    [first, Keepalived::start(spare)]
}

#[test]
fn failover_meets_its_goals_beside_keepalived() {
    if !testkit::is_long_run() {
        return testkit::skip("set SHOAL_LONG_TESTS=1 to measure floating IPs");
    }
    if !Path::new(KEEPALIVED).exists() {
        return testkit::skip("keepalived is missing: run tests/support/tools/keepalived");
    }

    let lab = lab_with_client(1, 2);
    let manager = lab.host(1);
    let options = "-p 8080:80 --constraint node.role==manager";
    manager.run(&format!("service create --name web {options} {IMAGE}")).unwrap();
    manager.run(&format!("swarm update --floating-ip {V4},{V6}")).unwrap();
    let number = if has_address(lab.host(2), V4).unwrap() { 2 } else { 3 };
    let first = lab.host(number);
    let second = lab.host(5 - number);
    wait_for_holder(&lab, first);
    let keepalived = start_keepalived(&lab, first, second);

    let restart = || {
        first.kill().unwrap();
        first.use_another_build().unwrap();
        first.start().unwrap();
    };
    check("daemon upgrade", 1, outages(&lab, 5, restart));
    wait_for_holder(&lab, first);

    // The port leaves the bridge but keeps its carrier, so the owner notices nothing.
    let set_port = |setting: &str| {
        ip(lab.client(), &format!("-n {} link set port{number} {setting}", lab.switch()));
    };
    check("partition", 5, outages(&lab, 8, || set_port("nomaster")));
    assert!(has_address(first, V4).unwrap() && has_address(second, V4).unwrap());

    // This lasts longer than an address does without renewal, and than the down grace.
    check("all managers stopped", 0, outages(&lab, 20, || manager.stop().unwrap()));

    set_port("master br0");
    check("two owners after the partition", 2, times_to_one_holder(&lab));
    wait_for_holder(&lab, second);
    manager.start().unwrap();
    eventually("a healthy cluster", LONG, || manager.run("status").map(Some)).unwrap();

    drop(keepalived);
    let [on_second, _on_first] = start_keepalived(&lab, second, first);
    check("no fault", 0, outages(&lab, 3, || {}));
    let set_availability = |value: &str| {
        manager.run(&format!("node update --availability {value} {}", second.name())).unwrap();
    };
    let drain = || {
        set_availability("drain");
        drop(on_second);
    };
    check("drain", 1, outages(&lab, 3, drain));

    let _on_second = Keepalived::start(second);
    check("end of the drain", 0, outages(&lab, 3, || set_availability("active")));
    wait_for_holder(&lab, first);

    check("power cut", 5, outages(&lab, 8, || first.power_off().unwrap()));
    assert_eq!(listed_owner(manager, V4).unwrap(), second.name());
}
