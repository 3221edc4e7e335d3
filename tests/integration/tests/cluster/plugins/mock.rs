//! Runs `mock.py` as a socket plugin, or packs it as a managed one.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use integration::{Host, SHORT, eventually};
use serde_json::{Value, json};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/plugins/mock.py");

/// A plugin that runs directly on a host, until it is dropped.
pub(super) struct SocketPlugin {
    process: Child,
    socket: PathBuf,
}

impl SocketPlugin {
    /// Starts the mock under the name `mock`.
    pub(super) fn mock(host: &Host) -> Self {
        let volumes = host.folder().join("mock");
        Self::start(host, "mock", |socket| {
            ["/usr/bin/python3", SCRIPT, socket, volumes.to_str().unwrap()].map(String::from).into()
        })
    }

    /// Starts the command that `words` returns for the path of the socket.
    pub(super) fn start(host: &Host, name: &str, words: impl Fn(&str) -> Vec<String>) -> Self {
        let dir = host.run_dir().join("plugins");
        fs::create_dir_all(&dir).unwrap();
        let socket = dir.join(format!("{name}.sock"));
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--net={}", host.netns().display()))
            .args(words(socket.to_str().unwrap()));
        let process = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let plugin = Self { process, socket };
        eventually("the plugin", SHORT, || Ok(UnixStream::connect(&plugin.socket).is_ok()))
            .unwrap();
        plugin
    }

    pub(super) fn call(&self, method: &str, request: &Value) -> Value {
        let body = request.to_string();
        let mut stream = UnixStream::connect(&self.socket).unwrap();
        write!(stream, "POST /{method} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len())
            .unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
    }

    pub(super) fn configure(&self, settings: Value) {
        self.call("Mock.Configure", &settings);
    }

    pub(super) fn state(&self) -> Value {
        self.call("Mock.State", &json!({}))
    }

    /// Returns the calls that changed something, in order.
    pub(super) fn calls(&self) -> String {
        serde_json::from_value::<Vec<String>>(self.state()["calls"].take()).unwrap().join(" ")
    }

    /// Returns how many mounts, addresses or other things of one kind the mock holds.
    pub(super) fn count(&self, kind: &str) -> usize {
        self.state()["held"][kind].as_array().unwrap().len()
    }

    pub(super) fn wait_for_count(&self, kind: &str, count: usize) {
        eventually(&format!("{count} {kind}"), SHORT, || Ok(self.count(kind) == count)).unwrap();
    }
}

impl Drop for SocketPlugin {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Writes the directory of a managed plugin that uses the programs in the host's `/usr`.
pub(super) fn write_plugin(dir: &Path, mut config: Value) -> String {
    let rootfs = dir.join("rootfs");
    fs::create_dir_all(rootfs.join("tmp")).unwrap();
    for name in ["bin", "lib", "lib64", "sbin"] {
        let _ = symlink(format!("usr/{name}"), rootfs.join(name));
    }
    fs::copy(SCRIPT, rootfs.join("mock.py")).unwrap();
    config["mounts"] = json!([
        { "source": "/usr", "destination": "/usr", "type": "bind", "options": ["rbind", "ro"] },
    ]);
    fs::write(dir.join("config.json"), config.to_string()).unwrap();
    dir.display().to_string()
}

/// Returns the configuration of the mock as a managed volume and log plugin.
pub(super) fn managed_mock(description: &str) -> Value {
    json!({
        "description": description,
        "interface": {
            "types": ["docker.volumedriver/1.0", "docker.logdriver/1.0"],
            "socket": "mock.sock",
        },
        "entrypoint": ["/usr/bin/python3", "/mock.py", "/run/docker/plugins/mock.sock", "/mnt"],
        "propagatedMount": "/mnt",
        "linux": { "capabilities": ["CAP_SYS_ADMIN"] },
        "env": [
            { "name": "MANAGED", "value": "1" },
            { "name": "DEBUG", "value": "0", "settable": ["value"] },
        ],
        "args": { "name": "args", "settable": ["value"], "value": [] },
    })
}

/// Returns the error message of a command that must fail.
pub(super) fn failure(host: &Host, command: &str) -> String {
    host.attempt(command).unwrap().failure().unwrap()
}

#[track_caller]
pub(super) fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in:\n{text}");
}

pub(super) const REMOTE: &str = "127.0.0.1:5000/mock";

/// Pushes a version of the mock to the lab's registry, and removes it from the host again.
pub(super) fn publish(host: &Host, tag: &str) {
    let dir = write_plugin(&host.folder().join("plugin"), managed_mock(&format!("version {tag}")));
    host.run(&format!("plugin create {REMOTE}:{tag} {dir}")).unwrap();
    assert_has(&host.run(&format!("plugin push {REMOTE}:{tag}")).unwrap(), "digest: sha256:");
    host.run(&format!("plugin rm {REMOTE}:{tag}")).unwrap();
}
