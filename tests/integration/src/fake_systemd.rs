//! Stand-ins for systemd and `install.sh`, for tests of rolling upgrades and reboots.
//!
//! They only create files in their own directory. The test sees those requests, and restarts the
//! daemon or the test host itself.

use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::process::{Child, Command};

use anyhow::Result;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

use crate::{CommandOutput, Host, program};

/// Gives the daemon the boot ID in `$0`. Its other mounts still propagate, so they outlive it.
const WITH_BOOT_ID: &str = "mount --make-rprivate /proc && \
    mount --bind \"$0\" /proc/sys/kernel/random/boot_id && exec \"$@\"";

const SYSTEMCTL: &str = r#"case "$*" in
    *MainPID*) echo "$PPID" ;;
    *ExecStart*) echo "{ path=$PWD/bin/shoal ; }" ;;
    *ActiveState*) if [ -d unit ]; then echo active; else echo inactive; fi ;;
    reboot) touch reboot ;;
    *) exit 1 ;;
esac"#;
const SYSTEMD_RUN: &str = r#"mkdir unit
while [ "$1" != /bin/sh ]; do shift; done
("$@" || true; rmdir unit) >/dev/null 2>&1 &"#;
const INSTALLER: &str = r#"echo "$2  $3" | sha256sum --check --quiet
touch restart
while [ -e restart ]; do sleep 0.1; done
if grep -q broken "$3"; then echo "The previous version is running again."; exit 1; fi"#;

pub struct FakeSystemd<'a> {
    host: &'a Host,
    dir: PathBuf,
}

impl<'a> FakeSystemd<'a> {
    #[must_use]
    pub fn of(host: &'a Host) -> Self {
        Self { host, dir: host.folder().with_file_name(format!("systemd-{}", host.name())) }
    }

    /// Puts the stand-ins on the daemon's `PATH` from its next start on.
    pub fn install(&self) -> Result<()> {
        fs::create_dir_all(self.dir.join("bin"))?;
        fs::create_dir_all(self.dir.join("lib/shoal"))?;
        for (name, script) in [
            ("bin/systemctl", SYSTEMCTL),
            ("bin/systemd-run", SYSTEMD_RUN),
            ("bin/needs-restarting", "[ ! -e reboot-required ]"),
            ("lib/shoal/install.sh", INSTALLER),
        ] {
            let path = self.dir.join(name);
            let mut file =
                OpenOptions::new().write(true).create_new(true).mode(0o755).open(path)?;
            writeln!(file, "#!/bin/sh\nset -e\ncd '{}'\n{script}", self.dir.display())?;
        }

        self.host.set_wrapper_command(&["env", &self.path_variable()?]);
        Ok(())
    }

    /// Also gives the daemon a new boot ID from its next start on, in a mount namespace.
    pub fn change_boot_id(&self) -> Result<()> {
        let file = self.dir.join("boot_id").display().to_string();
        fs::write(&file, fs::read("/proc/sys/kernel/random/uuid")?)?;

        let path = self.path_variable()?;
        let mut words = vec!["env", path.as_str(), "unshare", "-m", "--propagation=unchanged"];
        words.extend(["sh", "-c", WITH_BOOT_ID, file.as_str()]);
        self.host.set_wrapper_command(&words);
        Ok(())
    }

    pub fn require_reboot(&self) -> Result<()> {
        Ok(fs::write(self.dir.join("reboot-required"), "")?)
    }

    /// Returns `true` once for each `systemctl reboot`.
    #[must_use]
    pub fn take_reboot(&self) -> bool {
        fs::remove_file(self.dir.join("reboot")).is_ok()
    }

    /// `true` if the installer is waiting for [`Self::restart_daemon`].
    #[must_use]
    pub fn wants_restart(&self) -> bool {
        self.dir.join("restart").exists()
    }

    pub fn restart_daemon(&self) -> Result<()> {
        self.restart_daemon_around(|| ())
    }

    pub fn restart_daemon_around(&self, while_stopped: impl FnOnce()) -> Result<()> {
        self.host.stop()?;
        while_stopped();
        self.host.start()?;
        Ok(fs::remove_file(self.dir.join("restart"))?)
    }

    fn path_variable(&self) -> Result<String> {
        Ok(format!("PATH={}/bin:{}", self.dir.display(), std::env::var("PATH")?))
    }
}

/// A `shoal` command that runs while the test plays systemd's part. Dropping it kills it.
pub struct BackgroundCommand {
    child: Child,
    files: TempDir,
    line: String,
}

impl BackgroundCommand {
    pub fn start(host: &Host, line: &str, input: &str) -> Result<Self> {
        let files = tempfile::tempdir()?;
        fs::write(files.path().join("in"), input)?;
        let child = Command::new(program("shoal", "SHOAL_BIN", false)?)
            .arg("-H")
            .arg(format!("unix://{}", host.socket().display()))
            .args(line.split_whitespace())
            .stdin(File::open(files.path().join("in"))?)
            .stdout(File::create(files.path().join("out"))?)
            .stderr(File::create(files.path().join("err"))?)
            .spawn()?;
        Ok(Self { child, files, line: line.to_owned() })
    }

    /// Returns the standard output so far.
    pub fn output(&self) -> Result<String> {
        Ok(fs::read_to_string(self.files.path().join("out"))?)
    }

    /// Sends SIGINT, as Ctrl-C does.
    pub fn interrupt(&self) -> Result<()> {
        Ok(kill(Pid::from_raw(i32::try_from(self.child.id())?), Signal::SIGINT)?)
    }

    /// Calls `serve` until the command exits. Its `--wait-timeout` limits the time.
    pub fn finish(mut self, mut serve: impl FnMut() -> Result<()>) -> Result<CommandOutput> {
        let status = loop {
            serve()?;
            if let Some(status) = self.child.try_wait()? {
                break status;
            }
            std::thread::sleep(std::time::Duration::from_millis(50));
        };

        Ok(CommandOutput {
            code: status.code().unwrap_or(-1),
            out: self.output()?,
            err: fs::read_to_string(self.files.path().join("err"))?,
            line: self.line.clone(),
        })
    }
}

impl Drop for BackgroundCommand {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}
