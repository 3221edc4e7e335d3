//! Parses mount options as mount(8) and the OCI configuration write them.
//!
//! An option that is not a generic flag is passed to the file system, which accepts or rejects it.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use nix::mount::MsFlags;

/// Mount flags and data, parsed from a list of options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountOptions {
    pub flags: MsFlags,
    /// The flags that an option such as `exec` turns off.
    pub cleared: MsFlags,
    /// The propagation flags, in the order in which they were given.
    pub propagation: Vec<MsFlags>,
    /// Submounts are read-only too. This needs Linux 5.12.
    pub recursive_readonly: bool,
    /// The options that are passed to the file system.
    pub data: String,
}

impl MountOptions {
    pub fn parse(words: &[String]) -> Self {
        let mut all = Self {
            flags: MsFlags::empty(),
            cleared: MsFlags::empty(),
            propagation: Vec::new(),
            recursive_readonly: false,
            data: String::new(),
        };
        for word in words {
            if let Some((_, set, flag)) = FLAGS.iter().find(|(name, ..)| name == word) {
                all.flags.set(*flag, *set);
                all.cleared.set(*flag, !*set);
            } else if let Some(flag) = parse_propagation(word) {
                all.propagation.push(flag);
            } else if word == "rro" {
                all.flags.insert(MsFlags::MS_RDONLY);
                all.recursive_readonly = true;
            } else if word != "defaults" {
                if !all.data.is_empty() {
                    all.data.push(',');
                }
                all.data.push_str(word);
            }
        }
        all
    }

    pub fn is_bind(&self) -> bool {
        self.flags.contains(MsFlags::MS_BIND)
    }

    /// Returns the flags that a bind mount only accepts in a second, remounting call.
    pub fn remount_flags(&self) -> MsFlags {
        self.flags - MsFlags::MS_BIND - MsFlags::MS_REC - MsFlags::MS_REMOUNT
    }
}

/// Mounts a file system in this process's mount namespace, with the options of mount(8).
pub fn mount_at(target: &Path, kind: &str, device: &str, words: &[String]) -> io::Result<()> {
    let options = MountOptions::parse(words);
    let given = |text: &str| (!text.is_empty() && text != "none").then(|| text.to_owned());
    let kind = given(kind);
    let data = given(&options.data);
    nix::mount::mount(Some(device), target, kind.as_deref(), options.flags, data.as_deref())?;
    Ok(())
}

/// Changes the flags of a mount. The kernel would lift every restriction that the call doesn't
/// repeat, so this keeps the ones that `cleared` doesn't name.
pub fn remount(mount: &impl AsFd, set: MsFlags, cleared: MsFlags) -> io::Result<()> {
    let current = rustix::fs::fstatvfs(mount)?.f_flag.bits();
    let restrictions = RESTRICTIONS.iter().filter(|(bit, _)| current & bit != 0);
    let restrictions: MsFlags = restrictions.map(|(_, flag)| *flag).collect();

    let none = None::<&str>;
    let keeping = |kept: MsFlags| {
        let flags = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | set | kept;
        nix::mount::mount(none, &crate::fd_path(mount), none, flags, none)
    };
    match keeping(restrictions - cleared) {
        // In a user namespace, the restrictions of the host's mounts are locked.
        Err(nix::Error::EPERM) => Ok(keeping(restrictions)?),
        other => Ok(other?),
    }
}

/// Each restriction's bit in statvfs(3), and its flag in mount(2).
const RESTRICTIONS: [(u64, MsFlags); 5] = [
    (0x1, MsFlags::MS_RDONLY),
    (0x2, MsFlags::MS_NOSUID),
    (0x4, MsFlags::MS_NODEV),
    (0x8, MsFlags::MS_NOEXEC),
    (0x2000, MsFlags::from_bits_retain(nix::libc::MS_NOSYMFOLLOW)),
];

