//! Validates the settings for user namespaces and other OCI runtimes.

use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use serde::Deserialize;
use types::sandbox::{
    IDS_PER_CONTAINER, OciRuntime, RUNTIMES_MAX, SandboxSettings, is_built_in_runtime,
    is_valid_runtime_name,
};

use super::ConfigFile;

/// An entry of `runtimes`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RuntimeEntry {
    path: PathBuf,
    #[serde(default)]
    runtime_args: Vec<String>,
    /// By default, a program whose name starts with `runsc` is gVisor.
    #[serde(default, deserialize_with = "super::switch::read")]
    gvisor: Option<bool>,
}

/// The shim depends on the runtime's state, log and cgroups being where it expects them.
const RESERVED_OPTIONS: [&str; 7] =
    ["cgroup-manager", "ignore-cgroups", "log", "log-format", "root", "rootless", "systemd-cgroup"];
/// These would take gVisor's traffic past the firewall, or keep its writes from the disk.
const RESERVED_GVISOR_OPTIONS: [&str; 5] =
    ["allow-flag-override", "file-access-mounts", "network", "overlay", "overlay2"];

pub(super) fn settings(file: &ConfigFile) -> Result<SandboxSettings> {
    let mut settings = SandboxSettings {
        userns_remap: file.userns_remap.unwrap_or(false),
        id_pool: file.userns_ids.unwrap_or_default(),
        default_runtime: file.default_runtime.clone().filter(|name| !is_built_in_runtime(name)),
        ..SandboxSettings::default()
    };

    let pool = settings.id_pool;
    let end = u64::from(pool.first) + u64::from(pool.count);
    ensure!(
        pool.first >= IDS_PER_CONTAINER && pool.count >= IDS_PER_CONTAINER && end <= 1 << 31,
        "userns_ids: `first` and `count` must each be at least 65536, and add up to at most \
         2147483648"
    );

    for (name, entry) in file.runtimes.iter().flatten() {
        let runtime = runtime(name, entry).with_context(|| format!("runtimes.{name}"))?;
        settings.runtimes.insert(name.clone(), runtime);
    }
    ensure!(settings.runtimes.len() <= RUNTIMES_MAX, "runtimes: use at most {RUNTIMES_MAX}");

    if let Some(name) = &settings.default_runtime {
        ensure!(settings.runtimes.contains_key(name), "default_runtime: add {name} to `runtimes`");
        ensure!(
            !settings.userns_remap,
            "userns_remap: only the built-in runtime has user namespaces, so remove this setting \
             or default_runtime"
        );
    }
    Ok(settings)
}

fn runtime(name: &str, entry: &RuntimeEntry) -> Result<OciRuntime> {
    ensure!(is_valid_runtime_name(name), "use a name of at most 64 letters, digits, _, . and -");
    ensure!(!is_built_in_runtime(name), "this name means the built-in runtime: choose another");
    let program = entry.path.file_name().unwrap_or_default();
    ensure!(
        !program.is_empty() && (entry.path.is_absolute() || entry.path == program),
        "path: use an absolute path, or the name of a program"
    );

    let is_gvisor = entry.gvisor.unwrap_or(program.as_encoded_bytes().starts_with(b"runsc"));
    for argument in entry.runtime_args.iter().filter(|argument| argument.starts_with('-')) {
        let option = argument.trim_start_matches('-').split('=').next().unwrap_or_default();
        if RESERVED_OPTIONS.contains(&option)
            || is_gvisor && RESERVED_GVISOR_OPTIONS.contains(&option)
        {
            bail!("runtime_args: remove {argument}, because Shoal has to control this option");
        }
    }
    Ok(OciRuntime { path: entry.path.clone(), args: entry.runtime_args.clone(), is_gvisor })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<SandboxSettings> {
        settings(&toml::from_str(text)?)
    }

    #[test]
    fn gvisor_is_recognized_by_its_program() {
        let found = parse(
            "default_runtime = 'runc'\nruntimes.a.path = '/bin/runsc'\nruntimes.b.path = 'crun'",
        )
        .unwrap();
        assert!(found.runtimes["a"].is_gvisor && !found.runtimes["b"].is_gvisor);
        assert_eq!(found.default_runtime, None);
    }

    #[test]
    fn a_wrong_setting_is_named() {
        for text in [
            "userns_ids = {first = 0, count = 65536}",
            "userns_ids = {first = 2147483647, count = 65536}",
            "userns_remap = true\ndefault_runtime = 'a'\nruntimes.a.path = 'crun'",
            "default_runtime = 'crun'",
            "runtimes.runc.path = '/usr/sbin/runc'",
            "runtimes.a.path = 'bin/crun'",
            "runtimes.a = {path = 'crun', runtime_args = ['--systemd-cgroup']}",
            "runtimes.a = {path = 'runsc', runtime_args = ['-network=sandbox']}",
        ] {
            let setting = text.split([' ', '.']).next().unwrap();
            assert!(parse(text).expect_err(text).to_string().starts_with(setting), "{text}");
        }
    }
}
