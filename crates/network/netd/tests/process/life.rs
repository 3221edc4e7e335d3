//! Tests crashes, replacements and restarts of netd and its daemon.

use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use netd::NetdClient;
use testkit::eventually;

use crate::Test;
use crate::names::rss_kib;
use crate::support::*;

pub(crate) const TESTS: &[Test] = &[
    ("a_killed_netd_is_back_within_a_second", killed),
    ("the_default_port_is_used_unless_taken", usual_port),
    ("dns_works_without_a_daemon", without_daemon),
    ("state_survives_losing_netd_and_the_daemon", without_both),
    ("another_build_takes_over_without_a_gap", replaced),
    ("a_netd_that_hangs_is_replaced", hanging),
    ("after_stop_nothing_is_left", stopped),
    ("garbage_on_the_socket_is_harmless", garbage),
];

fn killed() {
    let lab = Lab::new();
    let space = Namespace::create();
    let client = lab.start();
    lab.serve(&client, "a", &space, &[1]);
    lab.wait(client.update(&network_map())).unwrap();
    // It also recovers without its state file.
    let before = client.ports().borrow().epoch;
    std::fs::remove_file(lab.dir.path().join("netd.state")).unwrap();
    kill_hard(lab.pid(&client));
    let mut ports = client.ports();
    let port = lab.wait(async {
        let ports = ports.wait_for(|ports| ports.epoch > before).await.unwrap();
        ports.by_container["a"]
    });
    assert_eq!(space.addresses(port, "web."), ["10.0.1.100"]);
}

fn usual_port() {
    let lab = Lab::new();
    let free = Namespace::create();
    let taken = Namespace::create();
    let client = lab.start();
    let at = ("0.0.0.0", netd::RESOLVER_PORT);
    let _application = taken.enter(|| std::net::TcpListener::bind(at).unwrap());
    assert_eq!(lab.serve(&client, "free", &free, &[1]), netd::RESOLVER_PORT);
    let port = lab.serve(&client, "taken", &taken, &[1]);
    assert_ne!(port, netd::RESOLVER_PORT);
    lab.wait(client.update(&network_map())).unwrap();
    assert_eq!(free.addresses(netd::RESOLVER_PORT, "web."), ["10.0.1.100"]);
    assert_eq!(taken.addresses(port, "web."), ["10.0.1.100"]);
}

fn without_daemon() {
    let lab = Lab::new();
    let space = Namespace::create();
    let client = lab.start();
    let port = lab.serve(&client, "a", &space, &[1]);
    lab.wait(client.update(&network_map())).unwrap();
    let pid = lab.pid(&client);
    drop(client);
    assert_eq!(space.addresses(port, "web."), ["10.0.1.100"]);
    let client = lab.start();
    let status = lab.wait(client.status()).unwrap();
    assert_eq!((status.pid, status.index), (pid, 7));
    assert_eq!(status.containers, [("a".to_owned(), port)]);
    // Repeating the request changes nothing.
    assert_eq!(lab.serve(&client, "a", &space, &[1]), port);
    assert_eq!(client.ports().borrow().by_container["a"], port);
}

fn without_both() {
    let lab = Lab::new();
    let space = Namespace::create();
    let client = lab.start();
    lab.serve(&client, "a", &space, &[1]);
    lab.wait(client.update(&network_map())).unwrap();
    let update = types::NetworkMapUpdate {
        index: 9,
        removed_endpoints: vec![(network_id(1), task_id(2))],
        ..types::NetworkMapUpdate::default()
    };
    lab.wait(client.update(&update)).unwrap();
    let pid = lab.pid(&client);
    drop(client);
    kill_hard(pid);
    eventually("netd ends", || !runs(pid));
    // The state file may end in the middle of a request.
    let state = lab.dir.path().join("netd.state");
    let mut bytes = std::fs::read(&state).unwrap();
    bytes.extend([9, 0, 0, 0, 1]);
    std::fs::write(&state, bytes).unwrap();

    let client = lab.start();
    let status = lab.wait(client.status()).unwrap();
    assert_eq!((status.index, status.containers.len()), (9, 1));
    let port = status.containers[0].1;
    assert_eq!(space.addresses(port, "tasks.web."), ["10.0.1.1"]);
}

