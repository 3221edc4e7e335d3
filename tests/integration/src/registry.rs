//! Runs `docker-registry` on the loopback interface of each test host. All processes of one
//! registry serve the same files.

use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};
use serde_json::Value;

use crate::host::Host;
use crate::lab::Lab;
use crate::wait::{SHORT, eventually};

/// The port on which the lab's hosts reach the registry.
const PORT: u16 = 5000;
const PROGRAM: &str = testkit::servers::REGISTRY;

#[derive(Debug)]
pub struct Registry {
    processes: Vec<Child>,
    folder: PathBuf,
    port: u16,
}

impl Registry {
    /// Serves a registry at `127.0.0.1:5000` on every host. `login` is an htpasswd line with a
    /// bcrypt hash. The registry uses TLS if the lab's `registry/tls.pem` has a certificate and its
    /// key.
    ///
    /// # Errors
    /// Fails if it does not listen in time.
    pub fn serve(lab: &Lab, login: Option<&str>) -> Result<Self> {
        let mut registry = Self::new(&lab.folder().join("registry"), PORT, login)?;
        for host in lab.hosts() {
            let mut command = Command::new("nsenter");
            command.arg(format!("--net=/run/netns/{}", host.namespace())).arg(PROGRAM);
            registry.start(&mut command)?;
            eventually("the registry", SHORT, || is_reached(host))?;
        }
        Ok(registry)
    }

    /// On this machine itself, without a password.
    ///
    /// # Errors
    /// Fails if it does not listen in time.
    pub fn on_this_machine(dir: &Path) -> Result<Self> {
        let port = testkit::ports::reserve()?.port();
        let mut registry = Self::new(dir, port, None)?;
        registry.start(&mut Command::new(PROGRAM))?;
        eventually("the registry", SHORT, || Ok(TcpStream::connect(("127.0.0.1", port)).is_ok()))?;
        Ok(registry)
    }

    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port
    }

    fn new(dir: &Path, port: u16, login: Option<&str>) -> Result<Self> {
        let path = dir.display();
        fs::create_dir_all(dir.join("files"))?;
        let mut config = format!(
            "version: 0.1\nlog: {{ level: error }}\n\
             storage: {{ filesystem: {{ rootdirectory: {path}/files }} }}\n\
             http:\n  addr: 127.0.0.1:{port}\n"
        );
        if dir.join("tls.pem").exists() {
            config += &format!("  tls: {{ certificate: {path}/tls.pem, key: {path}/tls.pem }}\n");
        }
        if let Some(login) = login {
            fs::write(dir.join("passwords"), format!("{login}\n"))?;
            config += &format!("auth: {{ htpasswd: {{ realm: test, path: {path}/passwords }} }}\n");
        }
        fs::write(dir.join("config.yml"), config)?;
        Ok(Self { processes: Vec::new(), folder: dir.to_owned(), port })
    }

    fn start(&mut self, command: &mut Command) -> Result<()> {
        command.arg("serve").arg(self.folder.join("config.yml"));
        command.stdout(Stdio::null()).stderr(Stdio::null());
        self.processes.push(command.spawn().context(testkit::servers::MISSING)?);
        Ok(())
    }

    /// Adds the first image of an OCI layout as a push would, and returns its digest.
    ///
    /// # Errors
    /// Fails if the layout is invalid or files cannot be written.
    pub fn add_image(&self, layout: &Path, repository: &str, tag: &str) -> Result<String> {
        let index: Value = serde_json::from_slice(&fs::read(layout.join("index.json"))?)?;
        let digest = index["manifests"][0]["digest"].as_str().context("no image")?.to_owned();
        let files = self.folder.join("files/docker/registry/v2");
        let image = files.join("repositories").join(repository);
        let link = |path: PathBuf, digest: &str| -> Result<()> {
            fs::create_dir_all(&path)?;
            Ok(fs::write(path.join("link"), digest)?)
        };
        for blob in fs::read_dir(layout.join("blobs/sha256"))? {
            let blob = blob?;
            let name = blob.file_name().to_string_lossy().into_owned();
            let place = files.join("blobs/sha256").join(&name[..2]).join(&name);
            fs::create_dir_all(&place)?;
            fs::copy(blob.path(), place.join("data"))?;
            link(image.join("_layers/sha256").join(&name), &format!("sha256:{name}"))?;
        }
        let plain = digest.trim_start_matches("sha256:");
        link(image.join("_manifests/revisions/sha256").join(plain), &digest)?;
        link(image.join("_manifests/tags").join(tag).join("current"), &digest)?;
        Ok(digest)
    }
}

fn is_reached(host: &Host) -> Result<bool> {
    let connect = format!(": < /dev/tcp/127.0.0.1/{PORT}");
    Ok(host.inside("bash", &["-c", &connect])?.code == 0)
}

impl Drop for Registry {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
