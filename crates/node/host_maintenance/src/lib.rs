//! A node's part in rolling upgrades and reboots: it receives a package, installs it, or reboots.
//!
//! The daemon that starts an installer is not the one that reports the result, so the state is in
//! files: `package/DIGEST.EXT`, `attempt/ID` with its `.log`, `.status` and `.retried`,
//! `installed` and `rebooting`.

mod systemd;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use maintenance::{AttemptState, HostState, PACKAGE_BYTES_MAX, SkipReason, check_identifier};
use sha2::{Digest as _, Sha256};
use streams::Watched;
use tokio::fs;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::Mutex;
use types::{ErrorCode, Fault};

use crate::systemd::OwnUnit;

/// Runs the installer, and stores its result next to this script.
const WRAPPER: &str = r#"export DEBIAN_FRONTEND=noninteractive
"$@" >"$0.log" 2>&1
echo $? >"$0.status"
"#;
const OUTPUT_LINES: usize = 20;
const UPLOAD_SILENCE_MAX: Duration = Duration::from_secs(30);

pub struct HostOptions {
    pub dir: PathBuf,
    /// The `remote_maintenance` setting.
    pub is_enabled: bool,
    /// The version and commit of this binary.
    pub build: String,
    pub boot_id: String,
    pub daemon_id: String,
}

pub struct HostMaintenance {
    options: HostOptions,
    /// Held while the files change.
    changing: Mutex<()>,
    /// The attempt whose reboot systemd has accepted.
    rebooting: Mutex<Option<String>>,
}

impl HostMaintenance {
    #[must_use]
    pub fn new(options: HostOptions) -> Self {
        // The record of an earlier boot is that of a reboot that has happened.
        let record = std::fs::read_to_string(options.dir.join("rebooting")).unwrap_or_default();
        let pending = record.split_once(' ').filter(|(boot, _)| *boot == options.boot_id.trim());
        let rebooting = Mutex::new(pending.map(|(_, attempt)| attempt.to_owned()));

        Self { options, changing: Mutex::default(), rebooting }
    }

    /// `attempt` may be empty. Checking whether a reboot is required can take seconds.
    pub async fn observe(&self, attempt: &str, checks_reboot: bool) -> Result<HostState, Fault> {
        let is_rebooting = self.rebooting.lock().await.is_some();
        let mut state = HostState {
            is_rebooting,
            architecture: std::env::consts::ARCH.to_owned(),
            boot_id: self.options.boot_id.trim().to_owned(),
            daemon_id: self.options.daemon_id.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            ..HostState::default()
        };
        if !attempt.is_empty() {
            check_identifier("attempt", attempt)?;
            state.attempt = self.observe_attempt(attempt).await.map_err(fault)?;
        }

        if !self.options.is_enabled {
            return Ok(HostState { refusal: Some(SkipReason::Disabled), ..state });
        }
        let Some(unit) = OwnUnit::find().await.map_err(fault)? else {
            return Ok(HostState { refusal: Some(SkipReason::NoSystemd), ..state });
        };

        state.is_installing = systemd::is_installing().await.map_err(fault)?;
        state.format = unit.format();
        state.needs_reboot = checks_reboot && systemd::needs_reboot().await.map_err(fault)?;
        state.staged = self.staged_digest().await;
        let installed = fs::read_to_string(self.path("installed")).await.unwrap_or_default();
        // The record says nothing once someone has installed another build by hand.
        let installed = installed.split_once(' ').filter(|(_, build)| *build == self.options.build);
        state.installed = installed.map(|(digest, _)| digest.to_owned());
        Ok(state)
    }

