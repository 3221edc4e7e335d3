//! Scrapes a daemon's Prometheus endpoint.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result};

use crate::{Host, in_namespace};

pub const PORT: u16 = 9323;

const OPEN_METRICS: &str = "application/openmetrics-text;version=1.0.0";

/// Sends a request to a metrics server from within a host, and returns the answer.
pub fn send_request(from: &Host, to: SocketAddr, request: &str) -> Result<String> {
    let request = request.to_owned();
    in_namespace(&from.netns(), move || {
        let mut stream = TcpStream::connect_timeout(&to, Duration::from_secs(3))?;
        stream.set_read_timeout(Some(Duration::from_secs(10)))?;
        stream.write_all(request.as_bytes())?;
        let mut text = String::new();
        stream.read_to_string(&mut text)?;
        Ok(text)
    })
}

/// The samples of one scrape.
pub struct Scrape(pub String);

impl Scrape {
    /// Scrapes a host from another host.
    pub fn of(from: &Host, host: &Host) -> Result<Self> {
        let to = SocketAddr::new(host.address().parse()?, PORT);
        let head = format!("GET /metrics HTTP/1.1\r\nHost: x\r\nAccept: {OPEN_METRICS}\r\n\r\n");
        let answer = send_request(from, to, &head)?;
        let (head, body) = answer.split_once("\r\n\r\n").context("an answer")?;
        anyhow::ensure!(head.starts_with("HTTP/1.1 200"), "{head}\n{body}");
        anyhow::ensure!(head.contains("application/openmetrics-text; version=1.0.0"), "{head}");
        anyhow::ensure!(body.ends_with("# EOF\n"), "{body}");
        Ok(Self(body.to_owned()))
    }

    /// The sample of that name that has all these labels.
    pub fn value(&self, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
        let labels: Vec<String> =
            labels.iter().map(|(key, value)| format!("{key}=\"{value}\"")).collect();
        let line = self.0.lines().find(|line| {
            let rest = line.strip_prefix(name);
            rest.is_some_and(|rest| rest.starts_with([' ', '{']))
                && labels.iter().all(|label| line.contains(label.as_str()))
        })?;
        line.rsplit_once(' ')?.1.parse().ok()
    }

    pub fn has_any(&self, prefix: &str) -> bool {
        self.0.lines().any(|line| line.starts_with(prefix))
    }
}
