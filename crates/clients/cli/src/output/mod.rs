//! What is printed: tables, templates, and amounts for people.
//!
//! Owns: the forms. Does not know: objects of the cluster; rows come from the commands.
//! Invariant: what is written equals docker's, character by character, where docker has it.

pub(crate) mod board;
pub(crate) mod human;
mod list;
pub(crate) mod ports;
pub(crate) mod pretty;
pub(crate) mod status;
pub(crate) mod table;
mod template;

pub(crate) use list::{List, Row, row_of};
pub(crate) use table::align;
pub(crate) use template::Template;