fn replaced() {
    let lab = Lab::new();
    let space = Namespace::create();
    let client = lab.start();
    let old_port = lab.serve(&client, "a", &space, &[1]);
    lab.wait(client.update(&network_map())).unwrap();
    let old = lab.pid(&client);
    drop(client);

    let mut options = lab.options();
    options.build = "two".into();
    options.handover = DEADLINE;
    let client = lab.wait(NetdClient::connect_or_start(options.clone())).unwrap();
    // The port is known before the container is requested again.
    let mut ports = client.ports();
    let port = lab.wait(async {
        let ports = ports.wait_for(|ports| !ports.by_container.is_empty()).await.unwrap();
        ports.by_container["a"]
    });
    assert_eq!(lab.serve(&client, "a", &space, &[1]), port);
    assert_ne!(lab.pid(&client), old);
    // The records survive, and both processes respond until containers switch to the new one.
    for port in [old_port, port] {
        assert_eq!(space.addresses(port, "web."), ["10.0.1.100"]);
    }
    assert!(runs(old));
    let epoch = client.ports().borrow().epoch;
    lab.wait(client.settled(epoch)).unwrap();
    lab.wait(async {
        // Let the client's task run.
        while runs(old) {
            client.status().await.unwrap();
        }
    });
    assert_eq!(space.addresses(port, "web."), ["10.0.1.100"]);
    // Without a request to stop, the old process exits after the timeout.
    let second = lab.pid(&client);
    drop(client);
    options.build = "three".into();
    options.handover = Duration::from_millis(50);
    let client = lab.wait(NetdClient::connect_or_start(options)).unwrap();
    lab.wait(async {
        while runs(second) {
            client.status().await.unwrap();
        }
        client.stop().await.unwrap();
    });
}

fn hanging() {
    let lab = Lab::new();
    let space = Namespace::create();
    let client = lab.start();
    lab.serve(&client, "a", &space, &[1]);
    lab.wait(client.update(&network_map())).unwrap();
    let pid = lab.pid(&client);
    let target = nix::unistd::Pid::from_raw(pid.try_into().unwrap());
    nix::sys::signal::kill(target, nix::sys::signal::Signal::SIGSTOP).unwrap();
    // The call waits until a new process is running.
    assert_ne!(lab.pid(&client), pid);
    let port = client.ports().borrow().by_container["a"];
    assert_eq!(space.addresses(port, "web."), ["10.0.1.100"]);
}

fn stopped() {
    let lab = Lab::new();
    let space = Namespace::create();
    let client = lab.start();
    let mode = std::fs::metadata(lab.dir.path().join("netd.sock")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    lab.serve(&client, "a", &space, &[1]);
    let pid = lab.pid(&client);
    lab.wait(client.stop()).unwrap();
    eventually("netd ends", || !runs(pid));
    assert!(lab.wait(client.status()).is_err());
    let names = |entry: std::io::Result<std::fs::DirEntry>| entry.unwrap().file_name();
    let left: Vec<_> = std::fs::read_dir(lab.dir.path()).unwrap().map(names).collect();
    assert_eq!(left, ["netd.log"]);
}

/// Whatever is sent to the control socket, netd keeps responding and does not grow.
fn garbage() {
    let lab = Lab::new();
    let space = Namespace::create();
    let client = lab.start();
    let port = lab.serve(&client, "a", &space, &[1]);
    lab.wait(client.update(&network_map())).unwrap();
    let pid = lab.pid(&client);
    let before = rss_kib(lab.pid(&client));
    let socket = lab.dir.path().join("netd.sock");
    let say = |bytes: &[u8]| {
        let mut stream = UnixStream::connect(&socket).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        // netd may close the connection partway through invalid input.
        let _ = stream.write_all(bytes);
        let _ = stream.shutdown(std::net::Shutdown::Write);
        let _ = std::io::copy(&mut stream, &mut std::io::sink());
    };
    let seeds = netd::fuzzing::seeds(&network_map());
    let mut random = 0x9e37_79b9_7f4a_7c15_u64;
    let mut below = |bound: usize| {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        (random % bound as u64) as usize
    };
    for _ in 0..2_000 {
        // Avoid the stop request.
        let mut bytes = seeds[0].clone();
        for _ in 0..4 {
            // Keep the frame type, for the same reason.
            let at = 10 + below(bytes.len() - 10);
            bytes[at] = below(256) as u8;
        }
        bytes.truncate(bytes.len() - below(2) * below(bytes.len() / 2));
        say(&bytes);
    }
    // An incomplete frame, and one that exceeds the size limit.
    say(&[&[0xff, 0xff, 15, 0, 1, 1, 0, 0, 0, 0], &[7_u8; 1_000_000][..]].concat());
    say(&[0xff; 4_096]);
    // The number of idle connections is limited.
    let mut silent: Vec<UnixStream> =
        (0..200).map(|_| UnixStream::connect(&socket).unwrap()).collect();
    let rejected = silent.iter_mut().filter_map(|stream| {
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        stream.read(&mut [0; 64]).ok().filter(|length| *length == 0)
    });
    assert!(rejected.count() > 150);
    drop(silent);

    assert_eq!(lab.pid(&client), pid, "it is the same process");
    lab.wait(client.update(&network_map())).unwrap();
    assert_eq!(space.addresses(port, "web."), ["10.0.1.100"]);
    let after = rss_kib(pid);
    assert!(after < before + 16 * 1024, "{before} KiB before, {after} KiB after");
}
