//! Lists the cache for `docker buildx du`, prunes it, and enforces its limits.
//!
//! An entry is a layer or a directory. The least recently used entries go first, and upper layers
//! before lower ones. Removing a layer removes every record that is built on it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;

use buildkit::BuildError;
use buildkit::proto::{PruneRequest, Timestamp, UsageRecord};
use runtime::build::BuildLayer;

use super::{BuildCache, CacheIndex, PRUNED_KEY, Usage};
use crate::Result;

type Filter = Box<dyn Fn(&UsageRecord) -> bool>;

impl BuildCache {
    /// Blocks.
    pub(crate) fn usage(&self, choice: &PruneRequest) -> Result<Vec<UsageRecord>> {
        let is_chosen = parse_filters(choice)?;
        self.measure_dirs();
        Ok(self.entries(&self.index.lock()).into_iter().filter(is_chosen).collect())
    }

    /// Blocks.
    pub(crate) fn prune(&self, choice: &PruneRequest) -> Result<Vec<UsageRecord>> {
        let removed = self.remove(choice, &parse_filters(choice)?);
        {
            let mut index = self.index.lock();
            let since_ns = buildkit::now().ns().saturating_sub(choice.keep_duration as u64);
            index.pruned_ns = index.pruned_ns.max(since_ns);
            index.unsaved.insert(PRUNED_KEY.into());
        }
        self.save().map(|()| removed)
    }

    /// Blocks.
    pub(super) fn enforce_limits(&self) {
        let max_used_space = self.bytes_max.clamp(1, i64::MAX as u64) as i64;
        self.remove(&PruneRequest { max_used_space, ..<_>::default() }, &|_| true);
        let index = &mut *self.index.lock();
        let oldest_kept = |mut times: Vec<u64>, count: usize| {
            times.sort_unstable();
            times.len().checked_sub(count).map_or(0, |at| times[at])
        };
        let since_ns = oldest_kept(
            index.records.values().map(|record| record.usage.used_ns).collect(),
            RECORDS_MAX,
        );
        index.unsaved.extend(
            index
                .records
                .extract_if(.., |_, record| record.usage.used_ns < since_ns)
                .map(|(key, _)| key),
        );
        let contexts = index.dirs.values().filter(|dir| dir.label.mount_id.is_none());
        let since_ns =
            oldest_kept(contexts.map(|dir| dir.label.usage.used_ns).collect(), CONTEXTS_MAX);
        let gone = index.dirs.extract_if(.., |_, dir| {
            let is_old_context = dir.label.mount_id.is_none() && dir.label.usage.used_ns < since_ns;
            !dir.is_in_use() && (is_old_context || dir.label.key.is_empty())
        });
        index.unsaved.extend(gone.map(|(name, _)| name));
    }

    fn remove(
        &self,
        choice: &PruneRequest,
        is_chosen: &dyn Fn(&UsageRecord) -> bool,
    ) -> Vec<UsageRecord> {
        self.measure_dirs();
        let index = &mut *self.index.lock();
        let mut entries = self.entries(index);
        let own_size = |entry: &UsageRecord| if entry.shared { 0 } else { entry.size };
        let mut used: i64 = entries.iter().map(own_size).sum();
        let keep = bytes_to_keep(choice, used, self.runtime.images().free_bytes() as i64);
        let mut gone = BTreeSet::new();
        for entry in entries
            .iter()
            .filter(|entry| !entry.in_use && (choice.all || !entry.shared) && is_chosen(entry))
        {
            if keep.is_none_or(|keep| used > keep) {
                used -= own_size(entry);
                gone.insert(entry.id.as_str());
            }
        }
        let stands_on =
            |layers: &[BuildLayer]| layers.iter().any(|layer| gone.contains(id_of(layer)));
        index.unsaved.extend(
            index
                .records
                .extract_if(.., |_, record| stands_on(record.stack.snapshot.layers()))
                .map(|(key, _)| key),
        );
        index.unsaved.extend(
            index.dirs.extract_if(.., |name, _| gone.contains(name.as_str())).map(|(name, _)| name),
        );
        let left = BTreeSet::from_iter(self.entries(index).into_iter().map(|entry| entry.id));
        entries.retain(|entry| !left.contains(&entry.id));
        entries
    }

    /// Returns the entries in the order of removal.
    fn entries(&self, index: &CacheIndex) -> Vec<UsageRecord> {
        let mut layers: BTreeMap<&str, (&BuildLayer, usize, Usage)> = BTreeMap::new();
        for record in index.records.values() {
            let all = record.stack.snapshot.layers();
            for (height, layer) in (1..).zip(all) {
                let fresh = || {
                    (layer, height, Usage { stored_ns: record.usage.stored_ns, ..Usage::default() })
                };
                let (_, _, usage) = layers.entry(id_of(layer)).or_insert_with(fresh);
                usage.used_ns = usage.used_ns.max(record.usage.used_ns);
                usage.uses = usage.uses.max(record.usage.uses);
                if height == all.len() {
                    usage.description.clone_from(&record.usage.description);
                }
            }
        }
        let busy_ns =
            index.builds.iter().filter_map(Weak::upgrade).map(|build| build.begun_ns).min();
        let of_images = self.runtime.images().layers_of_images();
        let mut entries = Vec::new();
        for (id, (layer, height, usage)) in layers {
            let in_use = busy_ns.is_some_and(|since| usage.used_ns >= since);
            let shared = of_images.contains(&layer.name);
            // A base image doesn't count as cache while it is still in the image store.
            if !shared || !usage.description.is_empty() {
                let entry = usage.entry(id, "regular", self.runtime.images().layer_bytes(layer));
                entries.push((height, UsageRecord { in_use, shared, ..entry }));
            }
        }
        for (name, dir) in &index.dirs {
            let kind =
                if dir.label.mount_id.is_some() { "exec.cachemount" } else { "source.local" };
            let entry = dir.label.usage.entry(name, kind, dir.label.bytes.unwrap_or(0));
            entries.push((0, UsageRecord { mutable: true, in_use: dir.is_in_use(), ..entry }));
        }
        entries.sort_by_key(|(height, entry)| {
            (entry.last_used_at.map(Timestamp::ns), std::cmp::Reverse(*height))
        });
        entries.into_iter().map(|(_, entry)| entry).collect()
    }
}

