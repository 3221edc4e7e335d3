//! Drops a process's privileges: sets its resource limits, capabilities, user, seccomp filter and
//! security label.
//!
//! Loading a filter needs CAP_SYS_ADMIN unless `no_new_privs` is set. With `no_new_privs`, the
//! filter is therefore loaded last, and otherwise before the capabilities are dropped.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use nix::sched::{CloneFlags, setns};
use nix::unistd::{Gid, Uid, chdir, setgroups, setresgid, setresuid};
use types::Capability;

use super::SpawnError;
use crate::oci::{OciProcess, Rlimit};
use crate::sys::{check, prctl};

/// The label takes effect at exec. It is set through the host's `/proc`, before the container's is
/// mounted.
pub(super) fn set_label(process: &OciProcess) -> io::Result<()> {
    if !process.apparmor_profile.is_empty() {
        let text = format!("exec {}", process.apparmor_profile);
        let own = Path::new("/proc/self/attr/apparmor/exec");
        let path = if own.exists() { own } else { Path::new("/proc/self/attr/exec") };
        std::fs::write(path, text)?;
    }
    if !process.selinux_label.is_empty() {
        std::fs::write("/proc/self/attr/exec", &process.selinux_label)?;
    }
    Ok(())
}

/// Applies everything except a filter that has to wait for `no_new_privs`.
pub(super) fn restrict(
    process: &OciProcess,
    filter: &[libc::sock_filter],
    user_namespace: Option<OwnedFd>,
) -> Result<(), SpawnError> {
    reset_inherited_state().map_err(SpawnError::at("cannot reset signals and huge pages"))?;
    // Only the host's root can raise a limit, so this comes before the user namespace.
    process.rlimits.iter().try_for_each(set_rlimit)?;
    if let Some(namespace) = user_namespace {
        become_root_of(&namespace).map_err(SpawnError::at("cannot enter the user namespace"))?;
    }
    join_new_session_keyring();

    if process.no_new_privileges {
        prctl(libc::PR_SET_NO_NEW_PRIVS, 1)
            .map_err(SpawnError::at("cannot set no-new-privileges"))?;
    } else {
        load_filter(filter).map_err(SpawnError::at("cannot load the system call filter"))?;
    }
    let capabilities = process.capabilities.clone().unwrap_or_default();
    drop_bounding_set(capability_bits(&capabilities.bounding)?)
        .map_err(SpawnError::at("cannot drop capabilities from the bounding set"))?;
    let entered = enter_workdir(&process.cwd);
    prctl(libc::PR_SET_KEEPCAPS, 1).map_err(SpawnError::at("cannot keep capabilities"))?;
    become_user(process).map_err(SpawnError::at("cannot switch to the container's user"))?;
    // Some directories can only be entered by their owner.
    let entered = entered.or_else(|_| enter_workdir(&process.cwd));
    entered.map_err(SpawnError::at(format_args!(
        "chdir to cwd ({:?}) set in config.json failed",
        process.cwd
    )))?;
    prctl(libc::PR_SET_KEEPCAPS, 0)
        .map_err(SpawnError::at("cannot clear the keep-capabilities flag"))?;
    let sets = CapabilitySets {
        effective: capability_bits(&capabilities.effective)?,
        permitted: capability_bits(&capabilities.permitted)?,
        inheritable: capability_bits(&capabilities.inheritable)?,
    };
    sets.apply(capability_bits(&capabilities.ambient)?)
        .map_err(SpawnError::at("cannot set the capabilities"))
}

/// Undoes the settings of the shim that a program would inherit.
pub(crate) fn reset_inherited_state() -> io::Result<()> {
    reset_signals()?;
    // Our allocator disables huge pages for this process.
    prctl(libc::PR_SET_THP_DISABLE, 0)
}

fn become_root_of(user_namespace: &OwnedFd) -> io::Result<()> {
    setns(user_namespace, CloneFlags::CLONE_NEWUSER)?;
    let uid = Uid::from_raw(0);
    let gid = Gid::from_raw(0);
    setresgid(gid, gid, gid)?;
    setresuid(uid, uid, uid)?;

    // A change of IDs resets this to the sysctl fs.suid_dumpable.
    prctl(libc::PR_SET_DUMPABLE, 0)
}

