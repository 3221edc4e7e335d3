//! The invariants that the simulation checks, one per file. A violation is returned as a sentence
//! that names the object concerned.

mod backwards;
mod converged;
mod floors;
mod jobs;
mod lost_service;
mod slots;
mod twice;

pub(crate) use backwards::Backwards;
pub(crate) use converged::{check_converged, check_updates};
pub(crate) use floors::Floors;
pub(crate) use jobs::check_jobs;
pub(crate) use lost_service::check_services;
pub(crate) use slots::{check_running, check_slots};
pub(crate) use twice::Twice;
