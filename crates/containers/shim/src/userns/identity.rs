//! Lets a thread of the host's root create files on a container's idmapped mounts.
//!
//! The kernel refuses to create a file for an ID that the mount doesn't map, even for root.

use std::io;
use std::marker::PhantomData;
use std::sync::LazyLock;

use nix::unistd::{Gid, Uid, getegid, geteuid, setfsgid, setfsuid};

use crate::sys;

/// While it exists, this thread's new files belong to the container's root. The thread keeps all
/// of its capabilities.
#[derive(Debug)]
pub struct MappedRoot {
    /// The IDs belong to a thread, so this must not move to another.
    _thread: PhantomData<*const ()>,
}

/// The kernel clears this flag for the whole process whenever a thread changes its IDs.
static WAS_DUMPABLE: LazyLock<bool> =
    LazyLock::new(|| nix::sys::prctl::get_dumpable().unwrap_or(false));

impl MappedRoot {
    /// `first_id` is the host ID of the container's root.
    pub fn assume(first_id: u32) -> io::Result<Self> {
        LazyLock::force(&WAS_DUMPABLE);
        let guard = Self { _thread: PhantomData };

        // These calls report no errors, but each returns the ID from before.
        let uid = Uid::from_raw(first_id);
        let gid = Gid::from_raw(first_id);
        setfsgid(gid);
        setfsuid(uid);
        if (setfsuid(uid), setfsgid(gid)) != (uid, gid) {
            return Err(nix::Error::EPERM.into());
        }

        // Leaving ID 0 has switched off the capabilities for files.
        sys::raise_capabilities()?;
        Ok(guard)
    }
}

impl Drop for MappedRoot {
    fn drop(&mut self) {
        setfsuid(geteuid());
        setfsgid(getegid());
        let _ = nix::sys::prctl::set_dumpable(*WAS_DUMPABLE);
    }
}
