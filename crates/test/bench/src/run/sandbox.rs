//! Gives one container engine its own mount and network namespaces.
//!
//! The engine sees none of the sockets in the machine's `/run`, and whatever it writes to fixed
//! paths is removed with the sandbox.

use std::ffi::OsStr;
use std::io::Read;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};
use integration::Host;

pub(super) struct Sandbox(Child);

impl Sandbox {
    pub(super) fn new(host: &Host) -> Result<Self> {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/{}", host.namespace()));
        command.args(["unshare", "--mount", "--propagation", "private", "sh", "-ec", SETUP]);
        let mut sandbox = Self(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
        let ready = sandbox.0.stdout.as_mut().context("no output")?;
        ready.read_exact(&mut [0]).context("cannot set up a mount namespace")?;
        Ok(sandbox)
    }

    pub(super) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--mount", "--net", "--target", &self.0.id().to_string()]).arg(program);
        command
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        // The process exits when its stdin is closed.
        drop(self.0.wait());
    }
}

const SETUP: &str = r#"
mount -t tmpfs none /run
mount -t tmpfs none /dev/shm
for dir in /etc /opt /var/lib /var/cache; do
    mkdir -p /run/upper$dir /run/work$dir
    mount -t overlay -o lowerdir=$dir,upperdir=/run/upper$dir,workdir=/run/work$dir none $dir
done
rm -f /etc/resolv.conf
: >/etc/resolv.conf
mkdir -p /etc/containers
echo '{"default":[{"type":"insecureAcceptAnything"}]}' >/etc/containers/policy.json
: >/etc/containers/registries.conf
echo
read -r _
"#;
