//! Decides when a manager writes a snapshot of the cluster to its own disk.
//!
//! It does so twice a day, and before an upgrade, a CA rotation or a forced cluster. For example, a
//! cluster whose only log is damaged can be restored without anything having been set up.

mod directory;

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use base::{Millis, Timestamp};
use interfaces::Clock as _;
use state::Snapshot;
use tokio::time::Instant;
use types::{ClusterId, ConditionCode, NodeCondition};

pub(super) use self::directory::Reason;
use self::directory::SnapshotDir;
use crate::{Membership, MembershipStatus};

const POLL_PERIOD: Duration = Duration::from_secs(2);
const PERIOD: Millis = Millis::from_secs(12 * 3_600);
const RETRY_PAUSE: Duration = Duration::from_secs(30);
/// How often the files are read back, and those of a cluster that this node has left are expired.
const REVIEW_PERIOD: Duration = Duration::from_secs(3_600);

/// What the loop knows about the running manager.
pub(super) struct Progress {
    /// The state at the last look.
    view: Snapshot,
    /// The state before a CA rotation, until it is stored.
    before_rotation: Option<Snapshot>,
    /// The unlock key that the files were last sealed with.
    unlock_key: String,
    /// When to look at the files again.
    due: Instant,
}

impl Membership {
    /// Runs until it is dropped.
    pub(super) async fn keep_snapshots(&self) {
        let mut expired_at: Option<Instant> = None;
        loop {
            clock::next_tick(POLL_PERIOD).await;
            let own = match self.status.get_now() {
                MembershipStatus::Manager(cluster) if self.is_current(&cluster) => {
                    Some(cluster.snapshot())
                }
                MembershipStatus::None | MembershipStatus::Worker => None,
                // The snapshots may be what this manager has to be restored from.
                _ => continue,
            };

            if expired_at.is_none_or(|at| at.elapsed() > REVIEW_PERIOD)
                && own.as_ref().is_none_or(|view| view.cluster().is_some())
            {
                expired_at = Some(Instant::now());
                let root = self.snapshots_root();
                let kept = own.as_ref().and_then(|view| Some(view.cluster()?.id));
                let now = self.clock.now();
                if let Err(error) = blocking(move || directory::expire(&root, kept, now)).await {
                    tracing::warn!(%error, "cannot remove the snapshots of a former cluster");
                }
            }

            match own {
                Some(_) => self.refresh_snapshots().await,
                None => {
                    *self.snapshots.lock().await = None;
                    self.set_condition(ConditionCode::SnapshotFailed, None);
                }
            }
        }
    }

    /// Brings a running manager's snapshots up to date. A command that changes the unlock key or
    /// the CA calls this before and afterwards, so that its effect on them is in place at once.
    pub async fn refresh_snapshots(&self) {
        let mut progress = self.snapshots.lock().await;
        if let MembershipStatus::Manager(cluster) = self.status.get_now()
            && self.is_current(&cluster)
        {
            self.follow_state(&mut progress, cluster.snapshot()).await;
        }
    }

    /// An outdated state must not pass for today's, and a demoted manager's must not come back.
    fn is_current(&self, cluster: &manager::ClusterApi) -> bool {
        let is_active = self.status.member_now().is_some_and(|member| {
            member.orders.borrow().connected
                && member.tls.identity().role == pki::CertificateRole::Manager
        });
        is_active && cluster.is_caught_up()
    }

