//! Tests of the replicated state, in one binary so that it is linked only once.

#![allow(clippy::unwrap_used)] // test helpers unwrap outside of test functions

mod apply;
mod bind_sources;
mod declare_sharing;
mod force_new_cluster;
mod history;
mod low_disk;
mod port_access;
mod slot_data;
mod subnets;
mod task_counts;
mod timers;
