//! The `shoal volume` commands that go to the managers: listing, moving, backups and restores.
//!
//! A standby or backup that is only configured, but doesn't exist yet, is not shown as protection.

use std::time::Duration;

use base::Timestamp;
use clap::Subcommand;
use docker_api::object::{
    BackupKey, ClusterVolume, UNREADABLE_HEADER, VolumeBackup, VolumeOutcome,
};
use docker_api::{Body, percent_encode};
use http::Method;
use serde_json::{Value, json};

use crate::args::ListFormat;
use crate::client::{Daemon, query, read_json, request};
use crate::commands::{now, print_line, service_logs, unknown_filter};
use crate::error::CliError;
use crate::output::human::age;
use crate::output::{ListLayout, Row, human, row_of};

#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    /// Move a volume and its tasks to another node
    ///
    /// The data is copied while the tasks keep running, and they only stop for the final sync. To
    /// cancel a move, specify the volume's current node.
    Move {
        #[command(flatten)]
        volume: VolumeName,
        /// Node to move the volume to
        #[arg(value_name = "NODE")]
        target: String,
    },
    /// Force a failover of a volume whose node or disk is lost
    ///
    /// The writes since the last sync are lost. A working volume never needs to be started.
    Start {
        /// Use the standby copy no matter how old it is, or an empty volume if there is no copy
        #[arg(long, required = true)]
        accept_loss: bool,
        #[command(flatten)]
        volume: VolumeName,
    },
    /// Stop reporting a volume's lost writes as a problem
    ///
    /// Retained volumes are not removed, and a later loss is reported again.
    DismissLoss {
        #[command(flatten)]
        volume: VolumeName,
    },
    /// Replace a volume's data with a retained volume, and retain the current data
    ///
    /// The task's other volumes also switch to the data that was retained at the same time.
    Use {
        /// Do not change the task's other volumes
        #[arg(long)]
        only: bool,
        /// Retained volume, as listed by `volume ls --cluster`
        #[arg(value_name = "VOLUME.kept-TIME")]
        kept: String,
        #[command(flatten)]
        node: CurrentNode,
    },
    /// Back up a volume now, to the target in its shoal.backup label
    ///
    /// If the task's other volumes have backups configured, they are captured at the same point in
    /// time.
    Backup {
        /// Accept a target that has no repository, or a different one from earlier backups
        #[arg(long)]
        new_repository: bool,
        /// Cancel the running backup, verification or prune
        #[arg(long, conflicts_with = "new_repository")]
        cancel: bool,
        #[command(flatten)]
        volume: VolumeName,
    },
    /// Verify a volume's latest backup by restoring it to a temporary directory
    ///
    /// If the label shoal.backup-verify-command is set, that command runs on the restored data in a
    /// container with the service's image. The volume and its tasks are not affected.
    Verify {
        #[command(flatten)]
        volume: VolumeName,
    },
    /// List a volume's backups or the volumes without any, or print the backups' password
    Backups {
        /// Print the backups' password. Store it outside the cluster: no volume is backed up before
        /// this, and none can be restored without it
        #[arg(long, conflicts_with_all = ["format", "quiet", "node"])]
        key: bool,
        /// Use the password in this file from now on, to restore the backups of another cluster
        #[arg(long, value_name = "FILE")]
        #[arg(conflicts_with_all = ["key", "format", "quiet", "node", "volume"])]
        use_key: Option<std::path::PathBuf>,
        #[command(flatten)]
        format: ListFormat,
        /// Volume name; omit it to list the volumes that have no backups
        volume: Option<String>,
        #[command(flatten)]
        node: CurrentNode,
    },
    /// Restore a volume from its latest backup
    ///
    /// The task's other volumes are restored to the same point in time. Tasks keep running until
    /// the backup has been downloaded, and the current data is retained as VOLUME.kept-TIME. If the
    /// volume's node is down, the volume is restored on another node.
    ///
    /// To copy production into staging: shoal volume restore staging_data --from prod_data
    Restore {
        /// Use the latest backup up to this time (2026-12-24T18:00:00Z) or this long ago (36h)
        #[arg(long, value_name = "TIME")]
        at: Option<String>,
        /// Restore to a new volume with this name on the same node, and leave the tasks running
        #[arg(long = "as", value_name = "NAME")]
        name: Option<String>,
        /// Restore a backup of this other volume, and do not change the task's other volumes
        #[arg(long, value_name = "VOLUME", conflicts_with = "name")]
        from: Option<String>,
        /// Node of the volume in --from, if several nodes have a volume with that name
        #[arg(long, value_name = "NODE", requires = "from")]
        from_node: Option<String>,
        /// Do not change the task's other volumes
        #[arg(long, conflicts_with = "name")]
        only: bool,
        /// Accept a different repository at the target from the one that earlier backups used
        #[arg(long)]
        new_repository: bool,
        #[command(flatten)]
        volume: VolumeName,
    },
}

