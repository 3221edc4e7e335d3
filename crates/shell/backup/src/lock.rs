//! Restic's locks.
//!
//! Owns: taking, renewing and judging them. Does not know: what they guard.
//! Invariant: work ends before others may take its lock for stale.

use std::io;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use crate::Repository;
use crate::crypto::Id;

/// Given back when it is dropped.
pub(crate) struct Lock<'a> {
    repository: &'a Repository,
    file: LockFile,
    id: Id,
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

impl LockFile {
    fn own() -> io::Result<Self> {
        Ok(Self {
            time: Timestamp::now().to_string(),
            exclusive: false,
            hostname: nix::unistd::gethostname()?.to_string_lossy().into_owned(),
            username: "shoal".into(),
            pid: std::process::id(),
        })
    }

    fn age(&self) -> SignedDuration {
        self.time.parse().map_or(SignedDuration::ZERO, |time| Timestamp::now().duration_since(time))
    }
}

impl<'a> Lock<'a> {
    /// For adding. Fails with `ResourceBusy` while somebody prunes.
    pub(crate) fn shared(repository: &'a Repository) -> io::Result<Self> {
        Self::take(repository, LockFile::own()?)
    }

    /// For removing. Fails with `ResourceBusy` while anybody else is at work.
    pub(crate) fn exclusive(repository: &'a Repository) -> io::Result<Self> {
        Self::take(repository, LockFile { exclusive: true, ..LockFile::own()? })
    }

    fn take(repository: &'a Repository, file: LockFile) -> io::Result<Self> {
        let lock = Self { repository, id: repository.put_document(LOCKS, &file)?, file };
        // Twice: a lock that is being renewed may escape one look.
        for _ in 0..2 {
            std::thread::sleep(SETTLE);
            for (id, other) in repository.documents::<LockFile>(LOCKS)? {
                if other.age() > STALE {
                    lock.remove(id);
                } else if id != lock.id && (other.exclusive || lock.file.exclusive) {
                    let LockFile { hostname, time, .. } = other;
                    let words = format!("{hostname} has locked the repository at {time}");
                    return Err(io::Error::new(io::ErrorKind::ResourceBusy, words));
                }
            }
        }
        Ok(lock)
    }

    /// To be called between all steps of the work.
    pub(crate) fn keep(&mut self) -> io::Result<()> {
        let age = self.file.age();
        if age > STALE - RENEWAL {
            return Err(io::Error::other("the lock of the repository has run out"));
        }
        if age.abs() > RENEWAL {
            self.file.time = Timestamp::now().to_string();
            let next = self.repository.put_document(LOCKS, &self.file)?;
            self.remove(self.id);
            self.id = next;
        }
        Ok(())
    }

    /// One that stays becomes stale.
    fn remove(&self, id: Id) {
        let _ = self.repository.target.remove(&format!("{LOCKS}/{id}"));
    }
}

impl Drop for Lock<'_> {
    fn drop(&mut self) {
        self.remove(self.id);
    }
}

const LOCKS: &str = "locks";

/// Restic's times.
const STALE: SignedDuration = SignedDuration::from_mins(30);
const RENEWAL: SignedDuration = SignedDuration::from_mins(5);

/// For a lock that was written at the same time to show.
const SETTLE: Duration = Duration::from_millis(100);
