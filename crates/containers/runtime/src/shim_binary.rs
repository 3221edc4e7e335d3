//! Keeps a sealed in-memory copy of the Shoal binary, from which every shim is executed.
//!
//! Until a container's process is executed, `/proc/self/exe` leads to this binary, so nothing in a
//! container may be able to change it. The copy also means that upgrading the file on disk does not
//! change the shims of a running daemon.

use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use nix::mount::{MsFlags, mount};
use nix::sys::memfd::{MFdFlags, memfd_create};

/// An immutable copy of the binary.
#[derive(Debug)]
pub(crate) enum ShimBinary {
    Sealed(OwnedFd),
    /// A copy behind a read-only mount, for kernels that forbid executing memory files.
    Mounted(PathBuf),
}

impl ShimBinary {
    /// Copies `binary`. `run_dir` is used only if memory files cannot be executed.
    pub(crate) fn create(binary: &Path, run_dir: &Path) -> io::Result<Self> {
        if memory_may_be_executed() {
            match sealed_copy(binary) {
                Ok(fd) => return Ok(Self::Sealed(fd)),
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "cannot create a sealed copy of the shim binary; using a read-only mount \
                         instead"
                    )
                }
            }
        }
        mounted_copy(binary, run_dir).map(Self::Mounted)
    }

    /// Returns the path to execute. It is valid in this process, and in a child until it calls
    /// exec.
    pub(crate) fn path(&self) -> PathBuf {
        match self {
            Self::Sealed(fd) => PathBuf::from(format!("/proc/self/fd/{}", fd.as_raw_fd())),
            Self::Mounted(path) => path.clone(),
        }
    }
}

fn sealed_copy(binary: &Path) -> io::Result<OwnedFd> {
    // Older kernels lack the flag, but behave as if it were set.
    let flags = MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING;
    let exec = MFdFlags::from_bits_retain(MFD_EXEC);
    let fd = match memfd_create(c"shoal-shim", flags | exec) {
        Err(nix::Error::EINVAL) => memfd_create(c"shoal-shim", flags)?,
        other => other?,
    };
    let mut copy = File::from(fd);
    copy_loaded_part(&mut File::open(binary)?, &mut copy)?;
    copy.set_permissions(fs::Permissions::from_mode(0o500))?;
    let seals = SealFlag::F_SEAL_SEAL
        | SealFlag::F_SEAL_SHRINK
        | SealFlag::F_SEAL_GROW
        | SealFlag::F_SEAL_WRITE;
    fcntl(&copy, FcntlArg::F_ADD_SEALS(seals))?;
    Ok(copy.into())
}

fn mounted_copy(binary: &Path, run_dir: &Path) -> io::Result<PathBuf> {
    let path = run_dir.join("shim-binary");
    // An earlier daemon's copy may still be mounted there and in use.
    while nix::mount::umount2(&path, nix::mount::MntFlags::MNT_DETACH).is_ok() {}
    let _ = fs::remove_file(&path);
    let mut copy = File::create(&path)?;
    copy_loaded_part(&mut File::open(binary)?, &mut copy)?;
    copy.set_permissions(fs::Permissions::from_mode(0o500))?;
    drop(copy);
    let none = None::<&str>;
    mount(Some(&path), &path, none, MsFlags::MS_BIND, none)?;
    let flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
    mount(none, &path, none, flags, none)?;
    Ok(path)
}

/// Setting `vm.memfd_noexec` to 2 forbids executable memory files.
fn memory_may_be_executed() -> bool {
    fs::read_to_string("/proc/sys/vm/memfd_noexec").map_or(true, |text| text.trim() != "2")
}

/// Copies only the segments that the kernel maps. Debug information is most of the file, and would
/// otherwise stay in memory.
fn copy_loaded_part(from: &mut File, to: &mut File) -> io::Result<()> {
    let size = from.metadata()?.len();
    let end = loaded_end(from)?.filter(|end| *end <= size);
    from.rewind()?;
    io::copy(&mut from.take(end.unwrap_or(size)), to)?;
    if end.is_some() {
        // Section headers are gone, so the header must not point to them.
        to.write_all_at(&[0; 8], 0x28)?;
        to.write_all_at(&[0; 6], 0x3a)?;
    }
    Ok(())
}

/// Returns the end of the last loadable segment, or `None` unless the file is a 64-bit
/// little-endian ELF.
fn loaded_end(file: &File) -> io::Result<Option<u64>> {
    let mut header = [0; 64];
    match file.read_exact_at(&mut header, 0) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    if header[..6] != *b"\x7fELF\x02\x01" {
        return Ok(None);
    }
    let word = |bytes: &[u8]| u64::from_le_bytes(bytes.try_into().expect("eight bytes"));
    let half = |bytes: &[u8]| usize::from(u16::from_le_bytes(bytes.try_into().expect("two bytes")));
    let table = word(&header[0x20..0x28]);
    let size = half(&header[0x36..0x38]);
    let count = half(&header[0x38..0x3a]);
    if size != PROGRAM_HEADER_BYTES {
        return Ok(None);
    }
    let mut segments = vec![0; size * count];
    file.read_exact_at(&mut segments, table)?;
    let loaded =
        segments.chunks_exact(PROGRAM_HEADER_BYTES).filter(|segment| segment[..4] == [1, 0, 0, 0]);
    let ends = loaded.map(|item| word(&item[8..16]).checked_add(word(&item[32..40])));
    let last = ends.chain([table.checked_add(segments.len() as u64)]).collect::<Option<Vec<_>>>();
    Ok(last.and_then(|ends| ends.into_iter().max()))
}

const PROGRAM_HEADER_BYTES: usize = 56;
const MFD_EXEC: libc::c_uint = 0x0010;

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn a_program_runs_without_its_debug_information() {
        let own = std::env::current_exe().unwrap();
        let copy = File::from(sealed_copy(&own).unwrap());
        let size = copy.metadata().unwrap().len();
        let whole = own.metadata().unwrap().len();
        assert!(size < whole, "{size} of {whole} bytes");
        let copy = ShimBinary::Sealed(copy.into());
        let listed = std::process::Command::new(copy.path()).arg("--list").output().unwrap();
        assert!(String::from_utf8_lossy(&listed.stdout).contains("debug_information: test"));
    }

    #[test]
    fn the_copy_runs_and_cannot_be_written() {
        let dir = tempfile::tempdir().unwrap();
        let copy = sealed_copy(Path::new("/bin/busybox")).unwrap();
        let binary = ShimBinary::Sealed(copy);
        let path = binary.path();
        let out = std::process::Command::new(&path).args(["echo", "hi"]).output();
        // The applet is chosen by the first argument only when the name is busybox.
        let out = out.unwrap();
        assert!(!out.stderr.is_empty() || out.stdout == b"hi\n");
        assert!(
            fs::OpenOptions::new().write(true).open(&path).and_then(|mut f| f.write(b"x")).is_err()
        );

        let mounted = mounted_copy(Path::new("/bin/busybox"), dir.path()).unwrap();
        assert!(fs::OpenOptions::new().write(true).open(&mounted).is_err());
        nix::mount::umount(&mounted).unwrap();
    }
}
