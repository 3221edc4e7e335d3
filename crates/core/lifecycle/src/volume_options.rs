//! Decides whether a mount may use an existing volume. A node applies this rule to each task, and
//! the plan of an import applies it beforehand.

use types::Labels;

/// The driver that a volume has, or that a mount asks for.
#[derive(Clone, Copy, Debug)]
pub struct VolumeDriver<'a> {
    /// It is empty for the `local` driver.
    pub plugin: &'a str,
    pub options: &'a Labels,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeMismatch {
    Driver,
    Options,
}

/// A mount that names neither a plugin nor options accepts any volume.
pub fn check_same_driver(
    wanted: VolumeDriver<'_>,
    existing: VolumeDriver<'_>,
) -> Result<(), VolumeMismatch> {
    if wanted.plugin.is_empty() && wanted.options.is_empty() {
        return Ok(());
    }
    if !types::is_same_plugin(wanted.plugin, existing.plugin) {
        return Err(VolumeMismatch::Driver);
    }
    // A plugin's options may have been given on another node, so they cannot be compared.
    if existing.plugin.is_empty() && wanted.options != existing.options {
        return Err(VolumeMismatch::Options);
    }
    Ok(())
}