/// Returns the flags for a propagation option such as `shared` or `rslave`.
#[must_use]
pub fn parse_propagation(word: &str) -> Option<MsFlags> {
    let (kind, below) = match word.strip_prefix('r') {
        Some(kind) => (kind, MsFlags::MS_REC),
        None => (word, MsFlags::empty()),
    };
    let kind = match kind {
        "private" => MsFlags::MS_PRIVATE,
        "shared" => MsFlags::MS_SHARED,
        "slave" => MsFlags::MS_SLAVE,
        "unbindable" => MsFlags::MS_UNBINDABLE,
        _ => return None,
    };
    Some(kind | below)
}

/// Each option's name, whether it sets or clears its flag, and the flag.
const FLAGS: &[(&str, bool, MsFlags)] = &[
    ("async", false, MsFlags::MS_SYNCHRONOUS),
    ("atime", false, MsFlags::MS_NOATIME),
    ("bind", true, MsFlags::MS_BIND),
    ("dev", false, MsFlags::MS_NODEV),
    ("diratime", false, MsFlags::MS_NODIRATIME),
    ("dirsync", true, MsFlags::MS_DIRSYNC),
    ("exec", false, MsFlags::MS_NOEXEC),
    ("iversion", true, MsFlags::MS_I_VERSION),
    ("loud", false, MsFlags::MS_SILENT),
    ("mand", true, MsFlags::MS_MANDLOCK),
    ("noatime", true, MsFlags::MS_NOATIME),
    ("nodev", true, MsFlags::MS_NODEV),
    ("nodiratime", true, MsFlags::MS_NODIRATIME),
    ("noexec", true, MsFlags::MS_NOEXEC),
    ("noiversion", false, MsFlags::MS_I_VERSION),
    ("nomand", false, MsFlags::MS_MANDLOCK),
    ("norelatime", false, MsFlags::MS_RELATIME),
    ("nostrictatime", false, MsFlags::MS_STRICTATIME),
    ("nosuid", true, MsFlags::MS_NOSUID),
    ("rbind", true, MsFlags::MS_BIND.union(MsFlags::MS_REC)),
    ("relatime", true, MsFlags::MS_RELATIME),
    ("remount", true, MsFlags::MS_REMOUNT),
    ("ro", true, MsFlags::MS_RDONLY),
    ("rw", false, MsFlags::MS_RDONLY),
    ("silent", true, MsFlags::MS_SILENT),
    ("strictatime", true, MsFlags::MS_STRICTATIME),
    ("suid", false, MsFlags::MS_NOSUID),
    ("sync", true, MsFlags::MS_SYNCHRONOUS),
];

/// A row of this process's mount table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountEntry {
    pub id: u64,
    /// The kernel has resolved every symlink in it.
    pub point: PathBuf,
    /// The mounted directory, as [`origin_of`] names it.
    pub origin: PathBuf,
    /// The type of the file system, such as `ext4` or `fuse.rclone`.
    pub kind: String,
    /// Whether mounts below it propagate to its peers.
    pub is_shared: bool,
}

impl MountEntry {
    /// Returns `true` if a process serves the file system, which stops working when it exits.
    #[must_use]
    pub fn is_fuse(&self) -> bool {
        self.kind.starts_with("fuse")
    }
}

/// Lists this process's mounts, without touching any of their file systems.
pub fn mount_table() -> io::Result<Vec<MountEntry>> {
    let table = std::fs::read("/proc/self/mountinfo")?;
    Ok(table.split(|byte| *byte == b'\n').filter_map(parse_mount_entry).collect())
}

/// Returns `true` if something is mounted at `path`, which may lead through symlinks.
#[must_use]
pub fn is_mounted(path: &Path) -> bool {
    // Only a symlink is followed to its end, because a mount whose server is down would block.
    let resolved = match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) if path.read_link().is_err() => {
            parent.canonicalize().map(|parent| parent.join(name))
        }
        _ => path.canonicalize(),
    };
    let Ok(resolved) = resolved else { return false };
    mount_table().is_ok_and(|table| table.iter().any(|entry| entry.point == resolved))
}

