//! Opens a volume's repository, and refuses any other than the one in the volume's record.
//!
//! A share that is not mounted looks like an empty directory. Creating a repository there would
//! put the backups on the disk that they are meant to protect.

use std::io;
use std::time::Duration;

use backup::{BackupList, BackupOwner, BackupTarget, Lineage, Repository, S3Bucket, S3Credentials};
use interfaces::volumes::{BackupKeys, VolumeOrder};
use types::volume_policy::{BACKUP, BACKUP_SECRET, BackupPolicy};
use types::{ErrorCode, Fault, Volume};

use crate::blocking;

/// Limits the whole listing, which may take many requests.
const LIST_TIMEOUT: Duration = Duration::from_secs(300);

pub async fn list_backups(volume: Volume, keys: Option<BackupKeys>) -> Result<BackupList, Fault> {
    let listed = blocking(move || match open(&volume, keys.as_ref(), Access::Read, false) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BackupList::default()),
        opened => opened?.snapshots(&volume.name),
    });
    let late = |_| Err(io::Error::other("the backup target is not responding"));
    let listed = tokio::time::timeout(LIST_TIMEOUT, listed).await.unwrap_or_else(late);
    listed.map_err(|error| Fault::new(ErrorCode::FailedPrecondition, error.to_string()))
}

/// Names the volume's previous targets, whose backups aren't listed, and how to restore from them.
#[must_use]
pub fn earlier_targets(volume: &Volume) -> Option<String> {
    let present = volume.policy().backup?.target;
    let known = volume.backups.repository.iter().chain(&volume.backups.earlier_repositories);
    let mut earlier: Vec<&str> = known.map(|repository| &*repository.target).collect();
    earlier.retain(|target| *target != present.trim_end_matches('/'));
    (!earlier.is_empty()).then(|| {
        format!(
            "earlier backups of {} went to {}: to list or restore them, set {BACKUP} to that \
             target again",
            volume.name,
            earlier.join(" and ")
        )
    })
}

/// A directory, or `s3://BUCKET/PREFIX` with the content of its secret. Needs a tokio runtime.
pub fn open_target(target: &str, secret: Option<&str>) -> io::Result<BackupTarget> {
    if let Some(name) = target.strip_prefix(types::backup_target::SCHEME) {
        return Err(io::Error::other(format!(
            "there is no backup target {name} for this volume: run `shoal volume target set`, and \
             put the label in a service's mount"
        )));
    }
    let Some(place) = target.strip_prefix("s3://") else {
        return Ok(BackupTarget::Directory(target.into()));
    };
    let absent =
        || io::Error::other(format!("{BACKUP_SECRET}: no such secret, or it has a driver"));
    let access = S3Credentials::parse(secret.ok_or_else(absent)?)?;
    let client = http_client::for_server(&access.endpoint).map_err(io::Error::other)?;
    Ok(BackupTarget::S3(Box::new(S3Bucket::new(
        place,
        access,
        client,
        tokio::runtime::Handle::current(),
    )?)))
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    /// Creates the repository if the volume has none yet.
    Write,
}

pub(super) fn policy(volume: &Volume) -> io::Result<BackupPolicy> {
    let absent = || {
        let fix = format!("add volume-label={BACKUP}=TARGET to its service's mount");
        io::Error::other(format!("volume {} has no label {BACKUP}: {fix}", volume.name))
    };
    volume.policy().backup.ok_or_else(absent)
}

pub(super) fn open_for(
    order: &VolumeOrder,
    access: Access,
    accepts_any: bool,
) -> io::Result<Repository> {
    let repository = open(&order.volume, order.backup_keys.as_ref(), access, accepts_any)?;
    if access == Access::Write {
        repository.repair_key_file()?;
    }
    Ok(repository)
}

/// Fails with `NotFound` only if there is no repository and none is expected.
fn open(
    volume: &Volume,
    keys: Option<&BackupKeys>,
    access: Access,
    accepts_any: bool,
) -> io::Result<Repository> {
    let place = policy(volume)?.target;
    let keys = keys.ok_or_else(|| io::Error::other("no manager has sent the password yet"))?;
    let target = open_target(&place, keys.target_secret.as_ref().map(|secret| &*secret.0))?;
    let passwords = std::iter::once(&keys.password).chain(&keys.former_passwords);
    let passwords = Vec::from_iter(passwords.map(|password| password.0.as_str()));
    let owner = BackupOwner::of(volume);
    let lineage = Lineage {
        cluster: Some(keys.cluster.clone()).filter(|id| !id.is_empty()),
        incarnations: keys.lineage.clone(),
        latest_ms: volume.backups.latest.map(|time| time.0),
    };

    let Some(expected) = volume.backups.expected_repository(&place).filter(|_| !accepts_any) else {
        let opened = match access {
            Access::Read => Repository::open(target, &passwords),
            Access::Write => Repository::open_or_create(target, &passwords),
        };
        return Ok(opened?.with_lineage(lineage).with_owner(owner));
    };
    let refuse = |problem: &str| {
        let check = match place.starts_with('/') {
            true => "mount the share on this node",
            false => "check the bucket and the server",
        };
        let name = &volume.name;
        Err(io::Error::other(format!(
            "{place} {problem}: {check}, or add --new-repository to `shoal volume backup {name}` \
             or `restore` to use it as it is"
        )))
    };
    let repository = match Repository::open(target, &passwords) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return refuse("has no repository, although earlier backups went there");
        }
        opened => opened?,
    };
    match repository.id() {
        Some(id) if !expected.is_empty() && id != expected => {
            refuse("has a different repository from the one that earlier backups went to")
        }
        None if access == Access::Write => refuse("has a damaged `config` file"),
        _ => Ok(repository.with_lineage(lineage).with_owner(owner)),
    }
}
