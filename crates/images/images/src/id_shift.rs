//! Translates the IDs in file metadata between a container's user namespace and the host.
//!
//! The daemon sees the files of such a container, while it runs, with host IDs. Archives must have
//! the IDs that the container sees.

use std::io;

use types::sandbox::IDS_PER_CONTAINER;

use crate::metadata::FileMetadata;

/// The host ID of a container's root. Zero means that the container has the host's IDs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IdShift(pub u32);

const CAPABILITY: &[u8] = b"security.capability";
/// The size of a version 2 capability attribute. Version 3 appends the ID of the root it is for.
const CAPABILITY_V2_BYTES: usize = 20;
/// The last byte of the little-endian first word.
const CAPABILITY_VERSION_BYTE: usize = 3;

const ACL_PREFIX: &[u8] = b"system.posix_acl_";
/// The tags of the entries for a named user and a named group.
const ACL_NAMED_TAGS: [[u8; 2]; 2] = [[2, 0], [8, 0]];

impl IdShift {
    /// Leaves alone the IDs that the container has no name for.
    pub(crate) fn to_container(self, metadata: &mut FileMetadata) {
        if self.0 == 0 {
            return;
        }
        let inside = |id: u32| id.checked_sub(self.0).filter(|id| *id < IDS_PER_CONTAINER);
        let _ = map_ids(metadata, |id| Ok(inside(id).unwrap_or(id)));

        for (_, value) in metadata.xattrs.iter_mut().filter(|(name, _)| name == CAPABILITY) {
            if value.get(CAPABILITY_V2_BYTES..) == Some(&self.0.to_le_bytes()) {
                value.truncate(CAPABILITY_V2_BYTES);
                value[CAPABILITY_VERSION_BYTE] = 2;
            }
        }
    }

    pub(crate) fn to_host(self, metadata: &mut FileMetadata) -> io::Result<()> {
        if self.0 == 0 {
            return Ok(());
        }
        map_ids(metadata, |id| match id < IDS_PER_CONTAINER {
            true => Ok(self.0 + id),
            false => Err(io::Error::other(format!(
                "the container's user namespace has no ID {id}: give the files an owner and group \
                 below 65536"
            ))),
        })?;

        for (_, value) in metadata.xattrs.iter_mut().filter(|(name, _)| name == CAPABILITY) {
            if value.len() == CAPABILITY_V2_BYTES {
                value.extend(self.0.to_le_bytes());
                value[CAPABILITY_VERSION_BYTE] = 3;
            }
        }
        Ok(())
    }
}

/// Maps the owner, the group, and the IDs in access control lists.
fn map_ids(metadata: &mut FileMetadata, map: impl Fn(u32) -> io::Result<u32>) -> io::Result<()> {
    metadata.uid = map(metadata.uid)?;
    metadata.gid = map(metadata.gid)?;

    // A list has a version of four bytes. Each entry has a tag, permissions and an ID.
    for (_, list) in metadata.xattrs.iter_mut().filter(|(name, _)| name.starts_with(ACL_PREFIX)) {
        for entry in list.get_mut(4..).unwrap_or_default().as_chunks_mut::<8>().0 {
            if ACL_NAMED_TAGS.contains(&[entry[0], entry[1]]) {
                let id = u32::from_le_bytes([entry[4], entry[5], entry[6], entry[7]]);
                entry[4..].copy_from_slice(&map(id)?.to_le_bytes());
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use nix::sys::time::TimeSpec;

    use super::*;

    #[test]
    fn ids_survive_the_way_to_the_host_and_back() {
        let acl = [[2, 0, 0, 0], [1, 0, 6, 0], [255; 4], [2, 0, 4, 0], [7, 0, 0, 0]].concat();
        let capability = [&[1, 0, 0, 2][..], &[4; 16]].concat();
        let xattrs =
            vec![(b"system.posix_acl_access".into(), acl), (CAPABILITY.into(), capability)];
        let inside = FileMetadata {
            uid: 0,
            gid: 65_535,
            mode: 0o644,
            modified: TimeSpec::new(0, 0),
            xattrs,
        };
        let shift = IdShift(0x10_0000);

        let mut metadata = inside.clone();
        shift.to_host(&mut metadata).unwrap();
        assert_eq!((metadata.uid, metadata.gid), (0x10_0000, 0x10_ffff));
        assert_eq!(metadata.xattrs[0].1[8..], [255, 255, 255, 255, 2, 0, 4, 0, 7, 0, 0x10, 0]);
        assert_eq!(metadata.xattrs[1].1[20..], [0, 0, 0x10, 0]);

        shift.to_container(&mut metadata);
        assert_eq!(metadata, inside);
        assert!(shift.to_host(&mut FileMetadata { uid: 65_536, ..inside }).is_err());
    }
}
