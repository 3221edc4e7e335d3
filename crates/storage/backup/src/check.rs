//! Reads packs back from the target, and compares them with their names, which are their hashes.

use std::collections::BTreeSet;
use std::io;

use crate::crypto::{ContentId, random};
use crate::index::{Index, pack_path};
use crate::target::unless_missing;
use crate::{CancelCheck, Repository, parallel};

/// A sample is a twentieth of the packs, but small backups are read in full.
const SAMPLE_DIVISOR: u64 = 20;
const SAMPLE_BYTES_MIN: u64 = 256 * 1024 * 1024;

/// Picks packs at random, so that successive backups cover all of them.
pub(crate) fn sample(
    index: &Index,
    packs: &BTreeSet<ContentId>,
) -> io::Result<BTreeSet<ContentId>> {
    let size = |pack: &ContentId| index.sizes.get(pack).copied().unwrap_or(0);
    let budget = (packs.iter().map(size).sum::<u64>() / SAMPLE_DIVISOR).max(SAMPLE_BYTES_MIN);
    let seed = random::<16>()?;
    let mut shuffled: Vec<ContentId> = packs.iter().copied().collect();
    shuffled.sort_by_cached_key(|pack| ContentId::of(&[&seed[..], &pack.0].concat()));
    let mut taken = 0;
    let fits = |pack: &ContentId| {
        let has_room = taken < budget;
        taken += size(pack);
        has_room
    };
    Ok(shuffled.into_iter().take_while(fits).collect())
}

/// Returns the packs that are missing or changed.
pub(crate) fn find_damaged(
    repository: &Repository,
    packs: &BTreeSet<ContentId>,
    proceed: CancelCheck<'_>,
) -> io::Result<Vec<ContentId>> {
    let packs: Vec<ContentId> = packs.iter().copied().collect();
    let damaged = parallel::map(&packs, |pack| {
        proceed()?;
        let bytes = unless_missing(repository.target.get_uncached(&pack_path(*pack)))?;
        Ok(bytes.is_none_or(|bytes| ContentId::of(&bytes) != *pack).then_some(*pack))
    })?;
    Ok(damaged.into_iter().flatten().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_backups_are_read_in_full_and_large_ones_in_changing_parts() {
        let sampled = |count: u32| {
            let packs: BTreeSet<ContentId> =
                (0..count).map(|at| ContentId::of(&at.to_le_bytes())).collect();
            let mut index = Index::default();
            index.sizes = packs.iter().map(|pack| (*pack, 16 << 20)).collect();
            sample(&index, &packs).unwrap()
        };
        assert_eq!([16, 100, 2_000].map(|count| sampled(count).len()), [16, 16, 100]);
        assert_ne!(sampled(2_000), sampled(2_000));
    }
}