pub(super) fn restrict_last(
    process: &OciProcess,
    filter: &[libc::sock_filter],
) -> Result<(), SpawnError> {
    match process.no_new_privileges {
        true => load_filter(filter).map_err(SpawnError::at("cannot load the system call filter")),
        false => Ok(()),
    }
}

/// The directory must be below the root, which one reached through a leaked descriptor is not.
fn enter_workdir(path: &Path) -> io::Result<()> {
    chdir(path)?;
    std::env::current_dir().and_then(|dir| match dir.is_absolute() {
        true => Ok(()),
        false => Err(io::Error::other("it is outside the container")),
    })
}

/// Also sets an empty list of groups, so that the daemon's groups are not inherited.
fn become_user(process: &OciProcess) -> io::Result<()> {
    let user = &process.user;
    let groups: Vec<Gid> = user.additional_gids.iter().copied().map(Gid::from_raw).collect();
    setgroups(&groups)?;
    let uid = Uid::from_raw(user.uid);
    let gid = Gid::from_raw(user.gid);
    setresgid(gid, gid, gid)?;
    setresuid(uid, uid, uid)?;
    Ok(())
}

fn capability_bits(names: &[String]) -> Result<u64, SpawnError> {
    names.iter().try_fold(0, |bits, name| match Capability::parse(name) {
        Some(Capability::One(number)) => Ok(bits | 1 << number),
        _ => Err(SpawnError::new(super::NOT_STARTED, format!("{name:?} is not a capability"))),
    })
}

/// Ignored signals and the signal mask survive exec, so they are reset. This uses the raw system
/// call, because the C library reserves two signals for itself.
fn reset_signals() -> io::Result<()> {
    // The kernel's structure: handler, flags, restorer, mask; all zero is the default action.
    let default = [0u64; 4];
    for signal in 1..=64 {
        // SAFETY: the structure is live and as large as the kernel's. The call fails harmlessly for
        // the two signals that can't be changed.
        unsafe {
            libc::syscall(
                libc::SYS_rt_sigaction,
                signal,
                default.as_ptr(),
                std::ptr::null_mut::<u64>(),
                8,
            )
        };
    }
    nix::sys::signal::SigSet::empty().thread_set_mask().map_err(io::Error::from)
}

/// Keeps the keys of the daemon's session out of reach. A kernel without keyrings has none.
fn join_new_session_keyring() {
    const KEYCTL_JOIN_SESSION_KEYRING: libc::c_int = 1;
    // SAFETY: a null name asks for a new anonymous keyring; no memory is read.
    unsafe {
        libc::syscall(
            libc::SYS_keyctl,
            KEYCTL_JOIN_SESSION_KEYRING,
            std::ptr::null::<libc::c_char>(),
        )
    };
}

fn set_rlimit(limit: &Rlimit) -> Result<(), SpawnError> {
    let name = limit.kind.strip_prefix("RLIMIT_").unwrap_or(&limit.kind);
    let Some((_, number)) = RLIMITS.iter().find(|(known, _)| *known == name) else {
        let message = format!("{} is not a resource limit", limit.kind);
        return Err(SpawnError::new(super::NOT_STARTED, message));
    };

    let ceiling = rlimit_ceiling(*number);
    let value =
        libc::rlimit { rlim_cur: limit.soft.min(ceiling), rlim_max: limit.hard.min(ceiling) };
    // SAFETY: the structure is live, and the kernel only reads it.
    check(unsafe { libc::setrlimit(*number, &raw const value) }).map_err(SpawnError::at(
        format_args!(
            "cannot set the limit {} from `ulimits`, which may exceed the daemon's own",
            name.to_lowercase()
        ),
    ))
}

