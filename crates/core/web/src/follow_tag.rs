//! Decides whether a service that follows an image tag is updated to the tag's current digest.

use std::sync::Arc;

use state::{Change, Snapshot};
use types::{FollowedTag, Record, Service, ServiceSpec, VersionCause};

const REJECTED_MAX: usize = 20;
const ERROR_CHARS_MAX: usize = 500;

/// Splits `app:stable@sha256:…` into the name with its tag, and the digest if there is one.
fn split(image: &str) -> (&str, Option<&str>) {
    image.split_once('@').map_or((image, None), |(name, digest)| (name, Some(digest)))
}

/// Returns the image name to look up. An image that is given only by digest has none.
#[must_use]
pub fn followed_name(spec: &ServiceSpec) -> Option<&str> {
    let (name, digest) = split(&spec.task.container.image);
    let has_tag = name.rsplit('/').next().is_some_and(|last| last.contains(':'));
    (has_tag || digest.is_none()).then_some(name)
}

/// Returns the changes to make after a check. `found` is the tag's digest, or an error message.
#[must_use]
pub fn decide(view: &Snapshot, service: &Service, found: Result<&str, &str>) -> Vec<Change> {
    let known = view.followed_tag(service.id);
    let mut record = known.cloned().unwrap_or(FollowedTag {
        service: service.id,
        digest: String::new(),
        rejected: Vec::new(),
        error: String::new(),
    });
    let (name, running) = split(&service.spec.task.container.image);
    remember_rollbacks(view, service, &mut record);
    let mut changes = Vec::new();
    match found {
        Err(error) => {
            let printable = error.chars().filter(|it| !it.is_control());
            record.error = printable.take(ERROR_CHARS_MAX).collect();
        }
        // A new image would hide whether the current update works.
        Ok(_) if service.update.as_ref().is_some_and(|it| it.state.is_in_progress()) => {}
        // Only a user may repeat a pre-deploy command that could have been half done.
        Ok(_) if service.is_command_lost() => {}
        Ok(digest) => {
            // Tasks without a digest have pulled whatever the tag was when it was first checked.
            let before = running.or(Some(&*record.digest).filter(|it| !it.is_empty()));
            let mut digest = digest.to_owned();
            if let Some(before) =
                before.filter(|it| *it != digest && !record.rejected.contains(&digest))
            {
                // Pin the current image first, or a rollback would pull the moved tag again.
                if running.is_none() && !service.spec.mode.is_job() {
                    before.clone_into(&mut digest);
                }
                let mut spec = ServiceSpec::clone(&service.spec);
                spec.task.container.image = format!("{name}@{digest}");
                let expect = service.meta.spec_version;
                changes.push(Change::UpdateService {
                    id: service.id,
                    expect,
                    spec: Arc::new(spec),
                });
            }
            record.digest = digest;
            record.error.clear();
        }
    }
    if known != Some(&record) {
        changes.push(Change::SetRecord(Arc::new(Record::FollowedTag(record))));
    }
    changes
}

/// The history keeps only the latest versions, so the record remembers their rollbacks for longer.
fn remember_rollbacks(view: &Snapshot, service: &Service, record: &mut FollowedTag) {
    let history = view.history(service);
    for pair in history.versions.windows(2) {
        let undone = split(&pair[0].spec.task.container.image).1;
        let is_rollback =
            matches!(pair[1].cause, VersionCause::Rollback | VersionCause::AutomaticRollback);
        if let Some(digest) = undone.filter(|_| is_rollback)
            && undone != split(&pair[1].spec.task.container.image).1
            && !record.rejected.iter().any(|known| known == digest)
        {
            record.rejected.push(digest.to_owned());
        }
    }
    // Somebody has deployed it again on purpose.
    let running = split(&service.spec.task.container.image).1;
    record.rejected.retain(|digest| Some(digest.as_str()) != running);
    let surplus = record.rejected.len().saturating_sub(REJECTED_MAX);
    record.rejected.drain(..surplus);
}
