//! Looks labels up in the table, and validates their values with it.
//!
//! Rules that involve an object's other settings are checked where the label is read.

use super::definition::Strictness;
use super::table::TABLE;
use super::{Label, LabelObject};
use crate::{Fault, Labels};

/// Every label, in the order of the reference.
pub fn all() -> impl Iterator<Item = &'static Label> + Clone {
    TABLE.iter()
}

/// The labels that users can set on an object.
pub fn settable_on(object: LabelObject) -> impl Iterator<Item = &'static Label> + Clone {
    all().filter(move |label| label.objects.contains(&object) && !label.is_reserved())
}

#[must_use]
pub fn find(key: &str) -> Option<&'static Label> {
    // This is called for every label of a spec, and most aren't Shoal's.
    key.strip_prefix(super::PREFIX)?;
    all().find(|label| key == label.name || label.is_prefix() && key.starts_with(label.name))
}

/// Rejects an invalid value, unless the object had it already.
pub fn check_changed(object: LabelObject, labels: &Labels, stored: &Labels) -> Result<(), Fault> {
    check_where(object, labels, |label| {
        label.strictness != Strictness::Ignored && labels.get(label.name) != stored.get(label.name)
    })
}

/// Rejects the values that no stored spec may have.
pub(super) fn check_for_store(object: LabelObject, labels: &Labels) -> Result<(), Fault> {
    check_where(object, labels, |label| label.strictness == Strictness::RejectedByStore)
}

/// Rejects a cluster's setting that is invalid. The error names the option of `swarm update`.
pub(crate) fn check_cluster(labels: &Labels) -> Result<(), Fault> {
    for (label, value) in known(LabelObject::Cluster, labels) {
        label.check(value).map_err(|message| Fault::invalid(label.flag, message))?;
    }
    Ok(())
}

fn check_where(
    object: LabelObject,
    labels: &Labels,
    is_wanted: impl Fn(&Label) -> bool,
) -> Result<(), Fault> {
    known(object, labels).filter(|(label, _)| is_wanted(label)).try_for_each(|(label, value)| {
        label.check(value).map_err(|message| Fault::invalid(label.name, message))
    })
}

/// The labels that have a meaning on this object, with their values.
fn known(object: LabelObject, labels: &Labels) -> impl Iterator<Item = (&'static Label, &str)> {
    let found = labels.iter().filter_map(|(key, value)| Some((find(key)?, value.as_str())));
    found.filter(move |(label, _)| label.objects.contains(&object))
}
