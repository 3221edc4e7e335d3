//! Remembers slow test programs that have passed, so that they are skipped until something of
//! theirs changes.
//!
//! A marker in `target/test-passed` lists the size and modification time of the program, the files
//! of its package, and `proto/`. A program runs again if it has no marker, or if any of those
//! differ.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;

/// Faster programs are not worth a marker.
const LONG: Duration = Duration::from_secs(5);

/// The current fingerprint of one test program.
pub(crate) struct PassMarker {
    file: PathBuf,
    now: String,
}

impl PassMarker {
    pub(crate) fn of(root: &Path, name: &str, program: &Path, dir: &Path) -> Result<Self> {
        let mut now = String::new();
        describe(program, &mut now)?;
        describe(dir, &mut now)?;
        describe(&root.join("proto"), &mut now)?;
        let file = crate::target(root).join("test-passed").join(name.replace(' ', "-"));
        Ok(Self { file, now })
    }

    /// `true` if the program has passed and nothing of it has changed since.
    pub(crate) fn is_current(&self) -> bool {
        fs::read_to_string(&self.file).is_ok_and(|before| before == self.now)
    }

    /// The report of the tests that the last run skipped.
    pub(crate) fn skipped(&self) -> String {
        fs::read_to_string(self.file.with_extension("skipped")).unwrap_or_default()
    }

    pub(crate) fn set_skipped(&self, lines: &str) -> Result<()> {
        if self.file.exists() {
            fs::write(self.file.with_extension("skipped"), lines)?;
        }
        Ok(())
    }

    pub(crate) fn set(&self, passed: bool, took: Duration) -> Result<()> {
        if passed && took >= LONG {
            fs::create_dir_all(self.file.parent().unwrap_or(Path::new(".")))?;
            fs::write(&self.file, &self.now)?;
        } else if self.file.exists() {
            fs::remove_file(&self.file)?;
        }
        Ok(())
    }
}

/// Every file with its size and the time of its last change.
fn describe(path: &Path, into: &mut String) -> Result<()> {
    let meta = path.metadata()?;
    if meta.is_file() {
        let at = meta.mtime();
        let nanos = meta.mtime_nsec();
        let size = meta.len();
        into.push_str(&format!("{} {size} {at}.{nanos:09}\n", path.display()));
        return Ok(());
    }
    let mut inside: Vec<PathBuf> =
        fs::read_dir(path)?.map(|entry| entry.map(|item| item.path())).collect::<Result<_, _>>()?;
    inside.sort();
    inside.iter().filter(|path| path.exists()).try_for_each(|path| describe(path, into))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_counts_as_passed_until_one_of_its_files_changes() {
        let dir = std::env::temp_dir().join(format!("shoal-passed-{}", std::process::id()));
        let directory = dir.join("crate");
        fs::create_dir_all(directory.join("tests")).unwrap();
        fs::create_dir_all(dir.join("proto")).unwrap();
        for name in ["program", "crate/tests/data"] {
            fs::write(dir.join(name), name).unwrap();
        }
        let mark = || {
            let mut mark = PassMarker::of(&dir, "a b", &dir.join("program"), &directory).unwrap();
            mark.file = dir.join("marks/a-b");
            mark
        };
        assert!(!mark().is_current());
        mark().set(true, LONG).unwrap();
        assert!(mark().is_current());
        fs::write(directory.join("tests/data"), "longer than before").unwrap();
        assert!(!mark().is_current());
        mark().set(true, LONG).unwrap();
        mark().set(false, LONG).unwrap();
        assert!(!mark().is_current());
        mark().set(true, Duration::ZERO).unwrap();
        assert!(!mark().is_current(), "a short one runs each time");
        #[expect(clippy::disallowed_methods, reason = "the test's own files")]
        fs::remove_dir_all(&dir).unwrap();
    }
}
