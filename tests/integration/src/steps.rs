//! Steps that several cluster tests share. Unlike the rest of the harness, most of them panic when
//! they fail, as the test itself would.

#![allow(clippy::unwrap_used)]

pub mod advice;
pub mod backups;
pub mod busybox;
pub mod cli;
pub mod compose;
pub mod delivery;
pub mod faults;
pub mod floating_ip;
pub mod images;
pub mod login;
pub mod metrics;
pub mod own_ca;
pub mod ports;
pub mod sites;
pub mod web;
