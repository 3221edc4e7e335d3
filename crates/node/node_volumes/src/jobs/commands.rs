//! Runs the user's commands: `shoal.backup-before` in the task's container, and
//! `shoal.backup-verify-command` in a container of its own.

use std::io;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use interfaces::runtime::ContainerConfig;
use runtime::{AttachOptions, ExecConfig, ResourceLimits, StreamEvent};
use tokio::sync::mpsc;
use types::{ContainerSpec, Mount, MountKind, VerifyContainer, VerifyMount};

use crate::worker::VolumeWorker;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(3_600);

/// The end of a command's output goes into the volume's record.
const OUTPUT_TAIL_BYTES: usize = 300;

impl VolumeWorker {
    pub(super) async fn run_before_command(&self, command: String) -> io::Result<()> {
        let runtime = &self.host.runtime;
        let task = runtime.task_with_volume(&self.shared.name);
        let task = task.ok_or_else(|| io::Error::other("no running task uses the volume"))?;
        let args = vec!["/bin/sh".into(), "-c".into(), command];
        let exec = runtime.create_exec(&task, ExecConfig { args, ..ExecConfig::default() });
        let streams = AttachOptions { stderr: true, lossless: true, ..AttachOptions::default() };
        let started = runtime.start_exec(&exec.map_err(io::Error::other)?, Some(streams)).await;
        let (mut reader, mut writer) =
            started.map_err(io::Error::other)?.ok_or(io::ErrorKind::BrokenPipe)?;
        let mut tail = Vec::new();
        let read = async {
            loop {
                match reader.next().await? {
                    StreamEvent::Output { bytes, .. } => keep_tail(&mut tail, &bytes),
                    StreamEvent::Missed(_) => {}
                    StreamEvent::Exited(code) => return Some(code),
                }
            }
        };
        let message =
            match self.unless_superseded(tokio::time::timeout(COMMAND_TIMEOUT, read)).await {
                Ok(Ok(Some(0))) => return Ok(()),
                Ok(Ok(Some(code))) => {
                    format!("exit code {code}: {}", String::from_utf8_lossy(&tail).trim())
                }
                Ok(Err(_)) => "it did not finish within an hour".into(),
                _ => "it was interrupted".into(),
            };
        let _ = writer.hang_up().await;
        Err(io::Error::other(message))
    }

    /// Runs `command` with the `restored` directories, by volume name, where the service mounts
    /// those volumes. The container gets no other mounts, no secrets and no network.
    pub(super) async fn run_verify_command(
        &self,
        command: String,
        container: VerifyContainer,
        restored: &[(&str, &Path)],
    ) -> io::Result<()> {
        let runtime = &self.host.runtime;
        let mount = |wanted: &VerifyMount| {
            let (_, directory) = restored.iter().find(|(name, _)| *name == wanted.volume)?;
            Some(bind(directory, wanted))
        };
        // The tag may have moved since the task started.
        let task = runtime.task_with_volume(&self.shared.name).and_then(|id| runtime.inspect(&id));
        let spec = ContainerSpec {
            mounts: container.mounts.iter().filter_map(mount).collect::<io::Result<_>>()?,
            image: task.map_or(container.image, |task| task.image_id),
            command: vec!["/bin/sh".into(), "-c".into(), command],
            user: container.user,
            workdir: container.workdir,
            env: container.env,
            labels: container.sandbox,
            ..ContainerSpec::default()
        };
        let limits = ResourceLimits {
            memory: container.memory_bytes.try_into().unwrap_or(0),
            nano_cpus: container.cpu_nanos.try_into().unwrap_or(0),
            ..ResourceLimits::default()
        };
        let config = ContainerConfig { spec, ..ContainerConfig::default() };
        let (sender, mut output) = mpsc::channel::<(bool, Bytes)>(16);
        let mut tail = Vec::new();
        // The container is killed when `output` is dropped.
        let run = async {
            let collect = async {
                while let Some((_, bytes)) = output.recv().await {
                    keep_tail(&mut tail, &bytes);
                }
            };
            tokio::join!(runtime.run_throwaway(config, limits, sender), collect).0
        };
        let ended = self.unless_superseded(tokio::time::timeout(COMMAND_TIMEOUT, run)).await?;
        let code = ended.map_err(|_| io::Error::other("it did not finish within an hour"))?;
        match code.map_err(io::Error::other)? {
            0 => Ok(()),
            code => Err(io::Error::other(format!(
                "exit code {code}: {}",
                String::from_utf8_lossy(&tail).trim()
            ))),
        }
    }
}

fn keep_tail(tail: &mut Vec<u8>, bytes: &[u8]) {
    tail.extend_from_slice(bytes);
    tail.drain(..tail.len().saturating_sub(OUTPUT_TAIL_BYTES));
}

/// A container wrote the restored files, so a subpath may be a link to anywhere on the host.
fn bind(directory: &Path, wanted: &VerifyMount) -> io::Result<Mount> {
    let root = directory.canonicalize()?;
    let source = root.join(&wanted.subpath).canonicalize().ok();
    let source = source.filter(|source| source.starts_with(&root)).ok_or_else(|| {
        io::Error::other(format!("the backup of {} has no {}", wanted.volume, wanted.subpath))
    })?;
    Ok(Mount {
        kind: MountKind::Bind,
        source: source.display().to_string(),
        target: wanted.target.clone(),
        ..Mount::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subpath_cannot_lead_out_of_the_restored_data() {
        let restored = tempfile::tempdir().unwrap();
        std::fs::create_dir(restored.path().join("inside")).unwrap();
        std::os::unix::fs::symlink("..", restored.path().join("outside")).unwrap();
        let is_mounted = |subpath: &str| {
            let wanted = VerifyMount { subpath: subpath.into(), ..VerifyMount::default() };
            bind(restored.path(), &wanted).is_ok()
        };
        assert_eq!(["", "inside", "outside", "absent"].map(is_mounted), [true, true, false, false]);
    }
}
