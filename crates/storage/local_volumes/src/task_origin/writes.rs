//! Tells the files that a container has written from those that were copied from its image.

use std::io;
use std::os::fd::AsFd;
use std::path::PathBuf;

use nix::fcntl::{AtFlags, OFlag};
use nix::sys::stat::{FileStat, SFlag, fstat, fstatat};
use safefs::{Mounts, Root, Walk};

/// The kernel stamps files with a clock that lags by up to one tick.
const CLOCK_TICK_MS: u64 = 10;

/// `true` if a file or symlink below `top` has been written since that time.
///
/// Copies from an image keep their times, and so do their directories. An unpacked archive keeps
/// its files' times too, but changes the directory that it is unpacked in. So does a new mount
/// point, which is why a directory counts only if it changed after the last of those.
pub(super) fn has_writes(
    top: &impl AsFd,
    since_ms: u64,
    mount_points: &[PathBuf],
) -> io::Result<bool> {
    let since = i128::from(since_ms.saturating_sub(CLOCK_TICK_MS)) * 1_000_000;
    let root = Root::open(&safefs::fd_path(top))?;
    let mounted_at = mount_points.iter().filter_map(|path| {
        let stat = fstat(root.open_beneath(path, OFlag::O_PATH).ok()?).ok()?;
        Some(nanos(stat.st_ctime, stat.st_ctime_nsec))
    });
    let prepared = mounted_at.fold(since, i128::max);

    let mut walk = Walk::new(top, Mounts::Enter)?;
    // For each level of the walk, whether that directory or one above it has changed.
    let mut is_changed = vec![modified(&fstat(top)?) > prepared];
    while let Some(name) = walk.next_name()? {
        let stat = match fstatat(walk.dir(), name.as_os_str(), AtFlags::AT_SYMLINK_NOFOLLOW) {
            Err(nix::Error::ENOENT) => continue,
            other => other?,
        };
        is_changed.truncate(walk.depth() + 1);
        let is_in_changed = is_changed.last() == Some(&true);
        match safefs::kind(&stat) {
            SFlag::S_IFDIR if walk.enter(&name)? => {
                is_changed.push(is_in_changed || modified(&stat) > prepared);
            }
            SFlag::S_IFREG | SFlag::S_IFLNK
                if (is_in_changed || modified(&stat) >= since)
                    && !mount_points.contains(&walk.path().join(&name)) =>
            {
                return Ok(true);
            }
            _ => {}
        }
    }
    Ok(false)
}

fn modified(stat: &FileStat) -> i128 {
    nanos(stat.st_mtime, stat.st_mtime_nsec)
}

fn nanos(seconds: i64, nanos: i64) -> i128 {
    i128::from(seconds) * 1_000_000_000 + i128::from(nanos)
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::path::Path;
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    type Change = fn(&Path);

    fn backdate(path: &Path) {
        File::open(path).unwrap().set_modified(UNIX_EPOCH + Duration::from_secs(5)).unwrap();
    }

    #[test]
    fn only_a_containers_own_files_count() {
        let changes: [(Change, bool); 5] = [
            (|_| {}, false),
            (|dir| fs::create_dir(dir.join("run/empty")).unwrap(), false),
            (|dir| fs::write(dir.join("run/new"), "").unwrap(), true),
            (|dir| fs::write(dir.join("code"), "changed").unwrap(), true),
            (
                |dir| {
                    fs::create_dir(dir.join("run/unpacked")).unwrap();
                    fs::write(dir.join("run/unpacked/old"), "").unwrap();
                    backdate(&dir.join("run/unpacked/old"));
                    backdate(&dir.join("run/unpacked"));
                },
                true,
            ),
        ];
        for (index, (change, expected)) in changes.into_iter().enumerate() {
            let volume = tempfile::tempdir().unwrap();
            let dir = volume.path();
            let created = clock::now_ms();
            fs::write(dir.join("code"), "from the image").unwrap();
            fs::create_dir(dir.join("run")).unwrap();
            ["code", "run", ""].iter().for_each(|name| backdate(&dir.join(name)));
            fs::create_dir_all(dir.join("deep/uploads")).unwrap();
            fs::write(dir.join("config"), "").unwrap();

            std::thread::sleep(Duration::from_millis(2 * CLOCK_TICK_MS));
            change(dir);
            let mount_points = ["deep/uploads".into(), "config".into()];
            let found = has_writes(&File::open(dir).unwrap(), created, &mount_points);
            assert_eq!(found.unwrap(), expected, "change {index}");
        }
    }
}
