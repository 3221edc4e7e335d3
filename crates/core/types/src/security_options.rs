//! Parses `--security-opt` values.

use crate::{Fault, Privileges};

impl Privileges {
    /// Returns `true` if the option turns on `writable-cgroups`. Only standalone containers have
    /// that option, so [`Self::parse`] rejects it.
    #[must_use]
    pub fn is_writable_cgroups(option: &str) -> bool {
        let (key, value) = option.split_once(['=', ':']).unwrap_or((option, ""));
        key == "writable-cgroups" && parse_bool(value) == Some(true)
    }

    /// Parses options in the API's form, where a seccomp profile is inline JSON. The error quotes
    /// an unknown option.
    pub fn parse(options: &[String]) -> Result<Self, Fault> {
        let mut all = Self::default();
        for option in options {
            let wrong = || {
                Fault::invalid("", format!("invalid --security-opt 2: \"{option}\"")).hint(
                    "use no-new-privileges, seccomp=PROFILE, apparmor=PROFILE or label=OPTION",
                )
            };
            // The colon is the older notation, which Compose files still have.
            let (key, value) = option.split_once(['=', ':']).unwrap_or((option, ""));
            match (key, value) {
                ("no-new-privileges", _) => {
                    all.no_new_privileges = parse_bool(value).ok_or_else(wrong)?
                }
                ("writable-cgroups", _) if parse_bool(value) == Some(false) => {}
                _ if Self::is_writable_cgroups(option) => {
                    let message =
                        "writable-cgroups is not supported for services: use --privileged";
                    return Err(Fault::invalid("--security-opt", message));
                }
                ("disable", "") | ("label", "disable") => all.selinux.disable = true,
                (_, "") => return Err(wrong()),
                ("seccomp", _) => {
                    (all.seccomp_mode, all.seccomp_profile) = match value {
                        "unconfined" => (value.into(), Vec::new()),
                        "builtin" => ("default".into(), Vec::new()),
                        profile => ("custom".into(), profile.into()),
                    };
                }
                ("apparmor", _) => {
                    (all.apparmor_mode, all.apparmor_profile) = match value {
                        "unconfined" => ("disabled".into(), String::new()),
                        "docker-default" => ("default".into(), String::new()),
                        profile => ("custom".into(), profile.into()),
                    };
                }
                ("label", _) => match value.split_once(':').ok_or_else(wrong)? {
                    ("user", text) => all.selinux.user = text.into(),
                    ("role", text) => all.selinux.role = text.into(),
                    ("type", text) => all.selinux.kind = text.into(),
                    ("level", text) => all.selinux.level = text.into(),
                    _ => return Err(wrong()),
                },
                _ => return Err(wrong()),
            }
        }
        Ok(all)
    }
}

/// Parses Go's boolean spellings. An option without a value is on.
fn parse_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "" | "1" | "t" | "true" => Some(true),
        "0" | "f" | "false" => Some(false),
        _ => None,
    }
}
