//! A client that reads and updates one config through a manager's API, and records its calls.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use integration::{Action, Host, INITIAL_VALUE, Lab, Operation, WriteOutcome, common_state};
use parking_lot::Mutex;
use serde_json::{Value, json};

/// Short, so that clients keep calling a manager that hangs, which then resumes to many calls.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A config whose label `value` is the register.
pub(super) struct Register {
    path: String,
    started: Instant,
    last_value: AtomicU64,
    history: Mutex<Vec<Operation>>,
}

/// The config as one read has returned it.
pub(super) struct Snapshot {
    config: Value,
    value: u64,
    /// The manager has marked the response as possibly stale.
    pub(super) is_unconfirmed: bool,
}

impl Register {
    pub(super) fn create(host: &Host, name: &str) -> Self {
        let labels = json!({ "value": INITIAL_VALUE.to_string() });
        let spec = json!({ "Name": name, "Labels": labels, "Data": "eA==" });
        let (head, body) =
            call(host, "POST /configs/create", &spec.to_string(), integration::SHORT).unwrap();
        assert!(is_success(&head), "{head}{body}");
        Self {
            path: format!("/configs/{name}"),
            started: Instant::now(),
            last_value: AtomicU64::new(INITIAL_VALUE),
            history: Mutex::default(),
        }
    }

    /// Records the read if it is confirmed, or if `trusts_all` is set.
    pub(super) fn read(&self, host: &Host, trusts_all: bool) -> Option<Snapshot> {
        let called = self.started.elapsed();
        let timeout = if trusts_all { integration::SHORT } else { TIMEOUT };
        let (head, body) = call(host, &format!("GET {}", self.path), "", timeout).ok()?;
        let config: Value = serde_json::from_str(&body).ok().filter(|_| is_success(&head))?;
        let value = config["Spec"]["Labels"]["value"].as_str().unwrap().parse().unwrap();
        let is_unconfirmed = head.to_lowercase().contains("\r\nshoal-leader:");
        if trusts_all || !is_unconfirmed {
            self.record(called, Action::Read(value));
        }
        Some(Snapshot { config, value, is_unconfirmed })
    }

    /// Records a read of the value in the managers' files. It fails unless all have the same state.
    pub(super) fn read_files(&self, lab: &Lab) -> anyhow::Result<()> {
        let called = self.started.elapsed();
        let state = common_state(lab.hosts(), None)?;
        let config = state.secrets_and_configs().next().context("the register is gone")?;
        self.record(called, Action::Read(config.spec.labels["value"].parse()?));
        Ok(())
    }

    pub(super) fn write(&self, host: &Host, mut read: Snapshot) -> WriteOutcome {
        let value = self.last_value.fetch_add(1, Ordering::Relaxed) + 1;
        read.config["Spec"]["Labels"]["value"] = value.to_string().into();
        let line = format!("POST {}/update?version={}", self.path, read.config["Version"]["Index"]);
        let called = self.started.elapsed();
        let outcome = match call(host, &line, &read.config["Spec"].to_string(), TIMEOUT) {
            Ok((head, _)) if is_success(&head) => WriteOutcome::Acknowledged,
            Ok((_, body)) if body.contains("update out of sequence") => WriteOutcome::Rejected,
            _ => WriteOutcome::Unknown,
        };
        self.record(called, Action::Write { replaces: read.value, value, outcome });
        outcome
    }

    /// Returns `true` if a write through this host has succeeded.
    pub(super) fn update(&self, host: &Host) -> bool {
        self.read(host, false).map(|read| self.write(host, read))
            == Some(WriteOutcome::Acknowledged)
    }

    pub(super) fn history(&self) -> Vec<Operation> {
        self.history.lock().clone()
    }

    fn record(&self, called: Duration, action: Action) {
        let returned = self.started.elapsed();
        self.history.lock().push(Operation { called, returned, action });
    }
}

/// Returns the head and the body of the response.
fn call(host: &Host, line: &str, body: &str, timeout: Duration) -> io::Result<(String, String)> {
    let mut stream = UnixStream::connect(host.socket())?;
    stream.set_read_timeout(Some(timeout))?;
    let headers = format!("Content-Type: application/json\r\nContent-Length: {}", body.len());
    stream.write_all(
        format!("{line} HTTP/1.0\r\nHost: shoal\r\n{headers}\r\n\r\n{body}").as_bytes(),
    )?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok((head.to_owned(), body.to_owned()))
}

fn is_success(head: &str) -> bool {
    head.split(' ').nth(1).is_some_and(|status| status.starts_with('2'))
}
