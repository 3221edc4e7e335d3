//! The scheduled cluster backup: `shoal swarm backup --schedule` and `--status`.

use std::time::Duration;

use base::Timestamp;
use docker_api::Body;
use docker_api::object::{ClusterBackupStatus, ScheduledBackup};
use http::Method;
use serde_json::json;

use super::backup::{Backup, read_or_create_key, send};
use crate::client::{Daemon, query, read_json};
use crate::commands::{print_line, print_one};
use crate::error::CliError;
use crate::output::human::age;

const SCHEDULE: &str = "/shoal/swarm/backup/schedule";
/// Short, because people run `info` when the cluster has no leader.
const INFO_TIMEOUT: Duration = Duration::from_secs(1);
const RENEWAL_WAIT: Duration = Duration::from_secs(30);
const RENEWAL_POLL: Duration = Duration::from_millis(200);
const OUTDATED: &str = "the last cluster backup is from before the CA rotation";

pub(super) async fn set(
    daemon: &mut Daemon,
    args: &Backup,
    schedule: &str,
) -> Result<(), CliError> {
    if schedule == "off" {
        daemon.execute(Method::DELETE, SCHEDULE).await?;
        return print_line("Scheduled swarm backups are off. Existing backups are kept.");
    }
    let target = args.file.as_deref().and_then(|target| target.to_str());
    let target =
        target.ok_or_else(|| CliError::usage("FILE", "specify a directory or s3://BUCKET"))?;
    // Saved first, so that no backup is ever written with a key that nobody has.
    let key = read_or_create_key(args.key_file.as_deref())?;
    let options = query([
        ("target", Some(target)),
        ("schedule", Some(schedule)),
        ("timezone", args.timezone.as_deref()),
        ("keep", args.keep.as_deref()),
        ("secret", args.secret.as_deref()),
        ("no-images", args.no_images.then_some("1")),
    ]);
    let response = send(daemon, &format!("{SCHEDULE}?{options}"), &key, Body::default()).await?;
    let ScheduledBackup { file } = read_json(response).await?;
    print_line(format!(
        "Saved the swarm backup to {file}. Further backups run on the schedule {schedule}."
    ))
}

/// Fails unless the last attempt succeeded, so that monitoring can use the exit code.
pub(super) async fn status(daemon: &mut Daemon, format: Option<&str>) -> Result<(), CliError> {
    let status: Option<ClusterBackupStatus> = daemon.get(SCHEDULE).await?;
    let unset =
        || CliError::failed("no cluster backup is scheduled: see `shoal swarm backup --help`");
    let status = status.ok_or_else(unset)?;
    match format {
        Some(format) => print_one(format, &json!(status))?,
        None => print_line(describe(&status))?,
    }

    if status.is_outdated && status.error.is_none() {
        return Err(CliError::failed(OUTDATED));
    }
    status.error.map_or(Ok(()), |reason| {
        Err(CliError::failed(format!("the last attempt failed: {reason}")))
    })
}

fn describe(status: &ClusterBackupStatus) -> String {
    let next = status.next_ms.map_or("never".to_owned(), |next| Timestamp(next).to_string());
    let schedule = format!("{} {}", status.schedule, status.time_zone);
    format!(
        "Target:       {}\nSchedule:     {}\nKeep:         {}\nLast success: {}\nLast file:    {}\n\
         Next attempt: {next}",
        status.target,
        schedule.trim_end(),
        status.keep,
        last_success(status),
        status.file,
    )
}

/// Waits for the scheduled backup that follows a CA rotation, and warns if there is none in time.
pub(super) async fn wait_until_current(daemon: &mut Daemon) {
    let started = std::time::Instant::now();
    while let Ok(Some(status)) = daemon.get::<Option<ClusterBackupStatus>>(SCHEDULE).await
        && status.is_outdated
    {
        if status.error.is_some() || started.elapsed() > RENEWAL_WAIT {
            return eprintln!("WARNING: {OUTDATED}: see `shoal swarm backup --status`");
        }
        tokio::time::sleep(RENEWAL_POLL).await;
    }
}

/// The line of `shoal info`; `None` without a schedule.
pub(crate) async fn info_line(daemon: &mut Daemon) -> Option<String> {
    let status = tokio::time::timeout(INFO_TIMEOUT, daemon.get(SCHEDULE)).await.ok()?;
    let status: ClusterBackupStatus = Option::flatten(status.ok())?;
    let failure =
        status.error.as_ref().map(|reason| format!("; the last attempt failed: {reason}"));
    Some(format!("Cluster Backup: {}{}", last_success(&status), failure.unwrap_or_default()))
}

fn last_success(status: &ClusterBackupStatus) -> String {
    status.age_ms.map_or("none yet".to_owned(), |ms| format!("{} ago", age(ms)))
}
