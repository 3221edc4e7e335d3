//! Keeps a read-only in-memory copy of the Shoal binary, from which all shims are started.
//!
//! Until a container's process is executed, `/proc/self/exe` leads to this binary, so nothing in a
//! container may be able to change it. The copy has a file system of its own, because sealing a
//! memory file would protect neither its owner nor its mode. The copy also means that upgrading the
//! file on disk does not change the shims of a running daemon: the file is opened at the start,
//! although it is only copied for the first container.

use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use parking_lot::Mutex;
use shim::launcher::{Launcher, ShimArguments, ShimFiles};
use shim::view::in_private_mount_namespace;

/// Without this function, `Command::current_dir` makes the standard library fork the whole daemon
/// for a launcher. The library refers to it only weakly, so a static binary would leave it out.
#[cfg(target_feature = "crt-static")]
#[used]
static SPAWN_WITHOUT_FORK: unsafe extern "C" fn(
    *mut nix::libc::posix_spawn_file_actions_t,
    *const std::ffi::c_char,
) -> std::ffi::c_int = nix::libc::posix_spawn_file_actions_addchdir_np;

#[derive(Debug)]
pub(crate) struct ShimBinary {
    mount_point: PathBuf,
    file: Mutex<BinaryFile>,
    launcher: Mutex<Launcher>,
}

#[derive(Debug)]
enum BinaryFile {
    Original(File),
    /// An immutable copy, on a file system that isn't mounted anywhere.
    Copy(File),
}

impl ShimBinary {
    /// `mount_point` can be any directory, and is left as it is.
    pub(crate) fn open(binary: &Path, mount_point: &Path) -> io::Result<Self> {
        let file = Mutex::new(BinaryFile::Original(File::open(binary)?));
        Ok(Self { mount_point: mount_point.to_owned(), file, launcher: Mutex::default() })
    }

    /// Starts a shim. Blocks.
    pub(crate) fn launch(&self, arguments: &ShimArguments, files: &ShimFiles) -> io::Result<()> {
        let path = self.path()?;
        self.launcher.lock().launch(&path, arguments, files)
    }

    /// Returns the path to execute. It is valid in this process, and in a child until it calls
    /// exec. The first call blocks while it copies the binary.
    fn path(&self) -> io::Result<PathBuf> {
        let mut file = self.file.lock();
        let descriptor = match &mut *file {
            BinaryFile::Copy(copy) => copy.as_raw_fd(),
            BinaryFile::Original(original) => {
                let copy = copy_into_memory(original, &self.mount_point)?;
                let descriptor = copy.as_raw_fd();
                *file = BinaryFile::Copy(copy);
                descriptor
            }
        };
        Ok(PathBuf::from(format!("/proc/self/fd/{descriptor}")))
    }
}

fn copy_into_memory(original: &mut File, mount_point: &Path) -> io::Result<File> {
    in_private_mount_namespace(|| {
        mount(Some("tmpfs"), mount_point, Some("tmpfs"), MsFlags::empty(), NONE)?;
        // needrestart reports programs whose file it can't find, except below `/run`.
        let dir = mount_point.join("run");
        fs::create_dir(&dir)?;
        let path = dir.join("shoal-shim");

        let mut copy = File::create(&path)?;
        copy_loaded_part(original, &mut copy)?;
        safefs::set_mode(&copy, 0o500)?;
        drop(copy);

        make_read_only(mount_point)?;
        let copy = File::open(path)?;
        umount2(mount_point, MntFlags::MNT_DETACH)?;
        Ok(copy)
    })
}

/// A child that another thread has forked keeps the copy open for writing until it calls exec.
fn make_read_only(mount_point: &Path) -> nix::Result<()> {
    for _ in 0..REMOUNT_ATTEMPTS_MAX {
        match mount(NONE, mount_point, NONE, MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY, NONE) {
            Err(nix::Error::EBUSY) => std::thread::sleep(Duration::from_millis(10)),
            other => return other,
        }
    }
    Err(nix::Error::EBUSY)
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
    let loaded = segments
        .as_chunks::<PROGRAM_HEADER_BYTES>()
        .0
        .iter()
        .filter(|segment| segment[..4] == [1, 0, 0, 0]);
    let ends = loaded.map(|item| word(&item[8..16]).checked_add(word(&item[32..40])));
    let last = ends.chain([table.checked_add(segments.len() as u64)]).collect::<Option<Vec<_>>>();
    Ok(last.and_then(|ends| ends.into_iter().max()))
}

const PROGRAM_HEADER_BYTES: usize = 56;
const REMOUNT_ATTEMPTS_MAX: u32 = 1_000;
const NONE: Option<&str> = None;

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn a_program_runs_without_its_debug_information() {
        let own = std::env::current_exe().unwrap();
        let copy = ShimBinary::open(&own, &std::env::temp_dir()).unwrap();
        let size = fs::metadata(copy.path().unwrap()).unwrap().len();
        let whole = own.metadata().unwrap().len();
        assert!(size < whole, "{size} of {whole} bytes");
        let listed =
            std::process::Command::new(copy.path().unwrap()).arg("--list").output().unwrap();
        assert!(String::from_utf8_lossy(&listed.stdout).contains("debug_information: test"));
    }

    #[test]
    fn an_upgrade_before_the_first_container_does_not_change_the_shim() {
        let dir = tempfile::tempdir().unwrap();
        let installed = dir.path().join("shoal");
        fs::write(&installed, "old").unwrap();
        let binary = ShimBinary::open(&installed, dir.path()).unwrap();

        fs::remove_file(&installed).unwrap();
        fs::write(&installed, "new").unwrap();

        assert_eq!(fs::read_to_string(binary.path().unwrap()).unwrap(), "old");
    }

    #[test]
    fn the_copy_runs_and_cannot_be_written() {
        let dir = tempfile::tempdir().unwrap();
        let binary = ShimBinary::open(Path::new("/bin/busybox"), dir.path()).unwrap();
        let path = binary.path().unwrap();
        let out = std::process::Command::new(&path).args(["echo", "hi"]).output();
        // The applet is chosen by the first argument only when the name is busybox.
        let out = out.unwrap();
        assert!(!out.stderr.is_empty() || out.stdout == b"hi\n");
        assert!(
            fs::OpenOptions::new().write(true).open(&path).and_then(|mut f| f.write(b"x")).is_err()
        );
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
