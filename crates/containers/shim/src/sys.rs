//! Safe wrappers for the raw system calls that `nix` does not cover.
//!
//! Every descriptor that is created here is closed on exec.

use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};

/// Fails unless this process has exactly one thread.
pub(crate) fn check_single_threaded() -> io::Result<()> {
    let threads = std::fs::read_dir("/proc/self/task")?.count();
    if threads == 1 {
        return Ok(());
    }
    Err(io::Error::other(format!("{threads} threads exist; the shim needs to be the only one")))
}

/// A close-on-exec duplicate of `fd`, numbered 10 or higher.
pub(crate) fn duplicate_high(fd: RawFd) -> io::Result<OwnedFd> {
    // SAFETY: the call takes no pointers, and returns a new descriptor that we own.
    let copy = unsafe { libc::fcntl(fd, libc::F_DUPFD_CLOEXEC, 10) };
    check(copy)?;
    // SAFETY: `copy` is new, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(copy) })
}

/// Redirects descriptor `fd` (0, 1 or 2) to `/dev/null`.
pub(crate) fn null_onto(fd: RawFd) -> io::Result<()> {
    let null = std::fs::OpenOptions::new().read(true).write(true).open("/dev/null")?;
    // SAFETY: dup2 takes two numbers; the old `fd` is one of the standard streams, which are not
    // owned by any object.
    check(unsafe { libc::dup2(null.as_raw_fd(), fd) })
}

/// Duplicates `fd` onto `number` (0, 1 or 2), where the executed program inherits it.
pub(crate) fn duplicate_onto(fd: &OwnedFd, number: RawFd) -> io::Result<()> {
    // SAFETY: dup2 takes two numbers; the old one is a standard stream, which no object owns.
    check(unsafe { libc::dup2(fd.as_raw_fd(), number) })
}

/// Closes all descriptors from 3 up, except for `keep`. The caller must never drop the objects that
/// owned them.
pub(crate) fn close_all_but(keep: &[RawFd]) -> io::Result<()> {
    let mut keep: Vec<u32> = keep.iter().map(|fd| *fd as u32).collect();
    keep.sort_unstable();
    let mut first = 3;
    for next in keep.iter().copied().chain([u32::MAX]) {
        if next > first {
            // SAFETY: the call takes no pointers, and the caller guarantees the descriptors are
            // unused.
            let closed = unsafe { libc::syscall(libc::SYS_close_range, first, next - 1, 0) };
            match check(closed as libc::c_int) {
                // The kernel is older than 5.9, or a seccomp filter on the daemon blocks the call.
                Err(error) if error.raw_os_error() == Some(libc::ENOSYS) => {
                    return close_each_but(&keep);
                }
                other => other?,
            }
        }
        first = next.saturating_add(1);
    }
    Ok(())
}

fn close_each_but(keep: &[u32]) -> io::Result<()> {
    let numbers: Vec<u32> = std::fs::read_dir("/proc/self/fd")?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .collect();
    for fd in numbers.into_iter().filter(|fd| *fd > 2 && !keep.contains(fd)) {
        // SAFETY: as above. The directory's own descriptor is already closed, which is harmless.
        unsafe { libc::close(fd as RawFd) };
    }
    Ok(())
}