/// Only the machine's root can raise a hard limit.
fn rlimit_ceiling(resource: libc::__rlimit_resource_t) -> u64 {
    let mut current = libc::rlimit { rlim_cur: 0, rlim_max: libc::RLIM_INFINITY };
    if safefs::is_in_user_namespace() {
        // SAFETY: the structure is live, and the kernel leaves it unchanged on failure.
        unsafe { libc::getrlimit(resource, &raw mut current) };
    }
    current.rlim_max
}

const RLIMITS: [(&str, libc::__rlimit_resource_t); 16] = [
    ("AS", libc::RLIMIT_AS),
    ("CORE", libc::RLIMIT_CORE),
    ("CPU", libc::RLIMIT_CPU),
    ("DATA", libc::RLIMIT_DATA),
    ("FSIZE", libc::RLIMIT_FSIZE),
    ("LOCKS", libc::RLIMIT_LOCKS),
    ("MEMLOCK", libc::RLIMIT_MEMLOCK),
    ("MSGQUEUE", libc::RLIMIT_MSGQUEUE),
    ("NICE", libc::RLIMIT_NICE),
    ("NOFILE", libc::RLIMIT_NOFILE),
    ("NPROC", libc::RLIMIT_NPROC),
    ("RSS", libc::RLIMIT_RSS),
    ("RTPRIO", libc::RLIMIT_RTPRIO),
    ("RTTIME", libc::RLIMIT_RTTIME),
    ("SIGPENDING", libc::RLIMIT_SIGPENDING),
    ("STACK", libc::RLIMIT_STACK),
];

fn drop_bounding_set(keep: u64) -> io::Result<()> {
    for capability in 0..64u32 {
        if keep & (1 << capability) != 0 {
            continue;
        }
        if let Err(error) = prctl(libc::PR_CAPBSET_DROP, libc::c_ulong::from(capability)) {
            // This is the first capability that the kernel doesn't know.
            if error.raw_os_error() == Some(libc::EINVAL) {
                break;
            }
            return Err(error);
        }
    }
    Ok(())
}

fn load_filter(filter: &[libc::sock_filter]) -> io::Result<()> {
    if filter.is_empty() {
        return Ok(());
    }
    let program = libc::sock_fprog {
        len: u16::try_from(filter.len()).map_err(|_| io::Error::other("filter too long"))?,
        filter: filter.as_ptr().cast_mut(),
    };
    // SAFETY: the program points at `len` instructions that live for the call; the kernel copies
    // and verifies them.
    let result = unsafe {
        libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, 0, &raw const program)
    };
    check(result as libc::c_int)
}

/// The kernel recomputes these at exec, from the bounding set for root and from the ambient set for
/// other users.
struct CapabilitySets {
    effective: u64,
    permitted: u64,
    inheritable: u64,
}

impl CapabilitySets {
    fn apply(&self, ambient: u64) -> io::Result<()> {
        #[repr(C)]
        struct Header {
            version: u32,
            pid: i32,
        }
        #[repr(C)]
        struct Data {
            effective: u32,
            permitted: u32,
            inheritable: u32,
        }
        const VERSION_3: u32 = 0x2008_0522;
        let header = Header { version: VERSION_3, pid: 0 };
        let half = |shift: u32| Data {
            effective: (self.effective >> shift) as u32,
            permitted: (self.permitted >> shift) as u32,
            inheritable: (self.inheritable >> shift) as u32,
        };
        let data = [half(0), half(32)];
        prctl(libc::PR_CAP_AMBIENT, libc::PR_CAP_AMBIENT_CLEAR_ALL as libc::c_ulong)?;
        // SAFETY: both structures have the kernel's layout of version 3 and live for the call.
        let result = unsafe { libc::syscall(libc::SYS_capset, &raw const header, data.as_ptr()) };
        check(result as libc::c_int)?;
        for capability in (0..64).filter(|capability| ambient & (1 << capability) != 0) {
            let raise = libc::PR_CAP_AMBIENT_RAISE as libc::c_ulong;
            // SAFETY: this form of prctl takes numbers only.
            check(unsafe {
                libc::prctl(libc::PR_CAP_AMBIENT, raise, capability as libc::c_ulong, 0, 0)
            })?;
        }
        Ok(())
    }
}