    /// Stores a package if it has this digest, in place of any earlier one.
    pub async fn receive(
        &self,
        sha256: &str,
        content: BoxStream<'static, io::Result<Bytes>>,
    ) -> Result<(), Fault> {
        let package = self.package_path(&self.unit().await?, sha256)?;
        let _changing = self.changing.lock().await;
        check_no_installer().await?;

        self.clear("package").await.map_err(fault)?;
        let partial = self.path("package/partial");
        let stored = match save(&partial, content).await {
            Ok(actual) if actual == sha256 => fs::rename(&partial, package).await.map_err(fault),
            Ok(actual) => {
                Err(Fault::invalid("sha256", format!("the file has the digest {actual}")))
            }
            Err(error) => Err(fault(error)),
        };
        let _ = fs::remove_file(partial).await;
        stored
    }

    /// Starts the installer, unless this attempt has already done so.
    pub async fn install(&self, attempt: &str, sha256: &str) -> Result<(), Fault> {
        check_identifier("attempt", attempt)?;
        let unit = self.unit().await?;
        let package = self.package_path(&unit, sha256)?;
        let _changing = self.changing.lock().await;
        if self.observe_attempt(attempt).await.map_err(fault)? != AttemptState::NotStarted {
            return Ok(());
        }
        if !fs::try_exists(&package).await.map_err(fault)? {
            return Err(Fault::new(ErrorCode::FailedPrecondition, "it doesn't have the package"));
        }

        let wrapper = self.path("attempt").join(attempt);
        let retried = wrapper.with_extension("retried");
        if fs::try_exists(&retried).await.map_err(fault)? {
            let message = "the installer was interrupted twice: see `journalctl -u shoal-upgrade`";
            return Err(Fault::new(ErrorCode::FailedPrecondition, message));
        }

        // One retry covers a power cut. Each further one could restart the daemon again.
        if fs::try_exists(&wrapper).await.map_err(fault)? {
            fs::write(retried, "").await.map_err(fault)?;
        } else {
            self.clear("attempt").await.map_err(fault)?;
        }
        fs::write(&wrapper, WRAPPER).await.map_err(fault)?;
        fs::write(self.path("installed"), "").await.map_err(fault)?;
        unit.install(&wrapper, &package, sha256).await.map_err(fault)
    }

    /// `true` while the installer of a rolling upgrade runs, which will restart this daemon.
    pub async fn is_upgrading(&self) -> bool {
        // Checking for the package first keeps an ordinary stop from waiting for systemd.
        self.staged_digest().await.is_some() && systemd::is_installing().await.unwrap_or_default()
    }

    /// Reboots the host, unless it has done so since it had this boot ID.
    pub async fn reboot(&self, attempt: &str, boot_id: &str) -> Result<(), Fault> {
        let mut rebooting = self.rebooting.lock().await;
        if boot_id == self.options.boot_id.trim() && rebooting.as_deref() != Some(attempt) {
            self.unit().await?.reboot().await.map_err(fault)?;
            *rebooting = Some(attempt.to_owned());

            // The host is going down even if its disk is full, so this must not report a failure.
            let _ = safefs::create_private_dir(&self.options.dir);
            let _ = fs::write(self.path("rebooting"), format!("{boot_id} {attempt}")).await;
        }
        Ok(())
    }

    /// Records where the running build came from, and removes the package.
    pub async fn record_installed(&self, sha256: &str) -> Result<(), Fault> {
        check_identifier("sha256", sha256)?;
        let _changing = self.changing.lock().await;
        self.clear("package").await.map_err(fault)?;
        let record = format!("{sha256} {}", self.options.build);
        fs::write(self.path("installed"), record).await.map_err(fault)
    }

    /// Removes a complete or partial package. Fails if an upload or an installer is using it.
    pub async fn remove_package(&self) -> Result<(), Fault> {
        let Ok(_changing) = self.changing.try_lock() else {
            return Err(Fault::new(ErrorCode::Unavailable, "the package is in use"));
        };
        if !fs::try_exists(self.path("package")).await.map_err(fault)? {
            return Ok(());
        }

        if self.staged_digest().await.is_some() {
            check_no_installer().await?;
        }
        self.clear("package").await.map_err(fault)
    }

