//! Runs a sample Compose project, with Shoal or with Docker's plugin.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use crate::{CommandOutput, Host, Lab, SHORT, eventually, program};

/// A project's directory, and the node that runs it.
pub struct Project<'a> {
    pub host: &'a Host,
    pub dir: PathBuf,
}

#[derive(Clone, Copy, Debug)]
pub enum Tool {
    Shoal,
    Plugin,
}

pub const PLUGIN: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/clients/compose/bin/docker-compose");

impl<'a> Project<'a> {
    /// Gives every host the image `box:1`, which is busybox.
    pub fn new(lab: &'a Lab) -> Self {
        let site = Self { host: lab.host(1), dir: lab.folder().join("shop") };
        let script = "mkdir -p bin shop/src && cp /bin/busybox bin && bin/busybox --install bin && \
                      tar cf box.tar bin";
        assert!(
            Command::new("sh")
                .args(["-c", script])
                .current_dir(lab.folder())
                .status()
                .unwrap()
                .success()
        );
        for host in lab.hosts() {
            let archive = lab.folder().join("box.tar");
            host.shoal(&["import", archive.to_str().unwrap(), "box:1"]).unwrap().ok().unwrap();
        }
        site.write("compose.yml", include_str!("compose.yml"));
        site.write("compose.override.yml", include_str!("compose.override.yml"));
        site.write(".env", "TOKEN=one");
        site
    }

    pub fn write(&self, file: &str, text: &str) {
        fs::write(self.dir.join(file), text).unwrap();
    }

    pub fn command(&self, tool: Tool, line: &str) -> (PathBuf, Vec<String>) {
        let (program, line) = match tool {
            Tool::Plugin => (PLUGIN.into(), line.strip_prefix("compose ").unwrap().to_owned()),
            Tool::Shoal => {
                let line = format!("-H unix://{} {line}", self.host.socket().display());
                (program("shoal", "SHOAL_BIN", false).unwrap(), line)
            }
        };
        (program, line.split(' ').map(str::to_owned).collect())
    }

    pub fn run(&self, tool: Tool, line: &str) -> CommandOutput {
        let (program, args) = self.command(tool, line);
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        self.host.docker_of(&program, &self.dir, &args).unwrap()
    }

    pub fn shoal(&self, line: &str) -> String {
        self.run(Tool::Shoal, line).ok().expect(line).trim().to_owned()
    }

    pub fn compose(&self, tool: Tool, line: &str) -> String {
        let answer = self.run(tool, &format!("compose {line}")).ok();
        answer.unwrap_or_else(|error| panic!("{tool:?} {line}: {error}")).trim().to_owned()
    }

    pub fn token(&self) -> String {
        let url = format!("http://{}:8080/token", self.host.address());
        self.host.inside("busybox", &["wget", "-Y", "off", "-qO-", &url]).unwrap().ok().unwrap()
    }

    /// `watch` copies a file that is there, and removes it when it goes.
    pub fn check_watch(&self, tool: Tool) {
        let (program, args) = self.command(tool, "compose watch --no-up");
        let mut command = Command::new(program);
        command.env("DOCKER_HOST", format!("unix://{}", self.host.socket().display()));
        command.env("XDG_RUNTIME_DIR", &self.dir).current_dir(&self.dir).args(args);
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let inside = || self.run(Tool::Shoal, "exec shop-web-1 ls /src").out;
        self.write("src/skipped.tmp", "");
        // Keep rewriting the file, because there is no signal that the command has started
        // watching. Docker's plugin only syncs after half a second without changes.
        let copied = eventually("the file to come", SHORT, || {
            self.write("src/page", "new");
            std::thread::sleep(std::time::Duration::from_millis(700));
            Ok(inside() == "page\n")
        });
        fs::remove_file(self.dir.join("src/page")).unwrap();
        let removed = eventually("the file to go", SHORT, || Ok(inside().is_empty()));
        child.kill().and(child.wait()).unwrap();
        copied.and(removed).unwrap();
    }
}
