//! Checks of the data path while it is in use.
//!
//! Owns: probes of the paths to peers, packets of strangers, and the conditions that follow.
//! Does not know: what the managers do with a condition.
//! Invariant: a check changes nothing of the data path.

pub(crate) mod conditions;
pub(crate) mod paths;
pub(crate) mod question;
pub(crate) mod strangers;
pub(crate) mod survey;
