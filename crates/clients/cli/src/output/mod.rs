//! Output formatting: tables, templates, progress and human-readable amounts. Where Docker has the
//! same output, it matches exactly.

pub(crate) mod board;
pub(crate) mod human;
mod list;
pub(crate) mod ports;
pub(crate) mod pretty;
pub(crate) mod status;
pub(crate) mod table;
mod template;

pub(crate) use list::{ListLayout, Row, row_of};
pub(crate) use table::align;
pub(crate) use template::Template;

/// Replaces control characters with spaces. Text that quotes a worker, a container or a registry
/// must not be able to control the terminal.
pub(crate) fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}
