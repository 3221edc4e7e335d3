//! Reads the environment variables whose values are secrets.
//!
//! They are added after a process's configuration has been saved, so they never reach the disk.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::launch::LaunchExtras;

/// The kernel's limit for `NAME=VALUE`: `MAX_ARG_STRLEN`, less the final NUL.
const ENTRY_BYTES_MAX: usize = 128 * 1024 - 1;

/// Returns the variables as `NAME=VALUE`.
pub(crate) fn read(launch: &LaunchExtras) -> io::Result<Vec<String>> {
    let read_one = |(name, path): &(String, PathBuf)| -> io::Result<String> {
        let content = match &launch.join {
            Some(container) => fs::read(path_in_shim_of(container.pid, path)?)?,
            None => fs::read(path)?,
        };
        entry(name, &content).map_err(|problem| {
            io::Error::other(format!("the secret for {name} {problem}: mount it as a file instead"))
        })
    };
    launch.secret_env.iter().map(read_one).collect()
}

/// An exec has its own shim, but the files are mounted only for the container's parent.
fn path_in_shim_of(container: u32, path: &Path) -> io::Result<PathBuf> {
    let shim = crate::process::parent_of(container)?;
    let (Some(dir), Some(file)) = (path.parent(), path.file_name()) else {
        return Err(io::Error::other("cannot find the container's shim"));
    };

    // An absolute symbolic link would lead back into this process's mount namespace.
    let mut inside = std::ffi::OsString::from(format!("/proc/{shim}/root"));
    inside.push(fs::canonicalize(dir)?.join(file));
    Ok(inside.into())
}

fn entry(name: &str, content: &[u8]) -> Result<String, &'static str> {
    if content.contains(&0) {
        return Err("contains a NUL byte");
    }
    if name.len() + 1 + content.len() > ENTRY_BYTES_MAX {
        return Err("exceeds the limit of 128 KiB for a variable");
    }
    let value = std::str::from_utf8(content).map_err(|_| "is not UTF-8 text")?;
    Ok(format!("{name}={value}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_variable_is_text_that_the_kernel_accepts() {
        assert_eq!(entry("A", b"b=c\n").unwrap(), "A=b=c\n");
        assert!(entry("A", &vec![b'x'; ENTRY_BYTES_MAX - 2]).is_ok());
        assert!(entry("A", &vec![b'x'; ENTRY_BYTES_MAX - 1]).is_err());
        assert!(entry("A", b"a\0b").is_err());
        assert!(entry("A", b"\xff").is_err());
    }
}