impl Usage {
    fn entry(&self, id: &str, kind: &str, bytes: u64) -> UsageRecord {
        UsageRecord {
            id: id.to_owned(),
            size: bytes as i64,
            created_at: Some(Timestamp::of_ns(self.stored_ns)),
            last_used_at: Some(Timestamp::of_ns(self.used_ns)),
            usage_count: self.uses as i64,
            description: self.description.clone(),
            record_type: kind.to_owned(),
            ..UsageRecord::default()
        }
    }
}

fn id_of(layer: &BuildLayer) -> &str {
    &layer.name[layer.name.len().saturating_sub(ID_CHARS)..]
}

/// `None` means that no size was requested, so all selected entries are removed.
fn bytes_to_keep(choice: &PruneRequest, used: i64, free: i64) -> Option<i64> {
    let given = |bytes: i64| (bytes > 0).then_some(bytes);
    let for_room = given(choice.min_free_space).map(|wanted| used - (wanted - free).max(0));
    for_room.into_iter().chain(given(choice.max_used_space)).min().max(given(choice.reserved_space))
}

/// An entry is selected if it matches all comma-separated terms of any one filter.
fn parse_filters(choice: &PruneRequest) -> Result<Filter> {
    let terms =
        |text: &String| text.split_terminator(',').map(parse_term).collect::<Result<Vec<_>>>();
    let filters = choice.filter.iter().map(terms).collect::<Result<Vec<_>>>()?;
    let until_ns = (choice.keep_duration > 0)
        .then(|| buildkit::now().ns().saturating_sub(choice.keep_duration as u64));
    Ok(Box::new(move |entry| {
        (until_ns.is_none() || entry.last_used_at.map(Timestamp::ns) < until_ns)
            && (filters.is_empty()
                || filters.iter().any(|terms| terms.iter().all(|holds| holds(entry))))
    }))
}

fn parse_term(text: &str) -> Result<Filter> {
    let cut = |operator| text.split_once(operator).map(|(field, value)| (field, operator, value));
    let (field, operator, value) =
        ["==", "!=", "~="].into_iter().find_map(cut).unwrap_or((text, "==", ""));
    let read: fn(&UsageRecord) -> String = match field {
        "id" => |entry| entry.id.clone(),
        "type" => |entry| entry.record_type.clone(),
        "description" => |entry| entry.description.clone(),
        "inuse" => |entry| entry.in_use.to_string(),
        "mutable" => |entry| entry.mutable.to_string(),
        "immutable" => |entry| (!entry.mutable).to_string(),
        "shared" => |entry| entry.shared.to_string(),
        "private" => |entry| (!entry.shared).to_string(),
        _ => {
            let known = "until, id, type, description, inuse, mutable, immutable, shared, private";
            return Err(format!("invalid filter {field:?}: valid filters are {known}").into());
        }
    };
    let value = Some(value.trim_matches('"'))
        .filter(|value| !value.is_empty())
        .unwrap_or("true")
        .to_owned();
    if operator == "~=" {
        let pattern = regex_lite::Regex::new(&value)
            .map_err(|error| BuildError::new(error).with_step("invalid filter"))?;
        return Ok(Box::new(move |entry| pattern.is_match(&read(entry))));
    }
    Ok(Box::new(move |entry| (read(entry) == value) == (operator == "==")))
}

const ID_CHARS: usize = 25;
/// Records and context digests are kept in memory, at a few kB and up to 60 MB each.
const RECORDS_MAX: usize = 10_000;
const CONTEXTS_MAX: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_wins_over_both_limits() {
        let keep = |reserved_space, max_used_space, min_free_space| {
            bytes_to_keep(
                &PruneRequest { reserved_space, max_used_space, min_free_space, ..<_>::default() },
                100,
                10,
            )
        };
        assert_eq!(keep(0, 0, 0), None);
        assert_eq!(
            [keep(5, 0, 0), keep(0, 60, 0), keep(0, 0, 5), keep(0, 90, 40), keep(80, 60, 40)],
            [5, 60, 100, 70, 80].map(Some)
        );
    }

    #[test]
    fn filters_choose_by_field_and_age() {
        let entry = Usage::new("[2/2] RUN make").entry("abc", "regular", 1);
        let holds = |filter: &str, keep_duration| {
            parse_filters(&PruneRequest {
                filter: vec![filter.into()],
                keep_duration,
                ..<_>::default()
            })
            .map(|holds| holds(&entry))
        };
        for filter in
            ["", "type==regular,private", "id~=^ab", "shared==false", "type!=\"source.local\""]
        {
            assert_eq!(
                (holds(filter, 0), holds(filter, 1 << 50)),
                (Ok(true), Ok(false)),
                "{filter}"
            );
        }
        assert_eq!(holds("type==regular,shared", 0), Ok(false));
        assert!(holds("colour==red", 0).unwrap_err().message.contains("colour"));
    }
}
