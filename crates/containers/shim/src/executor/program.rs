//! Finds the container's command in its `PATH`, and executes it.
//!
//! This runs as the container's user, inside its root. The error messages are Docker's.

use std::ffi::CString;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};

use super::{SpawnError, os_text};
use crate::oci::OciProcess;

/// A command that is ready to be executed.
pub(super) struct Program {
    path: CString,
    args: Vec<CString>,
    env: Vec<CString>,
}

impl Program {
    pub(super) fn find(process: &OciProcess) -> Result<Self, SpawnError> {
        let strings = |texts: &[String], what: &str| -> Result<Vec<CString>, SpawnError> {
            let all: Result<_, _> = texts.iter().map(|text| CString::new(text.as_str())).collect();
            all.map_err(|_| SpawnError::new(126, format!("{what} contains a NUL byte")))
        };
        let Some(name) = process.args.first() else {
            return Err(SpawnError::new(127, "no command specified"));
        };
        let args = strings(&process.args, "an argument")?;
        let env = strings(&dedup_env(&process.env), "the environment")?;
        let paths = process.env.iter().rev().find_map(|entry| entry.strip_prefix("PATH="));
        let path = find_program(name, paths.unwrap_or_default())?;
        let path = CString::new(path).map_err(|_| SpawnError::new(126, "the executable's path"))?;
        Ok(Self { path, args, env })
    }

    pub(super) fn env(&self) -> &[CString] {
        &self.env
    }

    /// Returns only if exec fails.
    pub(super) fn execute(&self) -> SpawnError {
        let pointers = |strings: &[CString]| -> Vec<*const libc::c_char> {
            strings.iter().map(|s| s.as_ptr()).chain([std::ptr::null()]).collect()
        };
        let args = pointers(&self.args);
        let env = pointers(&self.env);
        // SAFETY: the path, arguments and environment are NUL-terminated, the arrays are
        // null-terminated, and all of them outlive the call.
        unsafe { libc::execve(self.path.as_ptr(), args.as_ptr(), env.as_ptr()) };
        let error = io::Error::last_os_error();
        let code = if error.raw_os_error() == Some(libc::ENOENT) { 127 } else { 126 };
        SpawnError::new(code, format!("exec {}: {}", self.path.to_string_lossy(), os_text(&error)))
    }
}

/// Keeps the last entry for each name, because programs disagree on which one counts.
fn dedup_env(env: &[String]) -> Vec<String> {
    let name = |entry: &str| entry.split('=').next().unwrap_or_default().to_owned();
    let is_last = |(at, entry): &(usize, &String)| {
        !env[at + 1..].iter().any(|later| name(later) == name(entry))
    };
    env.iter().enumerate().filter(is_last).map(|(_, entry)| entry.clone()).collect()
}

/// Returns the program's path, or Docker's message for why it cannot be run.
fn find_program(name: &str, path: &str) -> Result<String, SpawnError> {
    if name.is_empty() {
        return Err(SpawnError::new(127, "exec: \"\": executable file not found in $PATH"));
    }
    if name.contains('/') {
        return check_program(name).map(|()| name.to_owned()).map_err(|error| match error {
            ProgramError::Stat(error) => {
                SpawnError::new(127, format!("exec: {name:?}: stat {name}: {}", os_text(&error)))
            }
            ProgramError::Directory => {
                SpawnError::new(126, format!("exec: {name:?}: is a directory: permission denied"))
            }
            ProgramError::Permission => {
                SpawnError::new(126, format!("exec: {name:?}: permission denied"))
            }
        });
    }
    let candidates = path.split(':').map(|dir| {
        let dir = if dir.is_empty() { "." } else { dir };
        format!("{dir}/{name}")
    });
    candidates.into_iter().find(|path| check_program(path).is_ok()).ok_or_else(|| {
        SpawnError::new(127, format!("exec: {name:?}: executable file not found in $PATH"))
    })
}

enum ProgramError {
    Stat(io::Error),
    Directory,
    Permission,
}

fn check_program(path: &str) -> Result<(), ProgramError> {
    let metadata = std::fs::metadata(path).map_err(ProgramError::Stat)?;
    if metadata.is_dir() {
        return Err(ProgramError::Directory);
    }
    let mode = metadata.permissions().mode();
    // SAFETY: these calls take no arguments and cannot fail.
    let (uid, gid) = unsafe { (libc::geteuid(), libc::getegid()) };
    let bits = if uid == 0 {
        0o111
    } else if uid == metadata.uid() {
        0o100
    } else if gid == metadata.gid() {
        0o010
    } else {
        // A supplementary group may also allow it, so leave the decision to execve.
        0o011
    };
    if mode & bits == 0 { Err(ProgramError::Permission) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_programs_get_dockers_messages() {
        let dir = std::env::temp_dir().join(format!("shoal-exec-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let plain = dir.join("plain");
        std::fs::write(&plain, "text").unwrap();
        safefs::set_mode(safefs::open(&plain).unwrap(), 0o644).unwrap();
        let dir_text = dir.to_str().unwrap();
        let plain_text = plain.to_str().unwrap();
        let path = format!("/nonexistent:{dir_text}");
        for (name, code, message) in [
            ("", 127, "exec: \"\": executable file not found in $PATH".to_owned()),
            ("nope", 127, "exec: \"nope\": executable file not found in $PATH".to_owned()),
            ("plain", 127, "exec: \"plain\": executable file not found in $PATH".to_owned()),
            ("/no/pe", 127, "exec: \"/no/pe\": stat /no/pe: no such file or directory".to_owned()),
            (dir_text, 126, format!("exec: {dir_text:?}: is a directory: permission denied")),
            (plain_text, 126, format!("exec: {plain_text:?}: permission denied")),
        ] {
            assert_eq!(find_program(name, &path), Err(SpawnError::new(code, message)));
        }
        safefs::set_mode(safefs::open(&plain).unwrap(), 0o755).unwrap();
        assert_eq!(find_program("plain", &path), Ok(plain_text.to_owned()));
        safefs::remove(&dir).unwrap();
    }
}
