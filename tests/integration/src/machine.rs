//! Gives a host its own hostname, /etc, /run, /var/lib, /srv and /root, so that the manual's
//! commands run on it unchanged.
//!
//! A sleeping process holds the host's mount and UTS namespaces, and commands join that process.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::SHORT;
use crate::command::run;
use crate::host::{Host, nsenter_without_proxies};

impl Host {
    pub(crate) fn become_machine(&self, shared: &Path) -> Result<()> {
        let mut command = self.nsenter();
        command.args(["sh", "-ec", CREATE_DIRECTORIES, "sh", "unshare", "--mount", "--uts"]);
        command.args(["sh", "-ec", MOUNT_DIRECTORIES, self.name()]).arg(shared);
        let holder = run(command.current_dir(self.folder()), SHORT)?.ok()?;
        Ok(fs::write(self.holder_file(), holder.trim())?)
    }

    /// Returns a command that runs its arguments on the host. On a machine, they start in /srv.
    #[must_use]
    pub fn command(&self) -> Command {
        let Ok(holder) = fs::read_to_string(self.holder_file()) else { return self.nsenter() };

        // A command that is already on a machine can't see the lab's /run/netns.
        let mut command = nsenter_without_proxies();
        command.args(["--target", &holder, "--net", "--mount", "--uts", "--root", "--wd"]);
        command
    }

    pub(crate) fn is_machine(&self) -> bool {
        self.holder_file().exists()
    }

    fn holder_file(&self) -> PathBuf {
        self.folder().join("holder.pid")
    }
}

/// `run` is mounted before the machine gets its own mounts, so that the test can reach its sockets.
const CREATE_DIRECTORIES: &str = r#"
mkdir etc etc-work run lib srv root
mount -t tmpfs tmpfs run
exec "$@"
"#;

const MOUNT_DIRECTORIES: &str = r#"
hostname "$0"
mount -t overlay -o "lowerdir=/etc,upperdir=$PWD/etc,workdir=$PWD/etc-work" overlay /etc
mount --bind run /run
mount --bind lib /var/lib
mount --bind "$1" /mnt
mount --bind srv /srv
mount --bind root /root
cd /srv
setsid sleep infinity >/dev/null 2>&1 &
echo $!
"#;
