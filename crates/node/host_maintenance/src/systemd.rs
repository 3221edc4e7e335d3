//! Runs the host's own programs to install a package or to reboot.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use maintenance::PackageFormat;
use tokio::process::Command;

const DAEMON_UNIT: &str = "shoal.service";
/// systemd refuses a second unit of the same name, so two installers never run at once.
const INSTALLER_UNIT: &str = "shoal-upgrade.service";
/// Less than the time that the leader waits for a node.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(12);

/// Installs the package `$1`, and waits up to 300 s for other installations, as apt-get does.
///
/// Without a terminal, rpm doesn't wait for its lock, and only its message tells that failure from
/// others. rpm 6 requires a signature by default, but releases are verified by their digest.
const RPM_INSTALLER: &str = r#"tries=0
while [ $((tries += 1)) -le 300 ]; do
    LC_ALL=C rpm --upgrade --replacepkgs --replacefiles --oldpackage \
        --define '_pkgverify_level digest' "$1" >"$0.out" 2>&1
    status=$?
    [ "$status" != 0 ] && grep -q "can't create transaction lock" "$0.out" || break
    sleep 1
done
cat "$0.out"
exit "$status"
"#;

/// Proof that this process is the host's `shoal.service`. Every action needs it, so a daemon that
/// was started by hand or by a test never changes its host.
pub(crate) struct OwnUnit {
    /// The directory that contains `bin/shoal`.
    prefix: Option<PathBuf>,
}

impl OwnUnit {
    pub(crate) async fn find() -> io::Result<Option<Self>> {
        match property(DAEMON_UNIT, "MainPID").await {
            Ok(pid) if pid == std::process::id().to_string() => {}
            Err(error) if error.kind() == io::ErrorKind::TimedOut => return Err(error),
            _ => return Ok(None),
        }

        // This is the binary that the next start runs, even if ours has been replaced.
        let start = property(DAEMON_UNIT, "ExecStart").await?;
        let binary = start.split_whitespace().find_map(|word| word.strip_prefix("path="));
        let prefix = binary.and_then(|path| path.strip_suffix("/bin/shoal")).map(PathBuf::from);
        Ok(Some(Self { prefix }))
    }

    fn script(&self, name: &str) -> Option<PathBuf> {
        Some(self.prefix.as_ref()?.join("lib/shoal").join(name)).filter(|path| path.exists())
    }

    pub(crate) fn format(&self) -> Option<PackageFormat> {
        if self.script("install.sh").is_some() {
            return Some(PackageFormat::Tarball);
        }
        self.script("lifecycle")?;
        let is_deb = Path::new("/var/lib/dpkg/info/shoal.list").exists();
        Some(if is_deb { PackageFormat::Deb } else { PackageFormat::Rpm })
    }

    /// Starts the installer in a unit of its own, where it outlives the daemon that it restarts.
    /// `wrapper` is a script that runs its arguments.
    pub(crate) async fn install(
        &self,
        wrapper: &Path,
        package: &Path,
        sha256: &str,
    ) -> io::Result<()> {
        let mut command = Command::new("systemd-run");
        command.args(["--quiet", "--collect", "--unit", INSTALLER_UNIT, "/bin/sh"]).arg(wrapper);
        if let Some(script) = self.script("install.sh") {
            command.arg("/bin/sh").arg(script).args(["--sha256", sha256]);
        } else if self.format() == Some(PackageFormat::Deb) {
            let query = ["--show", "--showformat=${db:Status-Status}", "shoal"];
            let status = run(Command::new("dpkg-query").args(query)).await?;
            command.args(deb_installer(&status).split(' '));
        } else {
            // systemd would expand the variables of a script on the command line.
            let script = wrapper.with_extension("sh");
            tokio::fs::write(&script, RPM_INSTALLER).await?;
            command.arg("/bin/sh").arg(script);
        }
        run(command.arg(package)).await.map(drop)
    }

    pub(crate) async fn reboot(&self) -> io::Result<()> {
        run(Command::new("systemctl").arg("reboot")).await.map(drop)
    }
}

/// apt-get waits for other installations and resolves dependencies. However, it can't reinstall a
/// version that an earlier attempt has left unconfigured.
fn deb_installer(package_status: &str) -> &'static str {
    if package_status != "installed" {
        return "dpkg --install";
    }
    "apt-get install --yes --reinstall --allow-downgrades --no-remove \
     --option DPkg::Lock::Timeout=300"
}

pub(crate) async fn is_installing() -> io::Result<bool> {
    let state = property(INSTALLER_UNIT, "ActiveState").await?;
    Ok(!matches!(state.as_str(), "inactive" | "failed"))
}

/// Red Hat's distributions have a program for this. Debian's and SUSE's create a file.
pub(crate) async fn needs_reboot() -> io::Result<bool> {
    // This program is part of the optional yum-utils.
    let mut standalone = Command::new("needs-restarting");
    standalone.arg("-r");
    // dnf 5 would first download the repositories' metadata, which can outlast the timeout.
    let mut dnf = Command::new("dnf");
    dnf.args(["needs-restarting", "-r", "--disablerepo=*"]);

    let has_file =
        ["/run/reboot-required", "/run/reboot-needed"].iter().any(|it| Path::new(it).exists());
    for mut check in [standalone, dnf] {
        match output(&mut check).await {
            // A check that fails must not leave a host on a vulnerable kernel.
            Ok(result) => return Ok(has_file || !result.status.success()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(has_file)
}

async fn property(unit: &str, name: &str) -> io::Result<String> {
    run(Command::new("systemctl").args(["show", "--property", name, "--value", unit])).await
}

async fn run(command: &mut Command) -> io::Result<String> {
    let result = output(command).await?;
    if result.status.success() {
        return Ok(String::from_utf8_lossy(&result.stdout).trim().to_owned());
    }

    let program = command.as_std().get_program().display();
    let reason = String::from_utf8_lossy(&result.stderr);
    // A host that shuts down may kill the program after it has had its effect.
    let kind = result.status.code().map_or(io::ErrorKind::Interrupted, |_| io::ErrorKind::Other);
    Err(io::Error::new(kind, format!("{program} failed: {}", reason.trim())))
}

async fn output(command: &mut Command) -> io::Result<Output> {
    command.env_remove("NOTIFY_SOCKET").stdin(Stdio::null()).kill_on_drop(true);
    tokio::time::timeout(COMMAND_TIMEOUT, command.output()).await?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dpkg_repeats_an_unfinished_installation() {
        assert!(deb_installer("installed").starts_with("apt-get install "));
        for status in ["half-configured", "half-installed", "unpacked"] {
            assert_eq!(deb_installer(status), "dpkg --install");
        }
    }
}
