//! Loads the default AppArmor profile for containers, which has the rules of Docker's
//! `docker-default`.
//!
//! On a host that lacks the means to load profiles, containers run without one and `info` shows a
//! warning. If the host has them and loading fails, containers don't start, as in Docker.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;

use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::refused;
use parking_lot::Mutex;

/// The state of the default profile on this host. The strings say why it couldn't be loaded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AppArmorStatus {
    /// The kernel doesn't use AppArmor.
    Disabled,
    Loaded,
    /// The kernel has the profile that an earlier daemon loaded.
    Outdated(String),
    /// The host can't load any profile.
    Unavailable(String),
    Failed(String),
}

impl AppArmorStatus {
    /// Loads the profile if necessary. Blocks.
    #[must_use]
    pub fn refresh() -> Self {
        static LOADER: LazyLock<Mutex<Loader>> = LazyLock::new(|| Mutex::new(Loader::of_host()));
        LOADER.lock().refresh()
    }

    /// Predicts the result of [`Self::refresh`] by compiling the profile without loading it.
    #[must_use]
    pub fn dry_run() -> Self {
        Loader::of_host().refresh_with(&["--skip-kernel-load"])
    }

    /// Returns `true` if new containers get the default profile.
    #[must_use]
    pub fn confines(&self) -> bool {
        matches!(self, Self::Loaded | Self::Outdated(_))
    }

    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let (effect, reason) = match self {
            Self::Disabled | Self::Loaded => return None,
            Self::Outdated(reason) => ("the AppArmor profile may be out of date", reason),
            Self::Unavailable(reason) => ("containers run without an AppArmor profile", reason),
            Self::Failed(reason) => ("containers can't start without the AppArmor profile", reason),
        };
        Some(format!("{effect}: {reason}"))
    }

    /// Returns the profile's name, which is empty if containers run without one.
    pub(crate) fn profile(&self) -> Result<&'static str, RuntimeError> {
        if let Self::Failed(reason) = self {
            let problem =
                format!("{reason}: repair AppArmor, or use `--security-opt apparmor=unconfined`");
            return Err(refused("cannot load the default AppArmor profile", problem));
        }
        Ok(if self.confines() { PROFILE_NAME } else { "" })
    }
}

struct Loader {
    /// The directory that holds `sys` and `etc`.
    root: PathBuf,
    parser_dirs: Vec<PathBuf>,
    /// A daemon in a container is often not allowed to load profiles.
    is_in_container: bool,
    /// A loaded profile is replaced once, so that an upgrade's rules reach running containers.
    has_loaded: bool,
}

impl Loader {
    fn of_host() -> Self {
        let path = std::env::var_os("PATH").unwrap_or_default();
        Self {
            root: "/".into(),
            parser_dirs: std::env::split_paths(&path).chain(["/sbin".into()]).collect(),
            is_in_container: std::env::var_os("container").is_some()
                || Path::new("/run/systemd/container").exists(),
            has_loaded: false,
        }
    }

    fn refresh(&mut self) -> AppArmorStatus {
        self.refresh_with(&[])
    }

    fn refresh_with(&mut self, options: &[&str]) -> AppArmorStatus {
        let read = |path: &str| fs::read_to_string(self.root.join(path));
        if !read("sys/module/apparmor/parameters/enabled").is_ok_and(|it| it.starts_with('Y')) {
            return AppArmorStatus::Disabled;
        }

        // The profile may have been unloaded since the last container started.
        let is_present = match read("sys/kernel/security/apparmor/profiles") {
            Ok(profiles) => is_loaded(&profiles),
            Err(error) => {
                return AppArmorStatus::Unavailable(format!(
                    "cannot list the profiles: {error}: mount securityfs at /sys/kernel/security"
                ));
            }
        };
        if is_present && self.has_loaded {
            return AppArmorStatus::Loaded;
        }

        let mut parsers = self.parser_dirs.iter().map(|dir| dir.join("apparmor_parser"));
        let parser = parsers.find(|path| path.exists());
        let loaded = match &parser {
            Some(parser) => load(parser, options, &rules(&self.root.join("etc/apparmor.d"))),
            None => {
                Err(io::Error::other("apparmor_parser is missing: install the apparmor package"))
            }
        };
        self.has_loaded = loaded.is_ok();

        match loaded.map_err(|error| error.to_string()) {
            Ok(()) => AppArmorStatus::Loaded,
            Err(reason) if is_present => AppArmorStatus::Outdated(reason),
            Err(reason) if parser.is_none() || self.is_in_container => {
                AppArmorStatus::Unavailable(reason)
            }
            Err(reason) => AppArmorStatus::Failed(reason),
        }
    }
}

