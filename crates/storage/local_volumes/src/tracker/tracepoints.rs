//! Describes the ext4 and XFS tracepoints that report changes to a file's content.
//!
//! Field offsets differ between kernel releases, so they are read from the running kernel.

use std::io;
use std::path::Path;

use nix::sys::statfs::statfs;

use super::{Event, number};

#[derive(Clone, Copy, Debug)]
pub(super) struct Wanted {
    pub(super) name: &'static str,
    inode: &'static str,
    meaning: Meaning,
    /// The fields of the offset and the length, as far as the meaning needs them.
    fields: [Option<&'static str>; 2],
    pub(super) need: Need,
    /// Further condition on its fields.
    pub(super) filter: &'static str,
}

#[derive(Clone, Copy, Debug)]
enum Meaning {
    /// The range has changed. Without a length it extends to the end of the file.
    Written,
    /// A step of a write whose end this kernel does not report.
    Begun,
    DirectBegun,
    DirectEnded,
    Truncated,
    /// The offset counts blocks of the file system.
    Cut,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    Always,
    /// Older kernels lack it.
    IfThere,
    /// On kernels that lack this other one.
    Without(&'static str),
    /// On kernels that have this other one.
    With(&'static str),
}

/// The binary layout of a tracepoint's records in this kernel.
#[derive(Debug)]
pub(super) struct Layout {
    pub(super) id: u64,
    meaning: Meaning,
    inode: (usize, usize),
    fields: [Option<(usize, usize)>; 2],
}

pub(super) fn of_file_system(folder: &Path) -> io::Result<Vec<Wanted>> {
    match statfs(folder)?.filesystem_type().0 {
        0xef53 => Ok([EXT4, DIRECT].concat()),
        0x5846_5342 => Ok([XFS, DIRECT].concat()),
        _ => Err(io::Error::other("the file system is neither ext4 nor XFS")),
    }
}

impl Layout {
    /// Parses the tracepoint's `format` file.
    pub(super) fn parse(wanted: &Wanted, format: &str) -> Option<Self> {
        let place =
            |name: Option<&str>| name.map_or(Some(None), |name| field(format, name).map(Some));
        let fields = [place(wanted.fields[0])?, place(wanted.fields[1])?];
        let id = format.lines().find_map(|line| line.strip_prefix("ID: "))?.parse().ok()?;
        Some(Self { id, meaning: wanted.meaning, inode: field(format, wanted.inode)?, fields })
    }

    pub(super) fn read(&self, record: &[u8]) -> Option<Event> {
        let inode = number(record, self.inode)?;
        let offset = self.fields[0].map_or(Some(0), |place| number(record, place))?;
        let length = self.fields[1].map_or(Some(u64::MAX), |place| number(record, place))?;
        let range = offset..offset.saturating_add(length);
        Some(match self.meaning {
            Meaning::Written => Event::Written(inode, range),
            Meaning::Begun => Event::Begun(inode, range),
            Meaning::DirectBegun => Event::DirectBegun(inode, range),
            // The position has moved on by then.
            Meaning::DirectEnded => {
                Event::DirectEnded(inode, offset.saturating_sub(length)..offset)
            }
            Meaning::Truncated => Event::Truncated(inode),
            Meaning::Cut => Event::Cut(inode, offset),
        })
    }
}

/// Returns a field's offset and size from a line like `field:u64 ino; offset:8; size:8; signed:0;`.
pub(super) fn field(format: &str, name: &str) -> Option<(usize, usize)> {
    let (_, rest) = format.split_once(&format!(" {name};\toffset:"))?;
    let (offset, rest) = rest.split_once(";\tsize:")?;
    Some((offset.parse().ok()?, rest.split_once(';')?.0.parse().ok()?))
}

const fn whole(name: &'static str) -> Wanted {
    let meaning = Meaning::Written;
    Wanted { name, inode: "ino", meaning, fields: [None; 2], need: Need::Always, filter: "" }
}

const fn tail(name: &'static str, offset: &'static str) -> Wanted {
    Wanted { fields: [Some(offset), None], ..whole(name) }
}

const fn part(name: &'static str, offset: &'static str, length: &'static str) -> Wanted {
    Wanted { fields: [Some(offset), Some(length)], ..whole(name) }
}

/// These fire when a write ends, so they also cover a writer on the host, which is not frozen.
const EXT4: &[Wanted] = &[
    part("ext4/ext4_da_write_end", "pos", "len"),
    part("ext4/ext4_write_end", "pos", "len"),
    part("ext4/ext4_journalled_write_end", "pos", "len"),
    part("ext4/ext4_fallocate_enter", "offset", "len"),
    part("ext4/ext4_punch_hole", "offset", "len"),
    part("ext4/ext4_zero_range", "offset", "len"),
    // The truncation does not say where it cuts, but it drops all cached extents from there on.
    Wanted { meaning: Meaning::Truncated, ..whole("ext4/ext4_truncate_enter") },
    Wanted {
        meaning: Meaning::Cut,
        need: Need::IfThere,
        filter: " && len > 2147483647",
        ..tail("ext4/ext4_es_remove_extent", "lblk")
    },
    whole("ext4/ext4_collapse_range"),
    whole("ext4/ext4_insert_range"),
];

const XFS: &[Wanted] = &[
    part("xfs/xfs_file_buffered_write", "offset", "count"),
    tail("xfs/xfs_itruncate_extents_start", "new_size"),
    whole("xfs/xfs_free_file_space"),
    whole("xfs/xfs_collapse_file_space"),
    whole("xfs/xfs_insert_file_space"),
    Wanted { need: Need::IfThere, ..whole("xfs/xfs_zero_file_space") },
    Wanted { inode: "dest_ino", ..whole("xfs/xfs_reflink_remap_range") },
    Wanted { inode: "ip1_ino", need: Need::IfThere, ..whole("xfs/xfs_exchrange_mappings") },
    Wanted { inode: "ip2_ino", need: Need::IfThere, ..whole("xfs/xfs_exchrange_mappings") },
];

/// Direct I/O needs both its start and its end, because the disk keeps writing for a frozen
/// process. Only the steps distinguish writes from reads, by the flags `IOMAP_WRITE` (1) and
/// `IOMAP_DIRECT` (16).
const DIRECT: &[Wanted] = &[
    Wanted {
        meaning: Meaning::DirectBegun,
        need: Need::With(DIRECT_END),
        filter: " && flags & 1 && flags & 16",
        ..part(DIRECT_STEP, "pos", "length")
    },
    Wanted {
        meaning: Meaning::DirectEnded,
        need: Need::IfThere,
        filter: " && ret > 0",
        ..part(DIRECT_END, "pos", "ret")
    },
    Wanted {
        meaning: Meaning::Begun,
        need: Need::Without(DIRECT_END),
        filter: " && flags & 1",
        ..part(DIRECT_STEP, "pos", "length")
    },
];

const DIRECT_END: &str = "iomap/iomap_dio_complete";
const DIRECT_STEP: &str = "iomap/iomap_iter";