#[derive(clap::Args, Debug)]
pub(crate) struct VolumeName {
    /// Volume name
    volume: String,
    #[command(flatten)]
    node: CurrentNode,
}

#[derive(clap::Args, Debug)]
pub(crate) struct CurrentNode {
    /// Node that the volume is on now, if several nodes have a volume with this name
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
}

impl CurrentNode {
    pub(super) fn is_given(&self) -> bool {
        self.node.is_some()
    }

    /// The volume as the API's paths name it.
    pub(super) fn qualify(&self, volume: &str) -> String {
        self.node.as_ref().map_or_else(|| volume.to_owned(), |node| format!("{volume}@{node}"))
    }
}

pub(super) async fn run(daemon: &mut Daemon, command: Command) -> Result<(), CliError> {
    let (volume, action) = match command {
        Command::Move { volume, target } => {
            (volume, format!("move?node={}", percent_encode(&target)))
        }
        Command::Start { volume, accept_loss } => {
            (volume, format!("start?accept-loss={accept_loss}"))
        }
        Command::DismissLoss { volume } => (volume, "dismiss-loss".into()),
        Command::Use { kept, only, node } => {
            (VolumeName { volume: kept, node }, format!("use?only={only}"))
        }
        Command::Backup { volume, cancel: true, .. } => (volume, "cancel".into()),
        Command::Backup { volume, new_repository, .. } => {
            (volume, format!("backup?new-repository={new_repository}"))
        }
        Command::Verify { volume } => (volume, "verify".into()),
        Command::Restore { at, name, from, from_node, only, new_repository, volume } => {
            // An empty variable in a script must not mean "the last backup, in place".
            let given = [("--at", &at), ("--as", &name), ("--from", &from)];
            if let Some((flag, _)) = given.iter().find(|(_, value)| value.as_deref() == Some("")) {
                return Err(CliError::usage(
                    flag,
                    "the value is empty: give a value, or omit the option",
                ));
            }
            let at = at.as_deref().map(parse_backup_time).transpose()?.map(|at| at.0.to_string());
            let source = from.map(|from| CurrentNode { node: from_node }.qualify(&from));
            let action = if source.is_some() { "restore-from" } else { "restore" };
            let options = query([
                ("source", source.as_deref()),
                ("at", at.as_deref()),
                ("as", name.as_deref()),
                ("only", only.then_some("true")),
                ("new-repository", new_repository.then_some("true")),
            ]);
            (volume, format!("{action}?{options}"))
        }
        Command::Backups { key: true, .. } => return print_key(daemon).await,
        Command::Backups { use_key: Some(path), .. } => return use_key(daemon, &path).await,
        Command::Backups { volume: Some(volume), node, format, .. } => {
            return backups(daemon, &node.qualify(&volume), &format).await;
        }
        Command::Backups { node: CurrentNode { node: Some(_) }, .. } => {
            return Err(CliError::usage("--node", "specify the volume too"));
        }
        Command::Backups { format, .. } => {
            return list(daemon, &format, |item| {
                item.kept.is_none() && item.backup_age_ms.is_none() && item.csi_driver.is_none()
            })
            .await;
        }
    };

    let VolumeName { volume, node } = volume;
    let path = format!("{ALL}/{}/{action}", percent_encode(&node.qualify(&volume)));
    let VolumeOutcome { message } = daemon.post(&path, &()).await?;
    print_line(message)
}

async fn print_key(daemon: &mut Daemon) -> Result<(), CliError> {
    let BackupKey { key } = daemon.get("/shoal/backup-key").await?;
    print_line(key)?;

    // A cluster without a leader needs its password most, and an older leader waits for none.
    let confirmed = daemon.execute(http::Method::POST, "/shoal/backup-key/confirm").await;
    if let Err(error) = confirmed
        && error.code != Some(types::ErrorCode::NotFound)
    {
        eprintln!("WARNING: cannot record that you have the password: {}", error.message);
    }
    Ok(())
}

async fn use_key(daemon: &mut Daemon, path: &std::path::Path) -> Result<(), CliError> {
    let key = crate::flags::spec::environment::read_text("--use-key", path)?;
    daemon.post::<()>("/shoal/backup-key", &BackupKey { key: key.trim().into() }).await?;
    print_line("Backups now use that password. Restore each volume before you back it up.")?;

    let all: BackupKey = daemon.get("/shoal/backup-key").await?;
    if all.key.lines().count() > key.trim().lines().count() {
        eprintln!(
            "WARNING: this cluster's own repositories keep their earlier password: store all \
             passwords with `shoal volume backups --key`"
        );
    }
    Ok(())
}

