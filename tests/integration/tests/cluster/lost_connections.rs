//! Tests what happens to open connections when their task stops, or vanishes with its host.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

use integration::steps::busybox::SERVICE_BUSYBOX;
use integration::steps::sites::is_long_run;
use integration::steps::web::lab_with_client;
use integration::{Host, IMAGE, LONG, Lab, SHORT, eventually, in_namespace};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

fn connect(from: &Path, to: SocketAddr) -> anyhow::Result<TcpStream> {
    let stream = in_namespace(from, move || Ok(TcpStream::connect_timeout(&to, LONG)?))?;
    stream.set_read_timeout(Some(LONG))?;
    Ok(stream)
}

fn echo(mut stream: &TcpStream) -> std::io::Result<()> {
    stream.write_all(b"x")?;
    stream.read_exact(&mut [0])
}

fn connected(network_options: &str, server_options: &str) -> (Lab, Vec<TcpStream>) {
    connected_through(1, network_options, server_options)
}

/// Opens connections in every way that leads through one of two hosts, to an echo server on the
/// other. The manager is h1.
fn connected_through(
    entry: usize,
    network_options: &str,
    server_options: &str,
) -> (Lab, Vec<TcpStream>) {
    let lab = lab_with_client(1, 1);
    let manager = lab.host(1);
    let near = lab.host(entry);
    manager.run(&format!("network create -d overlay --ipv6 {network_options} back")).unwrap();
    let create = "service create -d --network back --constraint";
    manager.run(&format!("{create} node.hostname==h{entry} --name app {IMAGE}")).unwrap();
    let server =
        format!("{server_options} {SERVICE_BUSYBOX} {IMAGE} nc -ll -p 5432 -e /busybox cat");
    manager
        .run(&format!("{create} node.hostname!=h{entry} --name db -p 5432:5432 {server}"))
        .unwrap();
    manager.wait_for_running("db", 1, LONG).unwrap();
    let app = manager.wait_for_running("app", 1, LONG).unwrap().remove(0);
    lab.settle().unwrap();

    let outside = [near.port_v4(5432), near.port_v6(5432)];
    let mut ways = Vec::from(outside.map(|to| (lab.client().netns(), to)));
    ways.push((near.netns(), ([127, 0, 0, 1], 5432).into()));
    for (kind, name) in [("a", "db"), ("aaaa", "db"), ("a", "tasks.db"), ("aaaa", "tasks.db")] {
        let address = eventually(name, SHORT, || Ok(near.resolve(&app.id, kind, name)?.pop()));
        ways.push((near.task_netns(&app.id), (address.unwrap(), 5432).into()));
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
    silence(host, &server.id);
    host.pull_plug().unwrap();
    send_on_half(&streams);

    host.reconnect().unwrap();
    host.start().unwrap();
    assert_reset(&streams);
}

/// Keeps a container's kernel from closing its connections, as if its node were cut off.
fn silence(host: &Host, container: &str) {
    let forget = "ip rule add blackhole && ip -6 rule add blackhole && ss --kill --tcp";
    host.inside_task(container, "sh", &["-c", forget]).unwrap().ok().unwrap();
}

/// Kills a container's process without the daemon's help.
fn crash(host: &Host, container: &str) {
    let pid = host.run(&format!("container inspect -f {{{{.State.Pid}}}} {container}")).unwrap();
    kill(Pid::from_raw(pid.trim().parse().unwrap()), Signal::SIGKILL).unwrap();
}

#[test]
fn connections_to_a_task_that_ended_while_the_daemon_was_down_are_reset() {
    let (lab, streams) = connected_through(2, "--attachable", "--restart-delay 0s");
    let manager = lab.host(1);
    let server = manager.running_tasks("db").unwrap().remove(0);

    lab.host(2).kill().unwrap();
    silence(manager, &server.id);
    crash(manager, &types::short_container_id(server.id.parse().unwrap()));
    let is_replaced = || Ok(manager.running_tasks("db")?.iter().any(|task| task.id != server.id));
    eventually("a new task", LONG, is_replaced).unwrap();

    lab.host(2).start().unwrap();
    assert_reset(&streams);
}

#[test]
fn only_the_old_connections_are_reset_if_a_successor_has_the_same_address() {
    let lab = lab_with_client(1, 1);
    let manager = lab.host(1);
    let worker = lab.host(2);
    manager.run("network create -d overlay --attachable --subnet 10.9.0.0/24 back").unwrap();
    let server = format!("{SERVICE_BUSYBOX} {IMAGE} nc -ll -p 5432 -e /busybox cat");
    let place = "--constraint node.hostname==h2 --network name=back,ip=10.9.0.10";
    manager
        .run(&format!("service create -d --name db --restart-delay 0s {place} {server}"))
        .unwrap();
    let place = "--network back --ip 10.9.0.11";
    let cache = worker.run(&format!("run -d --restart always {place} {server}")).unwrap();
    let app = manager.run(&format!("run -d --network back {IMAGE}")).unwrap();
    let [cache, app] = [cache, app].map(|id| types::task_of_container(id.trim()).unwrap());
    let db = manager.wait_for_running("db", 1, LONG).unwrap().remove(0).id.parse().unwrap();

    let open = || {
        ["10.9.0.10:5432", "10.9.0.11:5432"].map(|to| {
            let attempt = || {
                let stream = connect(&manager.task_netns(&app.to_string()), to.parse()?)?;
                echo(&stream)?;
                Ok(Some(stream))
            };
            eventually("a connection", LONG, attempt).unwrap()
        })
    };
    let old = open();
    if is_long_run() {
        worker.cut().unwrap();
    }
    for task in [db, cache] {
        if !is_long_run() {
            silence(worker, &task.to_string());
        }
        crash(worker, &types::short_container_id(task));
    }
    if is_long_run() {
        std::thread::sleep(Duration::from_secs(4));
        worker.reconnect().unwrap();
    }

    let new = open();
    assert_reset(&old);

    // A new version of a container's record starts a check too, which finds a live connection.
    let checks = || manager.log().matches("checking connections to reused addresses").count();
    let before = checks();
    worker.run(&format!("rename {} cache", types::short_container_id(cache))).unwrap();
    eventually("another check", SHORT, || Ok(checks() > before)).unwrap();
    lab.settle().unwrap();
    new.iter().for_each(|stream| echo(stream).unwrap());
}

#[test]
fn idle_connections_do_not_delay_the_stop_of_the_only_task_with_a_volume() {
    let (lab, streams) = connected("--attachable", "--mount type=volume,source=data,target=/data");
    lab.host(1).run("service update -d --force db").unwrap();
    let started = Instant::now();

    assert_eq!((&streams[0]).read(&mut [0]).unwrap(), 0, "it is closed in an orderly way");
    testkit::time_goal("closing an idle connection", started.elapsed(), Duration::from_secs(4));
}