    pub fn check_enabled(&self) -> Result<(), Fault> {
        if self.options.is_enabled { Ok(()) } else { Err(refusal(SkipReason::Disabled)) }
    }

    async fn unit(&self) -> Result<OwnUnit, Fault> {
        self.check_enabled()?;
        OwnUnit::find().await.map_err(fault)?.ok_or_else(|| refusal(SkipReason::NoSystemd))
    }

    async fn observe_attempt(&self, attempt: &str) -> io::Result<AttemptState> {
        let is_rebooting = self.rebooting.lock().await.as_deref() == Some(attempt);
        // The unit comes first: once it has ended, its status file is complete.
        if is_rebooting || systemd::is_installing().await? {
            return Ok(AttemptState::Running);
        }

        let wrapper = self.path("attempt").join(attempt);
        let status = match fs::read_to_string(wrapper.with_extension("status")).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(AttemptState::NotStarted);
            }
            // A full disk leaves the file empty.
            text => text?.trim().parse().unwrap_or(u8::MAX),
        };

        let log = fs::read(wrapper.with_extension("log")).await.unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let lines: Vec<&str> = log.lines().collect();
        let output = lines[lines.len().saturating_sub(OUTPUT_LINES)..].join("\n");
        Ok(AttemptState::Exited { status, output })
    }

    async fn staged_digest(&self) -> Option<String> {
        let mut entries = fs::read_dir(self.path("package")).await.ok()?;
        let name = entries.next_entry().await.ok()??.file_name();
        Some(name.to_str()?.split_once('.')?.0.to_owned())
    }

    fn package_path(&self, unit: &OwnUnit, sha256: &str) -> Result<PathBuf, Fault> {
        check_identifier("sha256", sha256)?;
        let format = unit.format().ok_or_else(|| refusal(SkipReason::NotPackaged))?;
        Ok(self.path("package").join(format!("{sha256}{}", format.extension())))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.options.dir.join(name)
    }

    /// Leaves an empty directory of this name.
    async fn clear(&self, name: &str) -> io::Result<()> {
        let dir = self.path(name);
        safefs::create_private_dir(&dir)?;
        let mut entries = fs::read_dir(dir).await?;
        while let Some(entry) = entries.next_entry().await? {
            fs::remove_file(entry.path()).await?;
        }
        Ok(())
    }
}

async fn check_no_installer() -> Result<(), Fault> {
    if systemd::is_installing().await.map_err(fault)? {
        return Err(Fault::new(ErrorCode::Unavailable, "an installer is still running"));
    }
    Ok(())
}

/// Writes the content to disk, and returns its digest.
async fn save(path: &Path, content: BoxStream<'static, io::Result<Bytes>>) -> io::Result<String> {
    let mut file = fs::File::create(path).await?;
    let mut digest = Sha256::new();
    let mut size = 0;
    let mut content = Watched::new(content, UPLOAD_SILENCE_MAX);
    while let Some(chunk) = content.next().await {
        let chunk = chunk??;
        size += chunk.len() as u64;
        if size > PACKAGE_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        digest.update(&chunk);
        file.write_all(&chunk).await?;
    }

    // Only `flush` reports a failure of the last write.
    file.flush().await?;
    file.sync_all().await?;
    Ok(hex::encode(digest.finalize()))
}

fn refusal(reason: SkipReason) -> Fault {
    Fault::new(ErrorCode::PermissionDenied, reason.to_string())
}

/// If the outcome is unknown, the leader looks again instead of stopping the run.
fn fault(error: io::Error) -> Fault {
    let code = match error.kind() {
        io::ErrorKind::TimedOut | io::ErrorKind::Interrupted => ErrorCode::Unavailable,
        _ => ErrorCode::FailedPrecondition,
    };
    Fault::new(code, error.to_string())
}
