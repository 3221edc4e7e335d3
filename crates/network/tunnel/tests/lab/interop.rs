//! Tests the tunnel against other user-space WireGuard implementations.
//!
//! wireguard-go shares no code with Shoal, and `boringtun-cli` uses the same protocol library. Both
//! create their device and their socket in the same namespace.

use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use testkit::eventually;
use tunnel::{DropCause, Offload, PeerConfig, PrivateKey};

use crate::namespaces::{
    Echo, MTU, Namespace, Node, PORT, Wire, container, echo_tcp, inner, outer, ping,
};

/// A host that runs another implementation, configured with `wg`.
pub(crate) struct OtherImplementation {
    pub(crate) host: Namespace,
    number: u8,
    key: PrivateKey,
    link: String,
    child: Option<Child>,
}

impl OtherImplementation {
    /// Uses a user-space program that creates the link, or the kernel's WireGuard.
    pub(crate) fn start(wire: &Wire, number: u8, program: Option<&str>) -> Self {
        let host = Namespace::from(wire.plug(number.into()).unwrap());
        // The control socket's name is global, not per namespace.
        let nth = COUNTER.fetch_add(1, Ordering::Relaxed);
        let link = format!("wt{nth}x{}", std::process::id() % 1_000_000);
        let child = program.map(|program| {
            let program = program.to_owned();
            let name = link.clone();
            host.enter(move || {
                let mut command = Command::new(&program);
                command.arg("-f").env("WG_PROCESS_FOREGROUND", "1");
                command.arg(&name);
                command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
            })
        });
        if child.is_some() {
            // `wg` deletes a control socket that refuses a connection, so it must not run between
            // the program's `bind` and `listen`.
            let socket = control_socket(&link);
            eventually("the control socket listens", || UnixStream::connect(&socket).is_ok());
        } else {
            host.run(&format!("ip link add {link} type wireguard"));
        }
        let shown = format!("wg show {link}");
        eventually("the other implementation answers", || {
            testkit::netns::run_in(&host, &shown).is_ok()
        });
        let key = PrivateKey::generate().unwrap();
        Self { host, number, key, link, child }
    }

    pub(crate) fn set_peer(&self, peer: &PeerConfig) {
        let file = tempfile::NamedTempFile::new().unwrap();
        let secret = base64(&*self.key.to_bytes());
        let key = peer.key;
        let address = peer.address;
        let endpoint = peer.endpoint.unwrap();
        let text = format!(
            "[Interface]\nPrivateKey = {secret}\nListenPort = {PORT}\n\
             [Peer]\nPublicKey = {key}\nEndpoint = {endpoint}\nAllowedIPs = {address}/32\n"
        );
        std::fs::write(file.path(), text).unwrap();
        self.host.run(&format!("wg setconf {} {}", self.link, file.path().display()));
        let own = inner(self.number);
        self.host.run(&format!("ip addr add {own}/32 dev lo"));
        self.host.run(&format!("ip link set {} mtu {MTU} up", self.link));
        self.host.run(&format!("ip route add 10.99.0.0/24 dev {} src {own}", self.link));
    }

    pub(crate) fn config(&self) -> PeerConfig {
        PeerConfig {
            key: self.key.public(),
            endpoint: Some((outer(self.number), PORT).into()),
            address: inner(self.number),
            keepalive: None,
        }
    }
}

impl Drop for OtherImplementation {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = child.kill();
            let _ = child.wait();
            let _ = std::fs::remove_file(control_socket(&self.link));
        }
    }
}

fn control_socket(link: &str) -> String {
    format!("/var/run/wireguard/{link}.sock")
}

fn base64(bytes: &[u8]) -> String {
    // A public key is shown in the same form.
    tunnel::PublicKey::from_bytes(bytes.try_into().unwrap()).to_string()
}

/// Checks both directions, host to host and through VXLAN, whichever side starts.
pub(crate) fn passes_with(program: Option<&str>, bytes: usize) {
    for ours_first in [true, false] {
        let wire = Wire::new().unwrap();
        let mut ours = Node::new(&wire, 1);
        ours.start(Offload::Tunnel);
        let other = OtherImplementation::start(&wire, 2, program);
        if ours_first {
            ours.set_peers(&[other.config()]);
            other.set_peer(&ours.config());
        } else {
            other.set_peer(&ours.config());
            ours.set_peers(&[other.config()]);
        }
        let echo = Echo::start(&other.host, inner(2).into());
        let answer = ping(&ours.inside, inner(1).into(), echo.address, Duration::from_secs(15));
        assert!(answer.is_some(), "{:?}", ours.observe());
        echo_tcp(&ours.inside, &other.host, inner(2).into(), bytes);
        echo_tcp(&other.host, &ours.inside, inner(1).into(), bytes);
        let item = container(&ours.inside, 1, 2);
        let two = container(&other.host, 2, 1);
        echo_tcp(&item, &two, [10, 77, 0, 2].into(), bytes);
        echo_tcp(&two, &item, [10, 77, 0, 1].into(), bytes);
        // There was no session until the other side knew us, and crossing initiations waste a
        // response.
        let usual = [DropCause::NoSession, DropCause::UnknownSession];
        let drops = ours.peer().drops;
        assert_eq!(drops.iter().find(|(cause, _)| !usual.contains(cause)), None);
        let shown = other.host.run(&format!("wg show {} transfer", other.link));
        let received: u64 = shown.split_whitespace().nth(1).unwrap().parse().unwrap();
        assert!(received > 4 * bytes as u64, "{shown}");
    }
}

#[test]
fn wireguard_go_is_spoken_to_in_both_directions() {
    testkit::netns::run("wg --version").unwrap();
    passes_with(Some("wireguard-go"), 2 << 20);
}

static COUNTER: AtomicU32 = AtomicU32::new(0);
