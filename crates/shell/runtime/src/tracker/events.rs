//! The kernel's trace events that tell of a changed content.
//!
//! Owns: their names and fields, for ext4 and XFS. Does not know: the buffers that bring them.
//! Invariant: places of fields are read from the running kernel, whose releases differ in them.

use std::io;
use std::path::Path;

use nix::sys::statfs::statfs;

use super::{Event, number};

#[derive(Clone, Copy, Debug)]
pub(super) struct Wanted {
    pub(super) name: &'static str,
    inode: &'static str,
    /// Fields of the offset and the length; `None`: anything of the file may have changed.
    range: Option<[&'static str; 2]>,
    pub(super) need: Need,
    /// Further condition on its fields.
    pub(super) filter: &'static str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    Always,
    /// Older kernels lack it.
    IfThere,
    /// On kernels that lack this other one.
    Without(&'static str),
}

/// An event as this kernel writes it.
#[derive(Debug)]
pub(super) struct Layout {
    pub(super) id: u64,
    name: &'static str,
    inode: (usize, usize),
    range: Option<[(usize, usize); 2]>,
}

pub(super) fn of_file_system(folder: &Path) -> io::Result<Vec<Wanted>> {
    match statfs(folder)?.filesystem_type().0 {
        0xef53 => Ok([EXT4, DIRECT].concat()),
        0x5846_5342 => Ok([XFS, DIRECT].concat()),
        _ => Err(io::Error::other("the file system is neither ext4 nor XFS")),
    }
}

impl Layout {
    /// Reads an event's file `format`.
    pub(super) fn parse(wanted: &Wanted, format: &str) -> Option<Self> {
        let range = match wanted.range {
            Some([offset, length]) => Some([field(format, offset)?, field(format, length)?]),
            None => None,
        };
        let id = format.lines().find_map(|line| line.strip_prefix("ID: "))?.parse().ok()?;
        Some(Self { id, name: wanted.name, inode: field(format, wanted.inode)?, range })
    }

    pub(super) fn read(&self, record: &[u8]) -> Option<Event> {
        let inode = number(record, self.inode)?;
        let Some([offset, length]) = self.range else {
            return Some(Event::Written(inode, 0..u64::MAX));
        };
        let (offset, length) = (number(record, offset)?, number(record, length)?);
        Some(match self.name {
            // The position has moved on by then.
            DIRECT_END => Event::Written(inode, offset.saturating_sub(length)..offset),
            DIRECT_STEP => Event::Begun(inode, offset..offset.saturating_add(length)),
            _ => Event::Written(inode, offset..offset.saturating_add(length)),
        })
    }
}

/// Offset and size, from a line like `field:u64 ino; offset:8; size:8; signed:0;`.
pub(super) fn field(format: &str, name: &str) -> Option<(usize, usize)> {
    let (_, rest) = format.split_once(&format!(" {name};\toffset:"))?;
    let (offset, rest) = rest.split_once(";\tsize:")?;
    Some((offset.parse().ok()?, rest.split_once(';')?.0.parse().ok()?))
}

const fn whole(name: &'static str) -> Wanted {
    Wanted { name, inode: "ino", range: None, need: Need::Always, filter: "" }
}

const fn part(name: &'static str, offset: &'static str, length: &'static str) -> Wanted {
    Wanted { range: Some([offset, length]), ..whole(name) }
}

/// The ends of writes: they hold also for a writer on the host, which is not frozen.
const EXT4: &[Wanted] = &[
    part("ext4/ext4_da_write_end", "pos", "len"),
    part("ext4/ext4_write_end", "pos", "len"),
    part("ext4/ext4_journalled_write_end", "pos", "len"),
    part("ext4/ext4_fallocate_enter", "offset", "len"),
    part("ext4/ext4_punch_hole", "offset", "len"),
    part("ext4/ext4_zero_range", "offset", "len"),
    whole("ext4/ext4_truncate_enter"),
    whole("ext4/ext4_collapse_range"),
    whole("ext4/ext4_insert_range"),
];

const XFS: &[Wanted] = &[
    part("xfs/xfs_file_buffered_write", "offset", "count"),
    whole("xfs/xfs_setattr"),
    whole("xfs/xfs_free_file_space"),
    whole("xfs/xfs_collapse_file_space"),
    whole("xfs/xfs_insert_file_space"),
    Wanted { need: Need::IfThere, ..whole("xfs/xfs_zero_file_space") },
    Wanted { inode: "dest_ino", ..whole("xfs/xfs_reflink_remap_range") },
    Wanted { inode: "ip1_ino", need: Need::IfThere, ..whole("xfs/xfs_exchrange_mappings") },
    Wanted { inode: "ip2_ino", need: Need::IfThere, ..whole("xfs/xfs_exchrange_mappings") },
];

/// Both ends, because a disk goes on writing for a frozen program. They do not tell reads apart.
const DIRECT: &[Wanted] = &[
    Wanted { need: Need::IfThere, ..part("iomap/iomap_dio_rw_begin", "pos", "count") },
    Wanted { need: Need::IfThere, filter: " && ret > 0", ..part(DIRECT_END, "pos", "ret") },
    // The flag is IOMAP_WRITE.
    Wanted {
        need: Need::Without(DIRECT_END),
        filter: " && flags & 1",
        ..part(DIRECT_STEP, "pos", "length")
    },
];

const DIRECT_END: &str = "iomap/iomap_dio_complete";
const DIRECT_STEP: &str = "iomap/iomap_iter";