/// A time from `volume backups` selects that backup, even if it was truncated to seconds.
fn parse_backup_time(text: &str) -> Result<Timestamp, CliError> {
    match base::time::parse_rfc3339_ns(text) {
        Some(ns) => Ok(Timestamp(ns / 1_000_000 + if text.contains('.') { 0 } else { 999 })),
        None => service_logs::parse_time("at", text, now()),
    }
}

pub(super) async fn ls(daemon: &mut Daemon, args: &super::Ls) -> Result<(), CliError> {
    let mut names = Vec::new();
    let mut nodes = Vec::new();
    for (key, value) in &args.filters.filters {
        match key.as_str() {
            "name" => names.push(value),
            "node" => nodes.push(value),
            other => return Err(unknown_filter(other, "name, node")),
        }
    }
    let is_wanted = |item: &ClusterVolume| {
        (names.is_empty() || names.iter().any(|part| item.name.contains(*part)))
            && (nodes.is_empty()
                || nodes.iter().any(|node| item.node.split(',').any(|it| it == *node)))
    };
    list(daemon, &args.format, is_wanted).await
}

async fn list(
    daemon: &mut Daemon,
    format: &ListFormat,
    is_wanted: impl Fn(&ClusterVolume) -> bool,
) -> Result<(), CliError> {
    let mut all: Vec<ClusterVolume> = daemon.get(ALL).await?;
    all.retain(is_wanted);
    all.sort_by(|a, b| {
        human::natural_cmp(&a.name, &b.name).then(human::natural_cmp(&a.node, &b.node))
    });
    let is_default = format.format.as_deref().is_none_or(|requested| requested.trim() == "table");
    let rows: Vec<Row> = all.iter().map(if is_default { default_row } else { row }).collect();
    VOLUMES.print(format, &rows)
}

/// Scripts rely on the table's columns, so the last verification shares the column BACKUP.
fn default_row(volume: &ClusterVolume) -> Row {
    let mut row = row(volume);
    if let (Some(Value::String(backup)), Some(ms)) = (row.get_mut("Backup"), volume.verify_age_ms) {
        *backup += &format!(", verified {} ago", age(ms));
    }
    row
}

fn row(volume: &ClusterVolume) -> Row {
    let none = |is_wanted| if is_wanted { "none yet" } else { "none" }.to_owned();
    let copy = match (&volume.holder, volume.copy_age_ms) {
        (Some(standby), Some(ms)) => format!("{standby}, {} old", age(ms)),
        (Some(standby), None) => format!("{standby}, not confirmed"),
        (None, _) => none(volume.copied),
    };
    let backup = volume.backup_age_ms.map(|ms| format!("{} ago", age(ms)));
    let kept = volume.kept.as_ref().map(|reason| format!("kept, {reason}"));
    row_of(json!({
        "Name": volume.name, "Node": volume.node, "Copy": copy,
        "Backup": backup.unwrap_or_else(|| none(volume.backup_target.is_some())),
        "Verified": volume.verify_age_ms.map_or("never".into(), |ms| format!("{} ago", age(ms))),
        "Size": volume.size_bytes.map(human::size).unwrap_or_default(),
        "Status": kept.as_ref().unwrap_or(&volume.status),
        "Standby": volume.holder, "CopyAgeMs": volume.copy_age_ms,
        "BackupAgeMs": volume.backup_age_ms, "VerifyAgeMs": volume.verify_age_ms,
        "SizeBytes": volume.size_bytes,
    }))
}

async fn backups(daemon: &mut Daemon, volume: &str, format: &ListFormat) -> Result<(), CliError> {
    let path = format!("{ALL}/{}/backups", percent_encode(volume));
    let response = daemon.send(request(Method::GET, &path, Body::default())?).await?;
    if let Some(names) =
        response.headers().get(UNREADABLE_HEADER).and_then(|item| item.to_str().ok())
    {
        eprintln!("WARNING: cannot read {names}");
    }
    let all: Vec<VolumeBackup> = read_json(response).await?;
    let count = |is_meant: fn(&VolumeBackup) -> bool| all.iter().filter(|it| is_meant(it)).count();
    for (count, origin) in [
        (count(|it| it.is_after_empty_start), "after the volume started empty"),
        (count(|it| it.is_foreign), "by another cluster, or a copy of this one"),
        (count(|it| it.is_unrelated), "for another service's volume with this name"),
    ] {
        if count > 0 {
            eprintln!(
                "WARNING: {count} of these backups were made {origin}, so a restore skips them"
            );
        }
    }
    let row = |backup: &VolumeBackup| {
        row_of(json!({
            "ID": format!("{:.8}", backup.id),
            "Time": Timestamp(backup.time_ms).to_string(),
            "Size": human::size(backup.size_bytes),
            "Added": human::size(backup.added_bytes),
            "Cluster": backup.cluster,
            "Foreign": backup.is_foreign,
            "Unrelated": backup.is_unrelated,
            "AfterEmptyStart": backup.is_after_empty_start,
            "TimeMs": backup.time_ms,
            "SizeBytes": backup.size_bytes,
            "AddedBytes": backup.added_bytes,
        }))
    };
    BACKUPS.print(format, &all.iter().map(row).collect::<Vec<_>>())
}