/// `profiles` has one line per profile, such as `NAME (enforce)`.
fn is_loaded(profiles: &str) -> bool {
    profiles.lines().any(|line| line.split(' ').next() == Some(PROFILE_NAME))
}

fn load(parser: &Path, options: &[&str], rules: &str) -> io::Result<()> {
    let mut parser = Command::new(parser)
        .args(["--replace", "--skip-cache"])
        .args(options)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| io::Error::new(error.kind(), format!("apparmor_parser: {error}")))?;
    if let Some(mut stdin) = parser.stdin.take() {
        // If the parser exits early, its own error says more than a broken pipe.
        let _ = stdin.write_all(rules.as_bytes());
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
    // seccomp denies these too, but can't see the arguments of a 32-bit program's `socketcall`.
    text.push_str("  deny network alg,\n  deny network vsock,\n");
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

    /// A host with AppArmor, whose parser is `/bin/true` or `/bin/false` if it has one.
    fn loader(root: &Path, profiles: &str, parser: Option<&str>) -> Loader {
        for (path, text) in [
            ("sys/module/apparmor/parameters/enabled", "Y\n"),
            ("sys/kernel/security/apparmor/profiles", profiles),
        ] {
            fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
            fs::write(root.join(path), text).unwrap();
        }
        if let Some(parser) = parser {
            std::os::unix::fs::symlink(parser, root.join("apparmor_parser")).unwrap();
        }
        let parser_dirs = vec![root.to_owned()];
        Loader { root: root.to_owned(), parser_dirs, is_in_container: false, has_loaded: false }
    }

    #[test]
    fn a_host_without_the_tools_runs_containers_with_a_warning() {
        let dir = tempfile::tempdir().unwrap();
        let status = loader(dir.path(), "", None).refresh();
        assert_eq!(status.profile().unwrap(), "");
        assert!(status.warning().unwrap().contains("install the apparmor package"));
    }

    #[test]
    fn a_profile_that_fails_to_load_stops_the_start() {
        let dir = tempfile::tempdir().unwrap();
        let mut loader = loader(dir.path(), "", Some("/bin/false"));
        assert!(loader.refresh().profile().is_err());

        loader.is_in_container = true;
        assert!(matches!(loader.refresh(), AppArmorStatus::Unavailable(_)));
    }

    #[test]
    fn the_profile_of_an_earlier_daemon_is_replaced_once() {
        let dir = tempfile::tempdir().unwrap();
        let parser = dir.path().join("apparmor_parser");
        let mut loader = loader(dir.path(), "shoal-default (enforce)\n", None);
        let outdated = loader.refresh();
        assert!(outdated.confines() && outdated.warning().is_some(), "{outdated:?}");

        std::os::unix::fs::symlink("/bin/true", &parser).unwrap();
        assert_eq!(loader.refresh(), AppArmorStatus::Loaded);
        fs::remove_file(parser).unwrap();
        assert_eq!(loader.refresh(), AppArmorStatus::Loaded);
    }

    #[test]
    fn a_profile_is_matched_by_its_full_name() {
        assert!(is_loaded("docker-default (enforce)\nshoal-default (enforce)\n"));
        assert!(!is_loaded("shoal-default-2 (enforce)\ndocker-default (enforce)\n"));
    }
}