    async fn follow_state(&self, known: &mut Option<Progress>, view: Snapshot) {
        // Neither a wrong state nor a test copy may push out the good snapshots.
        let is_sound = !self.has_condition(ConditionCode::StoreDamaged) && !view.is_rehearsal();
        let Some(cluster) = view.cluster().filter(|_| is_sound) else { return };
        known.take_if(|it| it.view.cluster().is_none_or(|last| last.id != cluster.id));
        let progress = known.get_or_insert_with(|| Progress {
            view: view.clone(),
            before_rotation: None,
            unlock_key: match self.entered_unlock_key.lock().take() {
                Some(key) => key.text().to_string(),
                None => cluster.unlock_key.clone(),
            },
            due: Instant::now(),
        });

        let last = std::mem::replace(&mut progress.view, view.clone());
        let Some(before) = last.cluster() else { return };
        let secrets = |it: &types::Cluster| {
            (it.trust.clone(), it.ca_rotation.is_some(), it.unlock_key.clone())
        };
        if before.trust != cluster.trust && before.ca_rotation.is_none() {
            progress.before_rotation = Some(last.clone());
        }
        if secrets(before) == secrets(cluster) && Instant::now() < progress.due {
            return;
        }

        let dir = SnapshotDir::new(&self.snapshots_root(), cluster.id);
        let earlier_key = progress.unlock_key.clone();
        let rotation = progress.before_rotation.clone();
        let now = self.clock.now();
        let current = view.clone();
        let result = blocking(move || update(&dir, &current, rotation, &earlier_key, now)).await;

        let pause = result.as_ref().map_or(RETRY_PAUSE, |left| REVIEW_PERIOD.min(*left));
        progress.due = Instant::now() + pause;
        if result.is_ok() {
            progress.before_rotation = None;
            progress.unlock_key.clone_from(&cluster.unlock_key);
        }
        let failure = result.err().map(|error| {
            let message = format!("cannot write a snapshot of the cluster: {error}");
            tracing::warn!("{message}");
            NodeCondition::new(ConditionCode::SnapshotFailed, message)
        });
        self.set_condition(ConditionCode::SnapshotFailed, failure);
    }

    /// Runs before the manager starts, and so before this release has changed anything.
    pub(super) async fn snapshot_before_upgrade(&self, cluster: ClusterId) {
        let dir = SnapshotDir::new(&self.snapshots_root(), cluster);
        if !self.dir.has_log() || dir.has_current_release() {
            return;
        }
        match self.dir.raft_files().recover().await {
            Ok(store::Recovered { view, loss: None, .. }) => {
                self.snapshot_before(Reason::Upgrade, view).await;
            }
            _ => tracing::warn!("cannot read the Raft log for a snapshot before the upgrade"),
        }
    }

    /// A failure doesn't hold up the step, which may be the way out of a full disk.
    pub(super) async fn snapshot_before(&self, reason: Reason, view: Snapshot) {
        let Some(cluster) = view.cluster().filter(|_| !view.is_rehearsal()) else { return };
        let dir = SnapshotDir::new(&self.snapshots_root(), cluster.id);
        let unlock_key = cluster.unlock_key.clone();
        let now = self.clock.now();
        let write = move || dir.write(&view, reason, &dir.key(&unlock_key)?, now);
        if let Err(error) = blocking(write).await {
            tracing::warn!(%error, ?reason, "cannot write a snapshot of the cluster");
        }
    }

    /// Deletes a demoted manager's snapshots, once the leader has confirmed that it has more.
    pub(super) async fn remove_snapshots(&self, cluster: ClusterId) -> io::Result<()> {
        let _progress = self.snapshots.lock().await;
        safefs::remove(SnapshotDir::new(&self.snapshots_root(), cluster).path())
    }

    /// The directory with the cluster's snapshots, if there is one.
    pub(super) fn snapshots_of(&self, cluster: ClusterId) -> Option<PathBuf> {
        let dir = SnapshotDir::new(&self.snapshots_root(), cluster);
        dir.path().exists().then(|| dir.path().to_owned())
    }

    /// It is outside `swarm`, because a node has to leave before it can restore a snapshot.
    fn snapshots_root(&self) -> PathBuf {
        self.options.data_dir.join("snapshots")
    }
}

