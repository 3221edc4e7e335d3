//! Differences between two trees, so that a sync does not send every name again.

use std::collections::HashMap;
use std::io;

use prost::Message;

use crate::blocks::hash;
use crate::frame::{CopyState, PatchStep, SyncHeader, TreePatch};
use crate::listing::ENTRIES_MAX;
use crate::{FileTree, TreeEntry, invalid_data};

impl TreePatch {
    /// `None` if so much has changed that the whole tree has to be sent.
    pub(crate) fn between(old: &FileTree, new: &FileTree, head: SyncHeader) -> Option<Self> {
        let mut by_object: Option<HashMap<u64, usize>> = None;
        let mut is_used = vec![false; old.entries.len()];
        let mut steps = Vec::new();
        let mut step = PatchStep::default();
        let mut next = 0;
        let mut bytes = 0;
        for entry in &new.entries {
            let fits = |at: &usize| {
                old.entries.get(*at).is_some_and(|old| is_same(old, entry)) && !is_used[*at]
            };
            let found = Some(next).filter(fits).or_else(|| {
                let index = || old.entries.iter().map(|old| old.object).zip(0..).collect();
                by_object.get_or_insert_with(index).get(&entry.object).copied().filter(fits)
            });
            let Some(at) = found else {
                bytes += entry.encoded_len() + 4;
                if bytes > PATCH_BYTES_MAX {
                    return None;
                }
                step.entries.push(entry.clone());
                continue;
            };
            let shift = entry.parent.wrapping_sub(old.entries[at].parent);
            if (step.from + step.count, step.shift) != (at as u32, shift)
                || !step.entries.is_empty()
            {
                let fresh = PatchStep { from: at as u32, shift, ..PatchStep::default() };
                steps.push(std::mem::replace(&mut step, fresh));
            }
            step.count += 1;
            is_used[at] = true;
            next = at + 1;
        }
        steps.push(step);
        let patch = Self { head, steps, checksum: checksum(new) };
        (patch.encoded_len() <= PATCH_BYTES_MAX).then_some(patch)
    }

    pub(crate) fn apply(self, old: &FileTree) -> io::Result<CopyState> {
        // No entry may be used twice, so that a small patch cannot make a huge tree.
        let mut is_used = vec![false; old.entries.len()];
        let mut entries = Vec::with_capacity(old.entries.len());
        let mismatch = || invalid_data("a patch does not match the previous tree");
        for step in self.steps {
            for at in (step.from as usize..).take(step.count as usize) {
                let entry = old.entries.get(at).filter(|_| !is_used[at]).ok_or_else(mismatch)?;
                let parent = entry.parent.wrapping_add(step.shift);
                entries.push(TreeEntry { parent, ..entry.clone() });
                is_used[at] = true;
            }
            entries.extend(step.entries);
        }
        let tree = FileTree { entries };
        if tree.entries.len() > ENTRIES_MAX || checksum(&tree) != self.checksum {
            return Err(mismatch());
        }
        Ok(CopyState { head: self.head, tree })
    }
}

/// Compares everything except the index of the parent.
fn is_same(old: &TreeEntry, new: &TreeEntry) -> bool {
    let numbers = |entry: &TreeEntry| {
        let TreeEntry { object, mode, uid, gid, modified_s, modified_ns, size, device, .. } =
            *entry;
        (object, mode, uid, gid, modified_s, modified_ns, size, device)
    };
    numbers(old) == numbers(new)
        && (&old.name, &old.target, &old.attributes) == (&new.name, &new.target, &new.attributes)
}

fn checksum(tree: &FileTree) -> u64 {
    hash(0, &tree.encode_to_vec())
}

/// Below the limit for frames without a tree.
const PATCH_BYTES_MAX: usize = 3 * 1024 * 1024;