/// Copies extended attributes, unless the file system does not support them.
pub(crate) fn copy_xattrs(from: &OwnedFd, into: &OwnedFd) -> io::Result<()> {
    let from = from.as_raw_fd();
    let into = into.as_raw_fd();
    let mut names = vec![0u8; ATTRIBUTE_BYTES_MAX];
    // SAFETY: the kernel writes at most as many bytes as the buffer has.
    let length = unsafe { libc::flistxattr(from, names.as_mut_ptr().cast(), names.len()) };
    let Ok(length) = usize::try_from(length) else { return Ok(()) };
    let mut value = vec![0u8; ATTRIBUTE_BYTES_MAX];
    for name in names[..length].split_inclusive(|byte| *byte == 0) {
        let Ok(name) = std::ffi::CStr::from_bytes_with_nul(name) else { continue };
        // Skip overlayfs's internal attributes. The volume keeps its own SELinux label.
        if name.to_bytes().starts_with(b"trusted.overlay.") || name == c"security.selinux" {
            continue;
        }
        // SAFETY: the name is NUL-terminated, and the kernel writes at most the buffer's length.
        let size =
            unsafe { libc::fgetxattr(from, name.as_ptr(), value.as_mut_ptr().cast(), value.len()) };
        let Ok(size) = usize::try_from(size) else { continue };
        // SAFETY: the name is NUL-terminated, and the buffer holds `size` bytes.
        let set = unsafe { libc::fsetxattr(into, name.as_ptr(), value.as_ptr().cast(), size, 0) };
        match check(set) {
            Err(error) if error.raw_os_error() != Some(libc::EOPNOTSUPP) => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// The kernel's limit for a list of names and for a value.
const ATTRIBUTE_BYTES_MAX: usize = 64 * 1024;

/// Returns a descriptor for a process, which is unaffected by PID reuse.
pub(crate) fn pidfd_open(pid: i32) -> io::Result<OwnedFd> {
    // SAFETY: the call takes no pointers.
    let fd = unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) } as libc::c_int;
    check(fd)?;
    // SAFETY: the descriptor is new, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Returns the PID behind a pidfd, and fails if the process is gone.
pub(crate) fn pid_of(process: &OwnedFd) -> io::Result<i32> {
    let text = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", process.as_raw_fd()))?;
    let number = text.lines().find_map(|line| line.strip_prefix("Pid:")?.trim().parse().ok());
    number.filter(|pid| *pid > 0).ok_or_else(|| io::Error::from_raw_os_error(libc::ESRCH))
}

/// Sets the NIS domain name, which belongs to the UTS namespace.
pub(crate) fn set_domain_name(name: &str) -> io::Result<()> {
    // SAFETY: the kernel reads as many bytes as the text has.
    check(unsafe { libc::setdomainname(name.as_ptr().cast(), name.len()) })
}

/// Whether a copy of a mount has the mounts below it too.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Submounts {
    Include,
    Exclude,
}

/// Returns a detached copy of the mounts at a path. It stays in their peer group, and can be
/// mounted elsewhere.
pub(crate) fn clone_mounts(source: &std::path::Path, submounts: Submounts) -> io::Result<OwnedFd> {
    const OPEN_TREE_CLONE: libc::c_int = 1;
    let path = std::ffi::CString::new(source.as_os_str().as_encoded_bytes())?;
    let recursive = if submounts == Submounts::Include { AT_RECURSIVE } else { 0 };
    let flags = OPEN_TREE_CLONE | libc::O_CLOEXEC | recursive;
    // SAFETY: the path is NUL-terminated.
    let fd = unsafe { libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, path.as_ptr(), flags) };
    check(fd as libc::c_int)?;
    // SAFETY: the descriptor is new, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as RawFd) })
}

/// Mounts such a copy on an open file or directory.
pub(crate) fn attach_mounts(copy: &OwnedFd, target: &OwnedFd) -> io::Result<()> {
    let flags = libc::MOVE_MOUNT_F_EMPTY_PATH | libc::MOVE_MOUNT_T_EMPTY_PATH;
    let from = copy.as_raw_fd();
    let to = target.as_raw_fd();
    let empty = c"".as_ptr();
    // SAFETY: both paths are NUL-terminated.
    let moved = unsafe { libc::syscall(libc::SYS_move_mount, from, empty, to, empty, flags) };
    check(moved as libc::c_int)
}

const AT_RECURSIVE: libc::c_int = 0x8000;

/// Makes a mount and its submounts read-only.
pub(crate) fn set_recursive_read_only(target: &OwnedFd) -> io::Result<()> {
    const ATTRIBUTE_READ_ONLY: u64 = 1;
    set_mount_attributes(target, [ATTRIBUTE_READ_ONLY, 0, 0, 0])
}

/// Makes a detached mount and its submounts show owners as a user namespace maps them.
pub(crate) fn map_ids(copy: &OwnedFd, user_namespace: RawFd) -> io::Result<()> {
    const ATTRIBUTE_IDMAP: u64 = 0x10_0000;
    set_mount_attributes(copy, [ATTRIBUTE_IDMAP, 0, 0, user_namespace as u64])
}

/// Takes the kernel's structure: attributes to set, to clear, propagation, user namespace.
fn set_mount_attributes(target: &OwnedFd, attributes: [u64; 4]) -> io::Result<()> {
    let fd = target.as_raw_fd();
    let flags = libc::AT_EMPTY_PATH | AT_RECURSIVE;
    // SAFETY: the path is an empty C string, and the structure is live and of the size given.
    let result = unsafe {
        libc::syscall(libc::SYS_mount_setattr, fd, c"".as_ptr(), flags, attributes.as_ptr(), 32)
    };
    check(result as libc::c_int)
}

/// Makes all of this thread's permitted capabilities effective.
pub(crate) fn raise_capabilities() -> io::Result<()> {
    // Version 3 of the interface, for the calling thread.
    let mut header: [u32; 2] = [0x2008_0522, 0];
    // Two halves, each with the effective, permitted and inheritable set.
    let mut sets = [[0_u32; 3]; 2];
    // SAFETY: both arrays have the kernel's layout, and live for the call.
    check(unsafe { libc::syscall(libc::SYS_capget, &raw mut header, &raw mut sets) } as i32)?;

    sets.iter_mut().for_each(|half| half[0] = half[1]);
    // SAFETY: as above.
    check(unsafe { libc::syscall(libc::SYS_capset, &raw mut header, &raw const sets) } as i32)
}

/// prctl with one number.
pub(crate) fn prctl(option: libc::c_int, value: libc::c_ulong) -> io::Result<()> {
    // SAFETY: used with options whose argument is a number, so no memory is read or written.
    check(unsafe { libc::prctl(option, value, 0, 0, 0) })
}

