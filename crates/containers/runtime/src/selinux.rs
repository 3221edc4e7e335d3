//! Detects SELinux, and builds the process label that `--security-opt label` asks for.
//!
//! By default a container keeps the daemon's label, as in Docker without `--selinux-enabled`.

use std::fs;
use std::path::Path;

use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::io_failed;
use types::Selinux;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SelinuxState {
    Disabled,
    Permissive,
    Enforcing,
}

#[must_use]
pub fn selinux_state() -> SelinuxState {
    match fs::read_to_string("/sys/fs/selinux/enforce") {
        Ok(text) if text.starts_with('1') => SelinuxState::Enforcing,
        Ok(_) => SelinuxState::Permissive,
        Err(_) => SelinuxState::Disabled,
    }
}

/// Returns an empty string if the container keeps the daemon's label. A host without SELinux
/// ignores the options, so that one Compose file serves all hosts.
pub(crate) fn process_label(wanted: &Selinux) -> Result<String, RuntimeError> {
    // `spc_t` asks for no confinement, and not every policy has that type.
    let is_unconfined = wanted.disable || matches!(parts(wanted), ["", "", "" | "spc_t", ""]);
    if is_unconfined || !safefs::has_selinux() {
        return Ok(String::new());
    }

    let path = Path::new("/proc/self/attr/current");
    let own = fs::read_to_string(path)
        .map_err(io_failed("cannot read the daemon's SELinux label", path))?;
    Ok(complete(wanted, &own))
}

fn parts(label: &Selinux) -> [&str; 4] {
    [&label.user, &label.role, &label.kind, &label.level].map(String::as_str)
}

/// Takes the missing parts from `own`. A level can contain colons, and some policies have none.
fn complete(wanted: &Selinux, own: &str) -> String {
    let mut defaults = own.trim_end_matches(['\0', '\n']).splitn(4, ':');
    let filled = parts(wanted).map(|part| {
        let default = defaults.next().unwrap_or_default();
        if part.is_empty() { default } else { part }
    });
    filled.join(":").trim_end_matches(':').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partial_label_is_completed_from_the_daemons() {
        let wanted = Selinux { kind: "web_t".into(), ..Selinux::default() };
        assert_eq!(complete(&wanted, "u:r:t:s0-s0:c0.c9\0"), "u:r:web_t:s0-s0:c0.c9");
        assert_eq!(complete(&wanted, "u:r:t\n"), "u:r:web_t");
        assert_eq!(process_label(&wanted).unwrap().is_empty(), !safefs::has_selinux());
    }
}
