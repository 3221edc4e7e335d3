//! Loads the default AppArmor profile for containers, which has the rules of Docker's
//! `docker-default`.
//!
//! If the profile cannot be loaded, the node logs that and runs containers without it.

use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Once;

/// Returns the profile's name, and loads it if necessary. The name is empty if the node has no
/// profile.
pub(crate) fn default_profile() -> &'static str {
    let enabled = fs::read_to_string("/sys/module/apparmor/parameters/enabled");
    if !enabled.is_ok_and(|text| text.starts_with('Y')) {
        return "";
    }
    // The profile may have been unloaded since the last container started.
    let prepared = match fs::read_to_string("/sys/kernel/security/apparmor/profiles") {
        Ok(loaded) if is_loaded(&loaded) => Ok(()),
        Ok(_) => load(&rules(Path::new("/etc/apparmor.d"))),
        Err(error) => Err(error),
    };
    let Err(error) = prepared else { return PROFILE_NAME };
    static SAID: Once = Once::new();
    SAID.call_once(|| {
        tracing::warn!(
            %error,
            "containers run without an AppArmor profile: install the apparmor package and mount \
             securityfs at /sys/kernel/security"
        );
    });
    ""
}

/// `profiles` has one line per profile, such as `NAME (enforce)`.
fn is_loaded(profiles: &str) -> bool {
    profiles.lines().any(|line| line.split(' ').next() == Some(PROFILE_NAME))
}

fn load(rules: &str) -> io::Result<()> {
    let mut parser = Command::new("apparmor_parser")
        .args(["--replace", "--skip-cache"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| io::Error::new(error.kind(), format!("apparmor_parser: {error}")))?;
    if let Some(mut stdin) = parser.stdin.take() {
        stdin.write_all(rules.as_bytes())?;
    }
    let ended = parser.wait_with_output()?;
    match ended.status.success() {
        true => Ok(()),
        false => {
            let words = String::from_utf8_lossy(&ended.stderr);
            Err(io::Error::other(format!("apparmor_parser: {}", words.trim())))
        }
    }
}

/// Returns moby's rules (`profiles/apparmor/template.go`), with the includes that this node has.
fn rules(dir: &Path) -> String {
    let has = |name: &str| dir.join(name).exists();
    let mut text = String::new();
    if has("abi/3.0") {
        text.push_str("abi <abi/3.0>,\n");
    }
    text.push_str(match has("tunables/global") {
        true => "#include <tunables/global>\n",
        false => "@{PROC}=/proc/\n",
    });
    text.push_str(&format!(
        "profile {PROFILE_NAME} flags=(attach_disconnected,mediate_deleted) {{\n"
    ));
    if has("abstractions/base") {
        text.push_str("  #include <abstractions/base>\n");
    }
    text.push_str("  network,\n  capability,\n  file,\n  umount,\n");
    text.push_str("  signal (receive) peer=unconfined,\n");
    // Newer kernels use the second label for a process that can't leave its profile.
    for peer in [PROFILE_NAME.to_owned(), format!("{PROFILE_NAME}//&unconfined")] {
        text.push_str(&format!("  signal (send,receive) peer=\"{peer}\",\n"));
        text.push_str(&format!("  ptrace (trace,read,tracedby,readby) peer=\"{peer}\",\n"));
    }
    for (path, access) in DENIED {
        text.push_str(&format!("  deny {path} {access},\n"));
    }
    text.push_str("  deny mount,\n}\n");
    text
}

const PROFILE_NAME: &str = "shoal-default";

/// In `/proc`, a container may write only to its processes and the settings of its own namespaces.
/// In `/sys`, it may write only to its cgroups.
const DENIED: &[(&str, &str)] = &[
    ("@{PROC}/*", "w"),
    (
        concat!(
            "@{PROC}/{[^1-9/],[^1-9/][^0-9/],[^1-9s/][^0-9y/][^0-9s/],",
            "[^1-9/][^0-9/][^0-9/][^0-9/]*}/**"
        ),
        "w",
    ),
    ("@{PROC}/sys/[^k]**", "w"),
    ("@{PROC}/sys/kernel/{?,??,[^s][^h][^m]**}", "w"),
    ("@{PROC}/sysrq-trigger", "rwklx"),
    ("@{PROC}/kcore", "rwklx"),
    ("/sys/[^f]*/**", "wklx"),
    ("/sys/f[^s]*/**", "wklx"),
    ("/sys/fs/[^c]*/**", "wklx"),
    ("/sys/fs/c[^g]*/**", "wklx"),
    ("/sys/fs/cg[^r]*/**", "wklx"),
    ("/sys/firmware/**", "rwklx"),
    ("/sys/devices/virtual/powercap/**", "rwklx"),
    ("/sys/kernel/security/**", "rwklx"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_profile_includes_only_what_the_node_has() {
        let dir = tempfile::tempdir().unwrap();
        let bare = rules(dir.path());
        assert!(bare.starts_with("@{PROC}=/proc/\nprofile shoal-default "), "{bare}");
        assert!(!bare.contains("include") && !bare.contains("abi <"), "{bare}");
        for name in ["abi/3.0", "tunables/global", "abstractions/base"] {
            fs::create_dir_all(dir.path().join(name)).unwrap();
        }
        let whole = rules(dir.path());
        assert!(whole.starts_with("abi <abi/3.0>,\n#include <tunables/global>\n"), "{whole}");
        assert!(whole.contains("  #include <abstractions/base>\n"), "{whole}");
        assert!(whole.contains("  deny @{PROC}/sys/[^k]** w,\n") && whole.ends_with("}\n"));
    }

    #[test]
    fn a_profile_is_matched_by_its_full_name() {
        assert!(is_loaded("docker-default (enforce)\nshoal-default (enforce)\n"));
        assert!(!is_loaded("shoal-default-2 (enforce)\ndocker-default (enforce)\n"));
    }
}
