//! Describes the ext4 and XFS tracepoints that report changes to a file's content.
//!
//! Field offsets differ between kernel releases, so they are read from the running kernel.

use std::io;
use std::path::Path;

use nix::sys::statfs::statfs;

use super::{Event, read_uint};

#[derive(Clone, Copy, Debug)]
pub(super) struct Tracepoint {
    pub(super) name: &'static str,
    inode: &'static str,
    meaning: TracepointKind,
    /// The offset and length fields, if this kind of event needs them.
    fields: [Option<&'static str>; 2],
    pub(super) need: Requirement,
    /// Further condition on its fields.
    pub(super) filter: &'static str,
}

#[derive(Clone, Copy, Debug)]
enum TracepointKind {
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
pub(super) enum Requirement {
    Always,
    /// Older kernels lack it.
    IfAvailable,
    /// On kernels that lack this other one.
    Without(&'static str),
    /// On kernels that have this other one.
    With(&'static str),
}

/// The binary layout of a tracepoint's records in this kernel.
#[derive(Debug)]
pub(super) struct TracepointLayout {
    pub(super) id: u64,
    meaning: TracepointKind,
    inode: (usize, usize),
    fields: [Option<(usize, usize)>; 2],
}

pub(super) fn for_file_system(dir: &Path) -> io::Result<Vec<Tracepoint>> {
    match statfs(dir)?.filesystem_type().0 {
        0xef53 => Ok([EXT4, DIRECT].concat()),
        0x5846_5342 => Ok([XFS, DIRECT].concat()),
        _ => Err(io::Error::other("the file system is neither ext4 nor XFS")),
    }
}

impl TracepointLayout {
    /// Parses the tracepoint's `format` file.
    pub(super) fn parse(wanted: &Tracepoint, format: &str) -> Option<Self> {
        let place = |name: Option<&str>| {
            name.map_or(Some(None), |name| parse_field(format, name).map(Some))
        };
        let fields = [place(wanted.fields[0])?, place(wanted.fields[1])?];
        let id = format.lines().find_map(|line| line.strip_prefix("ID: "))?.parse().ok()?;
        Some(Self {
            id,
            meaning: wanted.meaning,
            inode: parse_field(format, wanted.inode)?,
            fields,
        })
    }

    pub(super) fn read(&self, record: &[u8]) -> Option<Event> {
        let inode = read_uint(record, self.inode)?;
        let offset = self.fields[0].map_or(Some(0), |place| read_uint(record, place))?;
        let length = self.fields[1].map_or(Some(u64::MAX), |place| read_uint(record, place))?;
        let range = offset..offset.saturating_add(length);
        Some(match self.meaning {
            TracepointKind::Written => Event::Written(inode, range),
            TracepointKind::Begun => Event::Begun(inode, range),
            TracepointKind::DirectBegun => Event::DirectBegun(inode, range),
            // The position has already advanced by then.
            TracepointKind::DirectEnded => {
                Event::DirectEnded(inode, offset.saturating_sub(length)..offset)
            }
            TracepointKind::Truncated => Event::Truncated(inode),
            TracepointKind::Cut => Event::Cut(inode, offset),
        })
    }
}

/// Returns a field's offset and size from a line like `field:u64 ino; offset:8; size:8; signed:0;`.
pub(super) fn parse_field(format: &str, name: &str) -> Option<(usize, usize)> {
    let (_, rest) = format.split_once(&format!(" {name};\toffset:"))?;
    let (offset, rest) = rest.split_once(";\tsize:")?;
    Some((offset.parse().ok()?, rest.split_once(';')?.0.parse().ok()?))
}

const fn whole_file(name: &'static str) -> Tracepoint {
    let meaning = TracepointKind::Written;
    Tracepoint {
        name,
        inode: "ino",
        meaning,
        fields: [None; 2],
        need: Requirement::Always,
        filter: "",
    }
}

const fn from_offset(name: &'static str, offset: &'static str) -> Tracepoint {
    Tracepoint { fields: [Some(offset), None], ..whole_file(name) }
}

const fn byte_range(name: &'static str, offset: &'static str, length: &'static str) -> Tracepoint {
    Tracepoint { fields: [Some(offset), Some(length)], ..whole_file(name) }
}

/// These fire when a write ends, so they also cover a writer on the host, which is not frozen.
const EXT4: &[Tracepoint] = &[
    byte_range("ext4/ext4_da_write_end", "pos", "len"),
    byte_range("ext4/ext4_write_end", "pos", "len"),
    byte_range("ext4/ext4_journalled_write_end", "pos", "len"),
    byte_range("ext4/ext4_fallocate_enter", "offset", "len"),
    byte_range("ext4/ext4_punch_hole", "offset", "len"),
    byte_range("ext4/ext4_zero_range", "offset", "len"),
    // The truncation does not say where it cuts, but it drops all cached extents from there on.
    Tracepoint { meaning: TracepointKind::Truncated, ..whole_file("ext4/ext4_truncate_enter") },
    Tracepoint {
        meaning: TracepointKind::Cut,
        need: Requirement::IfAvailable,
        filter: " && len > 2147483647",
        ..from_offset("ext4/ext4_es_remove_extent", "lblk")
    },
    whole_file("ext4/ext4_collapse_range"),
    whole_file("ext4/ext4_insert_range"),
];

const XFS: &[Tracepoint] = &[
    byte_range("xfs/xfs_file_buffered_write", "offset", "count"),
    from_offset("xfs/xfs_itruncate_extents_start", "new_size"),
    whole_file("xfs/xfs_free_file_space"),
    whole_file("xfs/xfs_collapse_file_space"),
    whole_file("xfs/xfs_insert_file_space"),
    Tracepoint { need: Requirement::IfAvailable, ..whole_file("xfs/xfs_zero_file_space") },
    Tracepoint { inode: "dest_ino", ..whole_file("xfs/xfs_reflink_remap_range") },
    Tracepoint {
        inode: "ip1_ino",
        need: Requirement::IfAvailable,
        ..whole_file("xfs/xfs_exchrange_mappings")
    },
    Tracepoint {
        inode: "ip2_ino",
        need: Requirement::IfAvailable,
        ..whole_file("xfs/xfs_exchrange_mappings")
    },
];

/// Direct I/O needs both its start and its end, because the disk keeps writing for a frozen
/// process. Only the steps distinguish writes from reads, by the flags `IOMAP_WRITE` (1) and
/// `IOMAP_DIRECT` (16).
const DIRECT: &[Tracepoint] = &[
    Tracepoint {
        meaning: TracepointKind::DirectBegun,
        need: Requirement::With(DIRECT_END),
        filter: " && flags & 1 && flags & 16",
        ..byte_range(DIRECT_STEP, "pos", "length")
    },
    Tracepoint {
        meaning: TracepointKind::DirectEnded,
        need: Requirement::IfAvailable,
        filter: " && ret > 0",
        ..byte_range(DIRECT_END, "pos", "ret")
    },
    Tracepoint {
        meaning: TracepointKind::Begun,
        need: Requirement::Without(DIRECT_END),
        filter: " && flags & 1",
        ..byte_range(DIRECT_STEP, "pos", "length")
    },
];

const DIRECT_END: &str = "iomap/iomap_dio_complete";
const DIRECT_STEP: &str = "iomap/iomap_iter";
