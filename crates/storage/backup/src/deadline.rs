//! Puts a time limit on file system calls to a backup share.
//!
//! A call to a hung NFS or CIFS mount cannot be interrupted, so each one runs on a thread of its
//! own, which is abandoned when the time is up. The caller then sees an outage, as with S3.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

/// The calls that have timed out and have not returned since.
static ABANDONED: Mutex<Vec<Abandoned>> = Mutex::new(Vec::new());

/// After a timeout, further calls fail at once for this long. Later ones are tried, because the
/// share may have been mounted again while the old call stays stuck.
const FAIL_FAST_PERIOD: Duration = Duration::from_secs(60);

/// The limit for one share.
const ABANDONED_MAX: usize = 256;

struct Abandoned {
    share: PathBuf,
    at: Instant,
    thread: JoinHandle<()>,
}

pub(crate) fn run<T: Send + 'static>(
    share: &Path,
    limit: Duration,
    call: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    check_abandoned(share)?;
    let (sender, receiver) = sync_channel(1);
    let thread = std::thread::Builder::new().spawn(move || drop(sender.send(call())))?;
    match receiver.recv_timeout(limit) {
        Ok(result) => result,
        Err(RecvTimeoutError::Disconnected) => Err(io::Error::other("the call panicked")),
        Err(RecvTimeoutError::Timeout) => {
            abandoned().push(Abandoned { share: share.to_owned(), at: Instant::now(), thread });
            Err(outage("check its server"))
        }
    }
}

fn check_abandoned(share: &Path) -> io::Result<()> {
    let mut all = abandoned();
    all.retain(|call| !call.thread.is_finished());
    let mut own = all.iter().filter(|call| call.share == share);
    if own.clone().count() >= ABANDONED_MAX {
        return Err(outage("check its server, or mount it again and restart the daemon"));
    }
    if own.any(|call| call.at.elapsed() < FAIL_FAST_PERIOD) {
        return Err(outage("check its server"));
    }
    Ok(())
}

fn abandoned() -> MutexGuard<'static, Vec<Abandoned>> {
    ABANDONED.lock()
}

fn outage(fix: &str) -> io::Error {
    io::Error::new(io::ErrorKind::HostUnreachable, format!("the share is not responding: {fix}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_outage(error: &io::Error) -> bool {
        error.kind() == io::ErrorKind::HostUnreachable
    }

    #[test]
    fn a_hung_call_is_an_outage_of_its_own_share_until_it_returns() {
        let probe = |share: &str| run(Path::new(share), Duration::from_secs(60), || Ok(()));
        let (release, released) = sync_channel::<()>(0);
        let hang = move || released.recv().map_err(io::Error::other);
        assert!(is_outage(&run(Path::new("/hung"), Duration::from_millis(10), hang).unwrap_err()));
        assert!(is_outage(&probe("/hung").unwrap_err()));
        probe("/other").unwrap();

        drop(release);
        testkit::eventually("the call to return", || {
            abandoned().iter().all(|call| call.thread.is_finished())
        });
        probe("/hung").unwrap();
        // It must not be the end of the fail-fast period that let the probe through.
        assert!(abandoned().iter().all(|call| call.share != Path::new("/hung")));
    }
}