/// The nodes that have a volume with this name. Empty on a worker, or if no leader responds.
pub(super) async fn nodes_with(daemon: &mut Daemon, name: &str) -> Vec<String> {
    let all = tokio::time::timeout(INFO_TIMEOUT, daemon.get::<Vec<ClusterVolume>>(ALL)).await;
    let all = all.ok().and_then(Result::ok).unwrap_or_default().into_iter();
    all.filter(|it| it.name == name && !it.node.is_empty()).map(|it| it.node).collect()
}

/// The line for `shoal info`. `None` without volumes, or if no leader responds at once.
pub(crate) async fn info_line(daemon: &mut Daemon) -> Option<String> {
    summary(tokio::time::timeout(INFO_TIMEOUT, daemon.get(ALL)).await.ok()?.ok()?)
}

fn summary(mut all: Vec<ClusterVolume>) -> Option<String> {
    let kept = all.extract_if(.., |item| item.kept.is_some()).count();
    let ages: Vec<u64> = all.iter().filter_map(|item| item.copy_age_ms).collect();
    let local = all.iter().filter(|item| item.csi_driver.is_none());
    let bare = local.filter(|item| item.copy_age_ms.or(item.backup_age_ms).is_none());
    let mut bare: Vec<&str> = bare.map(|item| item.name.as_str()).collect();
    bare.sort_unstable();
    bare.dedup();
    let mut parts = vec![format!("Volumes: {}", all.len())];
    parts
        .extend(ages.iter().max().map(|ms| format!("{} copied (oldest {})", ages.len(), age(*ms))));
    parts.extend((kept > 0).then(|| format!("{kept} more kept")));
    if !bare.is_empty() {
        parts.push(format!(
            "without copy and backup: {}",
            human::truncate(&bare.join(", "), NAMES_CHARS_MAX)
        ));
    }
    (all.len() + kept > 0).then(|| parts.join(", "))
}

pub(super) const ALL: &str = "/shoal/volumes";

const VOLUMES: ListLayout = ListLayout {
    table: "{{.Name}}\t{{.Node}}\t{{.Copy}}\t{{.Backup}}\t{{.Size}}\t{{.Status}}",
    headers: &[
        ("Name", "VOLUME"),
        ("Node", "NODE"),
        ("Copy", "COPY"),
        ("Backup", "BACKUP"),
        ("Verified", "VERIFIED"),
        ("Size", "SIZE"),
        ("Status", "STATUS"),
    ],
    id: "Name",
};

const BACKUPS: ListLayout = ListLayout {
    table: "{{.ID}}\t{{.Time}}\t{{.Size}}\t{{.Added}}",
    headers: &[
        ("ID", "ID"),
        ("Time", "TIME"),
        ("Size", "SIZE"),
        ("Added", "ADDED"),
        ("AfterEmptyStart", "AFTER EMPTY START"),
        ("Foreign", "FOREIGN"),
        ("Unrelated", "UNRELATED"),
    ],
    id: "ID",
};

/// Short, because people run `info` when the cluster has no leader.
const INFO_TIMEOUT: Duration = Duration::from_secs(1);
const NAMES_CHARS_MAX: usize = 80;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_that_is_only_configured_protects_nothing() {
        let named = |name: &str| ClusterVolume { name: name.into(), ..ClusterVolume::default() };
        let all = vec![
            ClusterVolume { holder: Some("h2".into()), copy_age_ms: Some(3_100), ..named("data") },
            ClusterVolume { copied: true, ..named("new") },
            ClusterVolume { backup_age_ms: Some(11_000_000), ..named("files") },
            ClusterVolume { kept: Some("was replaced".into()), ..named("data.kept-1") },
        ];
        assert_eq!(row(&all[0])["Copy"], "h2, 4 s old");
        assert_eq!(row(&all[1])["Copy"], "none yet");
        assert_eq!(default_row(&all[2])["Backup"], "3 h ago");
        let verified = ClusterVolume { verify_age_ms: Some(5_000), ..all[2].clone() };
        assert_eq!(default_row(&verified)["Backup"], "3 h ago, verified 5 s ago");
        assert_eq!(
            [&row(&verified)["Backup"], &row(&verified)["Verified"]],
            ["3 h ago", "5 s ago"]
        );
        let line = "Volumes: 3, 1 copied (oldest 4 s), 1 more kept, without copy and backup: new";
        assert_eq!(summary(all).unwrap(), line);
        assert_eq!(summary(Vec::new()), None);
    }
}