/// Returns a name for a directory that is the same through every bind mount: its device, followed
/// by its path within that file system. `path` must not lead through symlinks.
#[must_use]
pub fn origin_of(table: &[MountEntry], path: &Path) -> PathBuf {
    // Of several mounts on one point, the last is on top.
    let above = table.iter().filter_map(|it| Some((it, path.strip_prefix(&it.point).ok()?)));
    let nearest = above.max_by_key(|(entry, _)| entry.point.components().count());
    nearest.map_or_else(|| path.to_owned(), |(entry, rest)| entry.origin.join(rest))
}

fn parse_mount_entry(line: &[u8]) -> Option<MountEntry> {
    let mut fields = line.split(|byte| *byte == b' ');
    let id = str::from_utf8(fields.next()?).ok()?.parse().ok()?;
    let origin = unescape(&[fields.nth(1)?, b"/", fields.next()?].concat());
    let point = unescape(fields.next()?);
    let mut optional = fields.clone().take_while(|field| *field != b"-");
    let is_shared = optional.any(|field| field.starts_with(b"shared:"));
    let kind = String::from_utf8_lossy(fields.skip_while(|field| *field != b"-").nth(1)?);
    Some(MountEntry { id, point, origin, kind: kind.into_owned(), is_shared })
}

fn unescape(mut escaped: &[u8]) -> PathBuf {
    let mut path = Vec::with_capacity(escaped.len());
    // The kernel writes white space and backslashes as a backslash and three octal digits.
    while let [byte, rest @ ..] = escaped {
        let digits = rest.get(..3).filter(|_| *byte == b'\\');
        let code =
            digits.and_then(|digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok());
        path.push(code.unwrap_or(*byte));
        escaped = if code.is_some() { &rest[3..] } else { rest };
    }
    std::ffi::OsString::from_vec(path).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_has_one_origin_through_all_of_its_mounts() {
        let table = [
            "30 1 8:1 /my\\040data/sub /srv/www rw - ext4 /dev/sda1 rw",
            "1 0 8:1 / / rw - ext4 /dev/sda1 rw",
            "31 1 8:2 / /mnt rw shared:4 - ext4 /dev/sda2 rw",
        ];
        let table = table.map(|line| parse_mount_entry(line.as_bytes()).unwrap());
        assert_eq!(table.each_ref().map(|it| (it.id, it.is_shared))[1..], [(1, false), (31, true)]);
        let origin = |path: &str| origin_of(&table, Path::new(path));

        assert_eq!(origin("/srv/www/a"), origin("/my data/sub/a"));
        assert!(!origin("/mnt/my data").starts_with(origin("/my data")));
    }

    #[test]
    fn options_become_flags_or_file_system_data() {
        let parse = |text: &str| {
            MountOptions::parse(&text.split(',').map(str::to_owned).collect::<Vec<_>>())
        };
        let tmpfs = parse("nosuid,strictatime,mode=755,size=64k,defaults");
        assert_eq!(tmpfs.flags, MsFlags::MS_NOSUID | MsFlags::MS_STRICTATIME);
        assert_eq!((tmpfs.data.as_str(), tmpfs.is_bind()), ("mode=755,size=64k", false));
        let bind = parse("rbind,ro,rprivate,rw,noexec");
        assert!(bind.is_bind());
        assert_eq!(bind.remount_flags(), MsFlags::MS_NOEXEC);
        assert_eq!(bind.propagation, [MsFlags::MS_PRIVATE | MsFlags::MS_REC]);
        assert!(parse("bind,rro").recursive_readonly);
        assert_eq!(parse_propagation("relatime"), None);
    }

    #[test]
    fn the_mount_table_is_unescaped() {
        let line = br"9 1 0:5 / /a\040b\134c rw shared:3 master:1 - fuse.rclone remote: rw";
        let entry = parse_mount_entry(line).unwrap();
        assert_eq!(entry.point, Path::new(r"/a b\c"));
        assert!(entry.is_fuse());
    }

    #[test]
    fn a_mount_is_found_through_symlinks() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/", dir.path().join("root")).unwrap();
        std::os::unix::fs::symlink("/proc", dir.path().join("direct")).unwrap();
        assert!(is_mounted(&dir.path().join("root/proc")));
        assert!(is_mounted(&dir.path().join("direct")));
        assert!(!is_mounted(&dir.path().join("root/proc/sys/kernel/ostype")));
    }
}
