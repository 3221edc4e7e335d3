//! `shoal port-forward`: forwards connections from a local port to a task, through the API.
//!
//! Each connection looks up its task, so the command keeps working when tasks are replaced.

use std::net::Ipv4Addr;
use std::num::NonZeroU16;
use std::time::Duration;

use docker_api::HijackedStream;
use docker_api::object::Task;
use futures::StreamExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, timeout};
use types::TaskState;

use super::{print_line, service};
use crate::client::{Daemon, Host, ListFilters, connect};
use crate::error::CliError;

/// Further connections wait in the listener's backlog.
const CONNECTIONS_MAX: usize = 64;
/// How long a connection waits while the service has no running task.
const TASK_TIMEOUT: Duration = Duration::from_secs(30);
const OPEN_TIMEOUT: Duration = Duration::from_secs(90);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

#[derive(clap::Args, Debug)]
pub(crate) struct PortForward {
    /// Service name or ID
    #[arg(value_name = "SERVICE")]
    service: String,
    /// TCP port in the container, and the local port if it differs; 0 picks a free local port
    #[arg(value_name = "[LOCAL:]PORT", value_parser = parse_ports)]
    ports: (u16, u16),
}

fn parse_ports(text: &str) -> Result<(u16, u16), String> {
    let (local, remote) = text.split_once(':').unwrap_or((text, text));
    match (local.parse::<u16>(), remote.parse::<NonZeroU16>()) {
        (Ok(local), Ok(remote)) => Ok((local, remote.get())),
        _ => Err("use a port from 1 to 65535, such as 5432 or 8080:80".to_owned()),
    }
}

pub(super) async fn run(host: &Host, args: &PortForward) -> Result<(), CliError> {
    check_access(host, &args.service).await?;

    let (local, remote) = args.ports;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, local)).await.map_err(|error| {
        CliError::failed(format!("cannot listen on 127.0.0.1:{local}: {error}"))
            .hint(format!("choose another local port, or use 0:{remote} for a free one"))
    })?;
    print_line(format!("Forwarding {} to {}:{remote}", listener.local_addr()?, args.service))?;

    let accepted = futures::stream::poll_fn(|context| listener.poll_accept(context).map(Some));
    accepted
        .for_each_concurrent(CONNECTIONS_MAX, |client| async move {
            match client {
                Ok((client, _)) => forward(client, host, args).await,
                Err(error) => {
                    eprintln!("shoal: cannot accept a connection: {error}");
                    sleep(RETRY_PAUSE).await;
                }
            }
        })
        .await;
    Ok(())
}

/// Fails now rather than at the first connection. Inspecting a container needs the same permission
/// as connecting to it.
async fn check_access(host: &Host, name: &str) -> Result<(), CliError> {
    let mut daemon = connect(host).await?;
    service::find(&mut daemon, name).await?;
    let container = find_container(&mut daemon, name).await?;
    daemon.get_raw(&format!("/containers/{container}/json")).await.map(drop)
}

async fn forward(mut client: TcpStream, host: &Host, args: &PortForward) {
    match timeout(OPEN_TIMEOUT, open(host, args)).await {
        Ok(Ok(mut server)) => {
            let _ = client.set_nodelay(true);
            // Either end may reset the connection at any time.
            let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
        }
        Ok(Err(error)) => error.print(),
        Err(_) => eprintln!("shoal: timed out connecting to {}", args.service),
    }
}

async fn open(host: &Host, args: &PortForward) -> Result<HijackedStream, CliError> {
    let mut daemon = connect(host).await?;
    let container = find_container(&mut daemon, &args.service).await?;
    let (_, port) = args.ports;
    daemon.into_stream(&format!("/shoal/containers/{container}/port-forward?port={port}")).await
}

/// Picks the oldest running replica, so that connections stay on one task.
async fn find_container(daemon: &mut Daemon, name: &str) -> Result<String, CliError> {
    let running = TaskState::Running.name();
    let mut wanted = ListFilters::default();
    wanted.add("service", name);
    wanted.add("desired-state", running);

    let started = Instant::now();
    while started.elapsed() < TASK_TIMEOUT {
        let tasks: Vec<Task> = daemon.list("/tasks", &wanted).await?;
        let tasks =
            tasks.into_iter().filter(|task| task.status.state == running && task.role.is_empty());
        let oldest = tasks.min_by_key(|task| (task.revision, task.created_at, task.slot));
        if let Some(container) = oldest.and_then(|task| task.status.container_status) {
            return Ok(container.container_id);
        }

        if service::find(daemon, name).await?.delivery.scale.is_some_and(|scale| scale.asleep) {
            return Err(CliError::failed(format!("service {name} is asleep"))
                .hint("to wake it, send it a request through the HTTP proxy"));
        }
        sleep(RETRY_PAUSE).await;
    }
    Err(CliError::failed(format!("service {name} has no running task"))
        .hint(format!("see `shoal explain service {name}`")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_local_port_is_optional_and_may_be_zero() {
        for port in 1..=u16::MAX {
            assert_eq!(parse_ports(&port.to_string()), Ok((port, port)));
            assert_eq!(parse_ports(&format!("0:{port}")), Ok((0, port)));
        }
        for text in ["", "0", "80:0", "80:", "65536", "1:2:3", "53/udp", "0.0.0.0:80"] {
            assert!(parse_ports(text).is_err(), "{text}");
        }
    }
}
