//! Restic's locks. A thread renews a lock for as long as it is held.
//!
//! The owner calls [`RepositoryLock::check`] before each step that relies on the lock, so that it
//! stops before others may consider the lock stale.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::Repository;
use crate::crypto::{ContentId, random};
use crate::target::ListedFile;

/// Released when it is dropped.
pub(crate) struct RepositoryLock {
    repository: Repository,
    /// The present lock file and when it was written; `None` once the lock is released.
    held: Arc<Mutex<Option<(ContentId, Timestamp)>>>,
    /// Dropping this ends the renewals.
    _renewing: SyncSender<()>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct LockFile {
    time: String,
    exclusive: bool,
    hostname: String,
    username: String,
    pid: u32,
}

impl RepositoryLock {
    /// For adding and reading. Fails with `ResourceBusy` while somebody prunes.
    pub(crate) fn shared(repository: &Repository) -> io::Result<Self> {
        Self::take(repository, false)
    }

    /// For removing data. Fails with `ResourceBusy` while anybody else holds a lock.
    pub(crate) fn exclusive(repository: &Repository) -> io::Result<Self> {
        Self::take(repository, true)
    }

    fn take(repository: &Repository, exclusive: bool) -> io::Result<Self> {
        let (own, written) = write(repository, exclusive)?;
        let (renewing, released) = sync_channel(0);
        let held = Arc::new(Mutex::new(Some((own, written))));
        let lock = Self { repository: repository.clone(), held, _renewing: renewing };
        // Twice, because a lock that is being renewed may escape one listing.
        for _ in 0..2 {
            std::thread::sleep(SETTLE_TIME);
            check_others(repository, own, exclusive)?;
        }
        let repository = repository.clone();
        let held = Arc::clone(&lock.held);
        std::thread::Builder::new().spawn(move || {
            while released.recv_timeout(POLL_PERIOD) == Err(RecvTimeoutError::Timeout) {
                renew(&repository, &held, exclusive);
            }
        })?;
        Ok(lock)
    }

    pub(crate) fn check(&self) -> io::Result<()> {
        match *self.held.lock() {
            Some((_, written)) if is_fresh(written) => Ok(()),
            _ => Err(io::Error::other("the lock on the repository has expired")),
        }
    }
}

impl Drop for RepositoryLock {
    fn drop(&mut self) {
        let held = self.held.lock().take();
        held.into_iter().for_each(|(id, _)| remove(&self.repository, id));
    }
}

/// Tries again while something is busy, for up to `limit` after the first failure.
pub(crate) fn retry_while_busy<T>(
    limit: Duration,
    mut attempt: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    let mut since = None;
    loop {
        match attempt() {
            Err(error)
                if error.kind() == io::ErrorKind::ResourceBusy
                    && since.get_or_insert_with(Instant::now).elapsed() < limit => {}
            result => return result,
        }
        // The pause is random, so that two prunes do not keep colliding.
        std::thread::sleep(Duration::from_millis(500 + 6 * u64::from(random::<1>()?[0])));
    }
}

fn age(time: Timestamp) -> SignedDuration {
    Timestamp::now().duration_since(time)
}

fn is_fresh(written: Timestamp) -> bool {
    age(written) <= STALE_AFTER - RENEWAL_PERIOD
}

fn write(repository: &Repository, exclusive: bool) -> io::Result<(ContentId, Timestamp)> {
    let now = Timestamp::now();
    let file = LockFile {
        time: now.to_string(),
        exclusive,
        hostname: nix::unistd::gethostname()?.to_string_lossy().into_owned(),
        username: "shoal".into(),
        pid: std::process::id(),
    };
    Ok((repository.put_document(LOCKS, &file)?, now))
}

/// An expired lock is not renewed, because others may have ignored it in the meantime.
fn renew(repository: &Repository, held: &Mutex<Option<(ContentId, Timestamp)>>, exclusive: bool) {
    let is_due = held.lock().is_some_and(|(_, at)| age(at).abs() > RENEWAL_PERIOD && is_fresh(at));
    let Some(next) = is_due.then(|| write(repository, exclusive).ok()).flatten() else { return };
    let obsolete = match held.lock().as_mut() {
        Some(present) if is_fresh(present.1) => std::mem::replace(present, next).0,
        _ => next.0,
    };
    remove(repository, obsolete);
}

fn check_others(repository: &Repository, own: ContentId, exclusive: bool) -> io::Result<()> {
    let busy = |message: String| Err(io::Error::new(io::ErrorKind::ResourceBusy, message));
    let is_old = |file: &ListedFile| file.modified.is_some_and(|time| age(time) > STALE_AFTER);
    let locks = repository.documents::<LockFile>(LOCKS)?;
    for (id, file, other) in locks.read.into_iter().filter(|(id, ..)| *id != own) {
        // A lock from a clock that was ahead would never become stale by its own time.
        let time = other.time.parse().ok().filter(|time| age(*time) > -RENEWAL_PERIOD);
        if time.map_or_else(|| is_old(&file), |time| age(time) > STALE_AFTER) {
            remove(repository, id);
        } else if other.exclusive || exclusive {
            return busy(format!("{} locked the repository at {}", other.hostname, other.time));
        }
    }
    for (id, file) in locks.unreadable {
        if is_old(&file) {
            remove(repository, id);
        } else if exclusive && file.size > 0 {
            // An empty file is an upload that never finished, but this may be a backup's lock.
            return busy(format!("cannot read {LOCKS}/{id}"));
        }
    }
    Ok(())
}

/// A lock that cannot be removed becomes stale.
fn remove(repository: &Repository, id: ContentId) {
    let _ = repository.target.remove(&format!("{LOCKS}/{id}"));
}

const LOCKS: &str = "locks";

/// This and the renewal period are the same as in restic.
const STALE_AFTER: SignedDuration = SignedDuration::from_mins(30);
const RENEWAL_PERIOD: SignedDuration = SignedDuration::from_mins(5);

const POLL_PERIOD: Duration = Duration::from_secs(30);

/// Long enough for a lock that was written at the same time to become visible.
const SETTLE_TIME: Duration = Duration::from_millis(100);