/// Sets the name that `ps` shows for this process, of at most 15 bytes.
pub(crate) fn set_name(name: &std::ffi::CStr) -> io::Result<()> {
    // SAFETY: the kernel copies up to 16 bytes of a NUL-terminated string.
    check(unsafe { libc::prctl(libc::PR_SET_NAME, name.as_ptr(), 0, 0, 0) })
}

/// Drops the pages of the binary and its libraries that only starting the container needed. The
/// kernel loads them again on demand.
pub(crate) fn release_code_pages() {
    for pages in read_only_pages() {
        // SAFETY: the range maps a file or the vDSO, and has never been writable, so dropping its
        // pages loses nothing: the next access reads them again.
        unsafe {
            libc::madvise(pages.start as *mut libc::c_void, pages.len(), libc::MADV_DONTNEED)
        };
    }
}

/// Returns the whole pages of the loaded segments that are not writable. Relocated data is in a
/// writable segment, although the loader protects it afterwards.
fn read_only_pages() -> Vec<Range<usize>> {
    unsafe extern "C" fn add_object(
        object: *mut libc::dl_phdr_info,
        _size: usize,
        found: *mut libc::c_void,
    ) -> libc::c_int {
        // SAFETY: the C library passes a valid description, and our own pointer to the list.
        let (object, found) = unsafe { (&*object, &mut *found.cast::<Vec<Range<usize>>>()) };
        // SAFETY: a loaded object has this many program headers.
        let headers =
            unsafe { std::slice::from_raw_parts(object.dlpi_phdr, object.dlpi_phnum.into()) };

        for segment in
            headers.iter().filter(|it| it.p_type == libc::PT_LOAD && it.p_flags & libc::PF_W == 0)
        {
            let start = (object.dlpi_addr + segment.p_vaddr) as usize;
            found.push(start..start + segment.p_filesz as usize);
        }
        0
    }

    let mut found: Vec<Range<usize>> = Vec::new();
    // SAFETY: the callback only runs during the call, while the list is live.
    unsafe { libc::dl_iterate_phdr(Some(add_object), (&raw mut found).cast()) };

    // SAFETY: the call takes no pointers.
    let page = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
    let pages = found.into_iter().map(|it| it.start.next_multiple_of(page)..it.end / page * page);
    pages.filter(|pages| !pages.is_empty()).collect()
}

/// Turns a negative result of a system call into the last OS error.
pub(crate) fn check(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unchanged_pages_are_released() {
        let released = read_only_pages();
        assert!(released.iter().any(|pages| pages.contains(&(check as *const () as usize))));

        let smaps = std::fs::read_to_string("/proc/self/smaps").unwrap();
        let mut is_released = false;
        for line in smaps.lines() {
            let first = line.split(' ').next().unwrap();
            if let Some((start, end)) = first.split_once('-') {
                let [start, end] = [start, end].map(|it| usize::from_str_radix(it, 16).unwrap());
                is_released = released.iter().any(|pages| pages.start < end && start < pages.end);
            } else if is_released && first == "Anonymous:" {
                assert!(line.ends_with(" 0 kB"), "{line}");
            }
        }
    }

    /// Runs in a child process, so that it doesn't close the descriptors of other tests.
    #[test]
    fn only_what_is_kept_stays_open() {
        for close in [close_all_but, |keep: &[RawFd]| {
            close_each_but(&keep.iter().map(|fd| *fd as u32).collect::<Vec<_>>())
        }] {
            let open: Vec<_> = (0..4).map(|_| duplicate_high(0).unwrap()).collect();
            let numbers: Vec<RawFd> = open.iter().map(AsRawFd::as_raw_fd).collect();
            let keep = [numbers[2], numbers[0]];
            // SAFETY: the child takes no locks, and exits without running destructors.
            let child = unsafe { libc::fork() };
            if child == 0 {
                let closed = close(&keep);
                // SAFETY: the call takes no pointers.
                let is_open = |fd: &RawFd| unsafe { libc::fcntl(*fd, libc::F_GETFD) } >= 0;
                let left = numbers.iter().map(is_open).eq([true, false, true, false]);
                // SAFETY: exits the child.
                unsafe { libc::_exit(i32::from(!(closed.is_ok() && left && is_open(&2)))) };
            }
            let mut status = 0;
            // SAFETY: the kernel writes one number, which is live.
            unsafe { libc::waitpid(child, &raw mut status, 0) };
            assert_eq!(status, 0);
        }
    }

    #[test]
    fn a_pid_is_found_by_its_pidfd() {
        let me = std::process::id() as i32;
        assert_eq!(pid_of(&pidfd_open(me).unwrap()).unwrap(), me);
    }

    #[test]
    fn the_process_keeps_running_after_releasing_pages() {
        let before = read_only_pages();
        release_code_pages();
        assert_eq!(read_only_pages(), before);
    }
}
