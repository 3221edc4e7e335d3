//! Tests the tunnel against the kernel's WireGuard, if it is available.

use std::time::Duration;

use tunnel::Offload;

use crate::interop::{OtherImplementation, passes_with};
use crate::namespaces::{Echo, Namespace, Node, Wire, echo_tcp, inner, ping};

/// Returns `true` if the kernel has WireGuard. Fails if it is missing where it is required.
#[track_caller]
fn is_available() -> bool {
    let space = Namespace::create();
    let created = testkit::netns::run_in(&space, "ip link add wg0 type wireguard");
    if let Err(problem) = &created {
        let required = std::env::var_os("KERNEL_WIREGUARD_REQUIRED").is_some();
        assert!(!required, "the kernel's WireGuard must be here: {problem}");
        testkit::skip(format!("this kernel has no WireGuard: {}", problem.to_string().trim()));
    }
    created.is_ok()
}

#[test]
fn the_kernel_is_spoken_to_in_both_directions() {
    if is_available() {
        passes_with(None, 256 << 10);
    }
}

#[test]
fn the_kernel_is_reached_through_loss_and_delay() {
    if !is_available() {
        return;
    }
    let wire = Wire::new().unwrap();
    let mut ours = Node::new(&wire, 1);
    ours.start(Offload::Tunnel);
    let other = OtherImplementation::start(&wire, 2, None);
    for host in [&ours.host, &other.host] {
        host.run("tc qdisc add dev eth0 root netem delay 10ms 5ms loss 3%");
    }
    other.set_peer(&ours.config());
    ours.set_peers(&[other.config()]);
    let echo = Echo::start(&other.host, inner(2).into());
    let answer = ping(&ours.inside, inner(1).into(), echo.address, Duration::from_secs(20));
    assert!(answer.is_some(), "{:?}", ours.observe());
    echo_tcp(&ours.inside, &other.host, inner(2).into(), 64 << 10);
    echo_tcp(&other.host, &ours.inside, inner(1).into(), 64 << 10);
    // Replace our engine. The kernel still has the old engine's sessions.
    ours.stop();
    ours.start(Offload::Tunnel);
    ours.set_peers(&[other.config()]);
    let answer = ping(&ours.inside, inner(1).into(), echo.address, Duration::from_secs(20));
    assert!(answer.is_some(), "{:?}", ours.observe());
}
