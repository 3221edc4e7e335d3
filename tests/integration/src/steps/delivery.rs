//! Sends plain HTTP requests through the proxy, and reports which version of a service responded.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value as Json;

use super::web::get_json;
use crate::{Host, LONG, Lab, SHORT, eventually, in_namespace};

/// A host name, as the lab's client reaches it through one node.
#[derive(Clone)]
pub struct Website {
    client: PathBuf,
    proxy: SocketAddr,
    name: String,
}

impl Website {
    pub fn new(lab: &Lab, address: &str, name: &str) -> Self {
        let proxy = SocketAddr::new(address.parse().unwrap(), 80);
        Self { client: lab.client().netns(), proxy, name: name.to_owned() }
    }

    /// Returns the version on the response's `Task:` line. Any status but 200 is an error.
    pub fn get(&self, path: &str) -> Result<String> {
        let proxy = self.proxy;
        let connect = move || Ok(TcpStream::connect_timeout(&proxy, SHORT)?);
        let mut stream = in_namespace(&self.client, connect)?;
        stream.set_read_timeout(Some(LONG))?;

        let name = &self.name;
        let request = format!("GET {path} HTTP/1.1\r\nHost: {name}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;

        ensure!(response.split(' ').nth(1) == Some("200"), "the response is {response:?}");
        let version = response.lines().find_map(|line| line.strip_prefix("Task: "));
        version.map(str::to_owned).with_context(|| format!("no version in {response:?}"))
    }

    /// Checks the version with enough requests to reach every task of a small service.
    pub fn check_version(&self, expected: &str) -> Result<()> {
        for _ in 0..10 {
            let version = self.get("/")?;
            ensure!(version == expected, "version {version} responds instead of {expected}");
        }
        Ok(())
    }

    pub fn wait_for_version(&self, expected: &str) {
        eventually(&self.name, LONG, || self.check_version(expected).map(|()| true)).unwrap();
    }

    /// Starts clients that repeat a request, and pause after each response.
    pub fn visit(&self, clients: usize, path: &'static str, pause: Duration) -> Visitors {
        let is_over = Arc::new(AtomicBool::new(false));
        let start = |_| {
            let site = self.clone();
            let is_over = Arc::clone(&is_over);
            std::thread::spawn(move || {
                let mut results = Vec::new();
                while !is_over.load(Ordering::Relaxed) {
                    results.push(site.get(path));
                    std::thread::sleep(pause);
                }
                results
            })
        };

        let threads = (0..clients).map(start).collect();
        Visitors { is_over, threads }
    }
}

/// Clients that send requests until they are finished or dropped.
pub struct Visitors {
    is_over: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Vec<Result<String>>>>,
}

impl Visitors {
    /// Returns the result of every request.
    pub fn finish(mut self) -> Vec<Result<String>> {
        self.is_over.store(true, Ordering::Relaxed);
        let threads = std::mem::take(&mut self.threads);
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    }
}

impl Drop for Visitors {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
    }
}

/// Returns the part of a service that a JSON pointer names, or null if it is absent.
pub fn service_field(host: &Host, service: &str, pointer: &str) -> Result<Json> {
    let json = get_json(host, &format!("/services/{service}"))?;
    Ok(json.pointer(pointer).cloned().unwrap_or_default())
}

/// `true` once a service is asleep and its last task has stopped.
pub fn is_asleep(host: &Host, service: &str) -> Result<bool> {
    let asleep = service_field(host, service, "/Delivery/Scale/Asleep")?;
    Ok(asleep == true && host.tasks(service)?.iter().all(|task| task.state != "Running"))
}
