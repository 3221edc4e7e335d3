//! Tests what happens to open connections when their task stops, or vanishes with its host.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

use integration::steps::busybox::SERVICE_BUSYBOX;
use integration::steps::web::lab_with_client;
use integration::{IMAGE, LONG, Lab, SHORT, eventually, in_namespace};

fn connect(from: &Path, to: SocketAddr) -> anyhow::Result<TcpStream> {
    let stream = in_namespace(from, move || Ok(TcpStream::connect_timeout(&to, LONG)?))?;
    stream.set_read_timeout(Some(LONG))?;
    Ok(stream)
}

fn echo(mut stream: &TcpStream) -> std::io::Result<()> {
    stream.write_all(b"x")?;
    stream.read_exact(&mut [0])
}

/// Starts an echo server on h2, and opens connections to it in every way that leads through h1.
fn connected(network_options: &str, server_options: &str) -> (Lab, Vec<TcpStream>) {
    let lab = lab_with_client(1, 1);
    let manager = lab.host(1);
    manager.run(&format!("network create -d overlay --ipv6 {network_options} back")).unwrap();
    let create = "service create -d --network back --constraint";
    manager.run(&format!("{create} node.hostname==h1 --name app {IMAGE}")).unwrap();
    let server =
        format!("{server_options} {SERVICE_BUSYBOX} {IMAGE} nc -ll -p 5432 -e /busybox cat");
    manager.run(&format!("{create} node.hostname==h2 --name db -p 5432:5432 {server}")).unwrap();
    manager.wait_for_running("db", 1, LONG).unwrap();
    let app = manager.wait_for_running("app", 1, LONG).unwrap().remove(0);
    lab.settle().unwrap();

    let outside = [manager.port_v4(5432), manager.port_v6(5432)];
    let mut ways = Vec::from(outside.map(|to| (lab.client().netns(), to)));
    ways.push((manager.netns(), ([127, 0, 0, 1], 5432).into()));
    for (kind, name) in [("a", "db"), ("aaaa", "db"), ("a", "tasks.db"), ("aaaa", "tasks.db")] {
        let address = eventually(name, SHORT, || Ok(manager.resolve(&app.id, kind, name)?.pop()));
        ways.push((manager.task_netns(&app.id), (address.unwrap(), 5432).into()));
    }

    let mut streams = Vec::new();
    for (from, to) in ways.iter().chain(&ways) {
        let stream = eventually("a connection", SHORT, || connect(from, *to).map(Some)).unwrap();
        echo(&stream).unwrap();
        streams.push(stream);
    }
    (lab, streams)
}

/// Leaves one connection of each kind idle, and the other retransmitting.
fn send_on_half(streams: &[TcpStream]) {
    for mut stream in &streams[..streams.len() / 2] {
        stream.write_all(b"x").unwrap();
    }
}

fn assert_reset(streams: &[TcpStream]) {
    for mut stream in streams {
        let result = stream.read(&mut [0]).map_err(|error| error.kind());
        assert_eq!(result, Err(ErrorKind::ConnectionReset), "{stream:?}");
    }
}

#[test]
fn connections_to_an_abandoned_task_are_reset_once_its_host_is_silent() {
    let (lab, streams) = connected("--opt encrypted", "--replicas 1");
    let manager = lab.host(1);
    manager.run("swarm update --dispatcher-heartbeat 1s").unwrap();
    lab.host(2).kill().unwrap();
    manager.run("service scale -d db=0").unwrap();
    eventually("h2 is down", LONG, || Ok(manager.run("node ls")?.contains("Down"))).unwrap();

    // Only the daemon is gone, so the task still serves.
    let until = Instant::now() + Duration::from_secs(1);
    eventually("a second of service", SHORT, || {
        streams.iter().for_each(|stream| echo(stream).unwrap());
        Ok(Instant::now() >= until)
    })
    .unwrap();

    lab.host(2).cut().unwrap();
    send_on_half(&streams);
    assert_reset(&streams);
}

#[test]
fn connections_are_reset_when_a_host_returns_without_its_task() {
    let (lab, streams) = connected("--attachable", "--replicas 1");
    let host = lab.host(2);
    let server = lab.host(1).running_tasks("db").unwrap().remove(0);

    // The lab's kernel survives, and would close the sockets properly once the link is back.
    let forget = "ip rule add blackhole && ip -6 rule add blackhole && ss --kill --tcp";
    host.inside_task(&server.id, "sh", &["-c", forget]).unwrap().ok().unwrap();
    host.pull_plug().unwrap();
    send_on_half(&streams);

    host.reconnect().unwrap();
    host.start().unwrap();
    assert_reset(&streams);
}

#[test]
fn idle_connections_do_not_delay_the_stop_of_the_only_task_with_a_volume() {
    let (lab, streams) = connected("--attachable", "--mount type=volume,source=data,target=/data");
    lab.host(1).run("service update -d --force db").unwrap();
    let started = Instant::now();

    assert_eq!((&streams[0]).read(&mut [0]).unwrap(), 0, "it is closed in an orderly way");
    testkit::time_goal("closing an idle connection", started.elapsed(), Duration::from_secs(4));
}
