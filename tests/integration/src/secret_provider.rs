//! A secret driver for tests, which listens on the plugin sockets of several hosts.
//!
//! Every call returns a different value. The secret's `mode` label selects a way to misbehave.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;

use anyhow::Result;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::Host;

/// Serves until it is dropped.
#[derive(Default)]
pub struct SecretProvider {
    state: Arc<Mutex<ProviderState>>,
}

#[derive(Default)]
struct ProviderState {
    sockets: Vec<PathBuf>,
    requests: Vec<Value>,
    /// The task of each value that was returned.
    served: Vec<String>,
    is_sealed: bool,
}

impl SecretProvider {
    /// Every value starts with this text, so that a test can search for leaks.
    pub const MARKER: &str = "provided-value-";

    /// Becomes the plugin `name` of a host.
    ///
    /// # Errors
    /// Fails if the socket cannot be created.
    pub fn serve(&self, host: &Host, name: &str) -> Result<()> {
        let dir = host.run_dir().join("plugins");
        let socket = dir.join(format!("{name}.sock"));
        fs::create_dir_all(dir)?;
        let listener = UnixListener::bind(&socket)?;
        self.state.lock().sockets.push(socket.clone());

        let state = Arc::clone(&self.state);
        thread::spawn(move || {
            let is_open = |_: &UnixStream| state.lock().sockets.contains(&socket);
            for stream in listener.incoming().flatten().take_while(is_open) {
                let state = Arc::clone(&state);
                thread::spawn(move || respond(&stream, &state));
            }
        });
        Ok(())
    }

    /// While it is sealed, every request fails with `the vault is sealed`.
    pub fn set_sealed(&self, is_sealed: bool) {
        self.state.lock().is_sealed = is_sealed;
    }

    /// Returns the requests so far for the tasks of a service.
    #[must_use]
    pub fn requests(&self, service: &str) -> Vec<Value> {
        let state = self.state.lock();
        state.requests.iter().filter(|it| it["ServiceName"] == service).cloned().collect()
    }

    /// Returns the values that a task was given so far.
    #[must_use]
    pub fn values(&self, task: &str) -> Vec<String> {
        let state = self.state.lock();
        let served = state.served.iter().enumerate().filter(|(_, it)| *it == task);
        served.map(|(number, _)| value(number)).collect()
    }

    /// Returns the host's files, including its log, that contain a value as text or in base64.
    #[must_use]
    pub fn leaks(host: &Host) -> Vec<PathBuf> {
        let mut found = Vec::new();
        find_leaks(host.folder(), &mut found);
        found
    }
}

impl Drop for SecretProvider {
    fn drop(&mut self) {
        let sockets = std::mem::take(&mut self.state.lock().sockets);
        for socket in sockets {
            // The connection wakes the listener, which then exits.
            let _ = UnixStream::connect(&socket);
            let _ = fs::remove_file(socket);
        }
    }
}

fn value(number: usize) -> String {
    format!("{}{number}", SecretProvider::MARKER)
}

fn find_leaks(dir: &Path, found: &mut Vec<PathBuf>) {
    let encoded = STANDARD.encode(SecretProvider::MARKER);
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        match entry.file_type() {
            Ok(kind) if kind.is_dir() => find_leaks(&path, found),
            Ok(kind) if kind.is_file() => {
                let bytes = fs::read(&path).unwrap_or_default();
                let text = String::from_utf8_lossy(&bytes);
                if text.contains(SecretProvider::MARKER) || text.contains(&encoded) {
                    found.push(path);
                }
            }
            _ => {}
        }
    }
}

fn respond(mut stream: &UnixStream, state: &Mutex<ProviderState>) -> Result<()> {
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let length = |line: &String| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok();
    let mut body = vec![0; head.iter().find_map(length).unwrap_or(0)];
    reader.read_exact(&mut body)?;

    let response = match head.first().and_then(|line| line.split(' ').nth(1)) {
        Some("/Plugin.Activate") => Some((200, json!({ "Implements": ["secretprovider"] }))),
        Some("/SecretProvider.GetSecret") => {
            get_secret(serde_json::from_slice(&body)?, &mut state.lock())
        }
        _ => Some((404, Value::Null)),
    };
    // A call that hangs ends when the daemon closes the connection.
    let Some((status, body)) = response else { return Ok(reader.read(&mut [0]).map(drop)?) };

    let body = body.to_string();
    let head = format!("HTTP/1.1 {status} X\r\nContent-Length: {}\r\n\r\n", body.len());
    Ok(stream.write_all((head + &body).as_bytes())?)
}

fn get_secret(request: Value, state: &mut ProviderState) -> Option<(u16, Value)> {
    let mode = request["SecretLabels"]["mode"].as_str().unwrap_or_default().to_owned();
    let task = request["TaskID"].as_str().unwrap_or_default().to_owned();
    state.requests.push(request);
    if state.is_sealed {
        return Some((200, json!({ "Err": "the vault is sealed" })));
    }

    let value = value(state.served.len());
    let (status, value) = match mode.as_str() {
        "hang" => return None,
        "empty" => (200, String::new()),
        "largest" => (200, "x".repeat(511_999)),
        "too-large" => (200, "x".repeat(512_000)),
        "server-error" => (500, value),
        "template" => (200, value + " in slot {{.Task.Slot}}"),
        "bad-template" => (200, format!("{{{{ index . \"{value}\" | {value} }}}}")),
        _ => (200, value),
    };
    state.served.push(task);
    Some((status, json!({ "Value": STANDARD.encode(value), "DoNotReuse": true })))
}
