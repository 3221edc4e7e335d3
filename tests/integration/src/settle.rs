//! Waits until a change has reached every node.
//!
//! A test that waits for one manager and then checks another node is a race. It calls
//! [`Lab::settle`] in between instead.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;

use anyhow::{Result, bail, ensure};

use crate::{Host, LONG, Lab, SHORT, eventually};

impl Lab {
    /// Waits until there is a leader, every running daemon of the cluster is ready, every running
    /// manager votes, and every node that isn't down has applied the latest network change. The
    /// last step needs a debug build, and other builds leave it out.
    ///
    /// # Errors
    /// Fails if the cluster doesn't settle in time.
    pub fn settle(&self) -> Result<()> {
        eventually("the cluster to settle", LONG, || {
            let mut running = Vec::new();
            for host in self.hosts() {
                if host.exit_status()?.is_none() {
                    running.push(host);
                }
            }

            check_applied(find_leader(&running)?).map(|()| true)
        })
    }
}

/// A port that a test's firewall closes doesn't keep its node from being ready.
fn columns(line: &str) -> Vec<&str> {
    let is_ready = |text: &str| text.starts_with("Ready (the firewall closes");
    line.split('\t').map(|text| if is_ready(text) { "Ready" } else { text }).collect()
}

/// Returns the leader, if it reports that all these hosts do their part.
fn find_leader<'a>(running: &[&'a Host]) -> Result<&'a Host> {
    for host in running {
        let listed = host.shoal(&["node", "ls", "--format", NODE_FORMAT])?;
        let nodes: Vec<Vec<&str>> = listed.out.lines().map(columns).collect();
        if !nodes.iter().any(|node| node[..] == [host.name(), "Ready", "Leader"]) {
            continue;
        }

        for node in nodes.iter().filter(|node| running.iter().any(|it| it.name() == node[0])) {
            ensure!(matches!(node[..], [_, "Ready", "" | "Leader" | "Reachable"]), "{node:?}");
        }
        return Ok(host);
    }
    bail!("there is no leader")
}

fn check_applied(leader: &Host) -> Result<()> {
    let mut socket = UnixStream::connect(leader.socket())?;
    socket.set_read_timeout(Some(SHORT))?;
    socket.write_all(b"GET /debug/settled HTTP/1.1\r\nHost: shoal\r\nConnection: close\r\n\r\n")?;

    let mut response = String::new();
    socket.read_to_string(&mut response)?;
    ensure!(matches!(response.split(' ').nth(1), Some("204" | "404")), "{response}");
    Ok(())
}

const NODE_FORMAT: &str = "{{.Hostname}}\t{{.Status}}\t{{.ManagerStatus}}";
