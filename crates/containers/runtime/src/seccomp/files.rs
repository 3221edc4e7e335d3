//! Saves seccomp filters in the run directory, where shims read them.

use std::path::PathBuf;

use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::{invalid, io_failed, refused};
use types::ContainerSpec;
use types::sandbox::Sandbox;

use super::profile::CompileTarget;
use crate::spec::Isolation;
use crate::{Inner, kernel, seccomp};

/// Returns the path of a container's filter, which is empty if it has none.
pub(crate) fn filter_for(
    inner: &Inner,
    spec: &ContainerSpec,
    sandbox: Sandbox<'_>,
    capabilities: u64,
) -> Result<PathBuf, RuntimeError> {
    if !Isolation::new(spec)?.has_seccomp {
        return Ok(PathBuf::new());
    }

    // Another runtime compiles the profile itself, but ours finds the mistakes in it first.
    let custom = custom_seccomp_profile(spec);
    let compiled = match custom {
        Some(profile) => custom_seccomp_filter(inner, profile, capabilities)?,
        None => default_seccomp_filter(inner, capabilities)?,
    };
    if !matches!(sandbox, Sandbox::Runtime(_)) {
        return Ok(compiled);
    }

    let host = target(capabilities)?;
    let profile = match custom {
        Some(profile) => seccomp::profile::to_oci(profile, host).map_err(wrong_profile)?,
        None => seccomp::oci::default_profile(host.machine, capabilities),
    };
    let _saving = inner.seccomp_filters.lock();
    save(inner, profile.to_string().as_bytes(), "json")
}

fn target(capabilities: u64) -> Result<CompileTarget, RuntimeError> {
    Ok(CompileTarget { machine: machine()?, capabilities, kernel: kernel::release() })
}

fn wrong_profile(problem: String) -> RuntimeError {
    invalid("--security-opt", format!("seccomp profile: {problem}"))
}

/// Returns the path of the compiled filter for these capabilities, and compiles it on first use.
fn default_seccomp_filter(inner: &Inner, capabilities: u64) -> Result<PathBuf, RuntimeError> {
    let mut filters = inner.seccomp_filters.lock();
    if let Some(path) = filters.get(&capabilities) {
        return Ok(path.clone());
    }
    let path = save_filter(inner, &seccomp::compile(machine()?, capabilities))?;
    filters.insert(capabilities, path.clone());
    Ok(path)
}

fn custom_seccomp_profile(spec: &ContainerSpec) -> Option<&[u8]> {
    let own = spec.privileges.as_ref().filter(|own| own.seccomp_mode == "custom")?;
    Some(&own.seccomp_profile)
}

/// Compiles a service's own seccomp profile.
fn custom_seccomp_filter(
    inner: &Inner,
    text: &[u8],
    capabilities: u64,
) -> Result<PathBuf, RuntimeError> {
    let compiled = seccomp::profile::compile(text, target(capabilities)?).map_err(wrong_profile)?;
    if compiled.len() > INSTRUCTIONS_MAX {
        return Err(invalid("--security-opt", "seccomp profile: it has too many rules"));
    }
    // Replicas with the same profile would otherwise write the same temporary file at once.
    let _saving = inner.seccomp_filters.lock();
    save_filter(inner, &compiled)
}

fn machine() -> Result<seccomp::Architecture, RuntimeError> {
    seccomp::Architecture::current().ok_or_else(|| {
        refused(
            "cannot compile the system call filter",
            "this machine's architecture is not supported",
        )
    })
}

fn save_filter(inner: &Inner, program: &[seccomp::Instruction]) -> Result<PathBuf, RuntimeError> {
    save(inner, &seccomp::to_bytes(program), "bpf")
}

fn save(inner: &Inner, bytes: &[u8], extension: &str) -> Result<PathBuf, RuntimeError> {
    // The name includes the content's digest, so a later release never uses an old filter.
    let digest = registry::digest_of(bytes);
    let name = format!("{}.{extension}", &digest["sha256:".len()..][..32]);
    let path = inner.options.run_dir.join(crate::FILTERS_DIR).join(name);
    safefs::write_atomic(&path, bytes)
        .map_err(io_failed("cannot write the system call filter", &path))?;
    Ok(path)
}

/// The kernel's limit for one filter.
const INSTRUCTIONS_MAX: usize = 4_096;