/// Brings the files up to date, and returns the time until the next regular snapshot.
fn update(
    dir: &SnapshotDir,
    view: &Snapshot,
    before_rotation: Option<Snapshot>,
    earlier_unlock_key: &str,
    now: Timestamp,
) -> io::Result<Duration> {
    let cluster = view.cluster().ok_or(io::ErrorKind::NotFound)?;
    let key = dir.key(&cluster.unlock_key)?;
    let review = dir.review(&cluster.unlock_key, earlier_unlock_key)?;
    if let Some(earlier) = before_rotation {
        dir.write(&earlier, Reason::CaRotation, &key, now)?;
    }

    // Nodes reject a manager that is restored with a retired CA.
    let has_ca = |trust: &String| *trust == cluster.trust || cluster.ca_rotation.is_some();
    let newest = review.newest.clone().filter(|(at, trust)| *at <= now && has_ca(trust));
    let left = newest.and_then(|(at, _)| PERIOD.0.checked_sub(now.since(at).0));
    if left.is_none() {
        dir.write(view, Reason::Schedule, &key, now)?;
    }

    dir.finish(&review, &cluster.unlock_key, now)?;
    Ok(Millis(left.unwrap_or(PERIOD.0)).as_duration())
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    interfaces::run_blocking(work).await?
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    fn with_unlock_key(view: &Snapshot, key: &str) -> Snapshot {
        let mut view = view.clone();
        let change = state::Change::SetUnlockKey(key.to_owned());
        let stamp = state::EntryStamp { index: view.index() + 1, time: view.time() };
        let set = state::ChangeSet::one(state::ChangeAuthor::Api, change);
        view.apply(stamp, &set, &mut Vec::new()).unwrap();
        view
    }

    fn files(dir: &SnapshotDir) -> Vec<PathBuf> {
        let all = fs::read_dir(dir.path()).unwrap().map(|it| it.unwrap().path());
        let mut files = Vec::from_iter(all.filter(|it| it.extension().is_some()));
        files.sort();
        files
    }

    fn opens(file: &PathBuf, key: &str) -> bool {
        let key = crate::restore::parse_key(key.trim()).unwrap();
        store::export::import(fs::read(file).unwrap(), &key).is_ok()
    }

    #[test]
    fn snapshots_are_taken_twice_a_day_and_bounded_and_a_damaged_one_is_replaced() {
        let root = tempfile::tempdir().unwrap();
        let view = testkit::fixture("node a ready").view;
        let dir = SnapshotDir::new(root.path(), view.cluster().unwrap().id);
        let at = |hour: u64| update(&dir, &view, None, "", Timestamp(hour * HOUR_MS + 1)).unwrap();

        let counts = [0, 11, 13, 26, 39, 52, 65].map(|hour| (at(hour), files(&dir).len()).1);
        assert_eq!(counts, [1, 1, 2, 3, 4, 4, 4]);

        fs::write(files(&dir).last().unwrap(), "damaged").unwrap();
        at(66);
        let key = fs::read_to_string(dir.path().join("key")).unwrap();
        assert_eq!(files(&dir).iter().filter(|file| opens(file, &key)).count(), 3);
        assert_eq!(at(67), Duration::from_secs(11 * 3_600));
    }

    #[test]
    fn with_autolock_only_the_current_unlock_key_opens_any_snapshot() {
        let root = tempfile::tempdir().unwrap();
        let view = testkit::fixture("node a ready").view;
        let dir = SnapshotDir::new(root.path(), view.cluster().unwrap().id);
        update(&dir, &view, Some(view.clone()), "", Timestamp(1)).unwrap();

        let mut earlier = String::new();
        for _ in 0..2 {
            let key = manager::new_unlock_key().unwrap();
            update(&dir, &with_unlock_key(&view, &key), None, &earlier, Timestamp(2)).unwrap();
            assert!(!dir.path().join("key").exists());
            assert_eq!(files(&dir).iter().filter(|file| opens(file, &key)).count(), 2);
            earlier = key;
        }

        update(&dir, &view, None, &earlier, Timestamp(3)).unwrap();
        let key = fs::read_to_string(dir.path().join("key")).unwrap();
        assert_eq!(files(&dir).iter().filter(|file| opens(file, &key)).count(), 2);
    }

    #[test]
    fn only_the_snapshots_of_a_former_cluster_expire() {
        let root = tempfile::tempdir().unwrap();
        let view = testkit::fixture("node a ready").view;
        let id = view.cluster().unwrap().id;
        let dir = SnapshotDir::new(root.path(), id);
        update(&dir, &view, None, "", Timestamp(1)).unwrap();

        for (own, days, is_kept) in [
            (None, 1, true),
            (Some(id), 30, true),
            (None, 40, true),
            (None, 47, true),
            (None, 48, false),
        ] {
            directory::expire(root.path(), own, Timestamp(days * 24 * HOUR_MS)).unwrap();
            assert_eq!(dir.path().exists(), is_kept);
        }
    }
}
