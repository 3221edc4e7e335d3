//! The invariants that the simulation checks, one per file. A violation is returned as a sentence
//! that names the object concerned.

mod at_most_once;
mod availability;
mod converged;
mod holds;
mod jobs;
mod lost_service;
mod monotonic;
mod slot_records;
mod slots;

pub(crate) use at_most_once::AtMostOnceCheck;
pub(crate) use availability::AvailabilityCheck;
pub(crate) use converged::{check_converged, check_updates};
pub(crate) use holds::HoldCheck;
pub(crate) use jobs::check_jobs;
pub(crate) use lost_service::check_services;
pub(crate) use monotonic::MonotonicCheck;
pub(crate) use slot_records::check_slot_records;
pub(crate) use slots::{check_running, check_slots};
