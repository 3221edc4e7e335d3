//! Builds a container's OCI configuration from the user's settings, the image's configuration and
//! Docker's defaults.
//!
//! The user and the working directory are resolved later by the shim, which can see the image's
//! files. The seccomp filter is not included, because it is compiled once for many containers.

pub(crate) mod docker_paths;
mod health;
mod isolation;
mod limits;
pub(crate) mod mounts;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use interfaces::runtime::{ContainerConfig, RuntimeError};
use interfaces::runtime_errors::invalid;
use registry::{ExecutionConfig, ImageConfig};
use shim::launch::{HealthCheckConfig, ImageMount, SharedSource, VolumeSetup};
use shim::oci::{OciConfig, OciProcess, OciRoot};

pub(crate) use self::docker_paths::LOG_LINKS_DIR;
pub(crate) use self::isolation::{APPARMOR, Isolation, console_rule, find_devices};
pub use self::isolation::{MASKED_PATHS, READONLY_PATHS};
pub use self::limits::ResourceLimits;
pub(crate) use self::mounts::{MountPlan, MountSources, all_mounts, clean_path};
use crate::capability;

/// The container's main process, with the image's defaults filled in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ProcessConfig {
    pub(crate) args: Vec<String>,
    pub(crate) env: Vec<String>,
    pub(crate) workdir: PathBuf,
    pub(crate) user: String,
    pub(crate) stop_signal: i32,
    /// A bit set.
    pub(crate) capabilities: u64,
    /// The paths of the image's `VOLUME` instructions.
    pub(crate) volumes: Vec<PathBuf>,
    pub(crate) health: Option<HealthCheckConfig>,
}

/// The paths and host features that the configuration depends on.
#[derive(Clone, Debug)]
pub(crate) struct SpecContext<'a> {
    /// Directory of the container.
    pub(crate) dir: &'a Path,
    pub(crate) cgroup: &'a Path,
    /// `true` if this machine can limit swap.
    pub(crate) swap_limit: bool,
    /// `true` on cgroup v2.
    pub(crate) unified: bool,
}

/// The OCI configuration, and the preparation that its mounts need.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ResolvedSpec {
    pub(crate) config: OciConfig,
    pub(crate) volumes: Vec<VolumeSetup>,
    pub(crate) images: Vec<ImageMount>,
    pub(crate) shared: Vec<SharedSource>,
}

/// Fills in the image's defaults, following Docker's rules.
pub(crate) fn resolve_process(
    config: &ContainerConfig,
    image: &ImageConfig,
) -> Result<ProcessConfig, RuntimeError> {
    let spec = &config.spec;
    let defaults = image.config.clone().unwrap_or_default();
    let args = command_line(config, &defaults);
    if args.is_empty() {
        return Err(invalid("command", "no command specified by the image or the service"));
    }
    for (field, texts) in [("command", &args), ("env", &spec.env)] {
        if texts.iter().any(|text| text.contains('\0')) {
            return Err(invalid(field, "contains a NUL byte"));
        }
    }
    let first = |own: &str, image: Option<String>| match own.is_empty() {
        true => image.unwrap_or_default(),
        false => own.to_owned(),
    };
    let workdir = PathBuf::from(match first(&spec.workdir, defaults.working_dir.clone()) {
        dir if dir.is_empty() => "/".to_owned(),
        dir => dir,
    });
    if !workdir.is_absolute() {
        return Err(invalid("workdir", format!("{} is not absolute", workdir.display())));
    }
    let stop = match first(&spec.stop_signal, defaults.stop_signal.clone()) {
        signal if signal.is_empty() => "SIGTERM".to_owned(),
        signal => signal,
    };
    let capabilities = match spec.host.privileged {
        true => capability::resolve(&["ALL".into()], &[]),
        false => capability::resolve(&spec.cap_add, &spec.cap_drop),
    };
    Ok(ProcessConfig {
        capabilities: capabilities
            .map_err(|name| invalid("capabilities", format!("{name:?} is not a capability")))?,
        env: environment(config, &defaults),
        args,
        workdir,
        health: health::resolve(
            spec.healthcheck.as_ref(),
            defaults.healthcheck.as_ref(),
            defaults.shell.as_deref().unwrap_or_default(),
        ),
        volumes: defaults.volumes.into_iter().flatten().map(|(path, _)| path).collect(),
        user: first(&spec.user, defaults.user),
        stop_signal: types::signal_number(&stop)
            .ok_or_else(|| invalid("stop_signal", format!("{stop:?} is not a signal")))?,
    })
}

/// Returns `true` for `[""]`, with which an image or a request removes the entrypoint that it would
/// inherit.
#[must_use]
pub fn is_cleared_entrypoint(entrypoint: &[String]) -> bool {
    entrypoint == [""]
}

fn command_line(config: &ContainerConfig, defaults: &ExecutionConfig) -> Vec<String> {
    let own_command = !config.spec.command.is_empty();
    let mut line = if own_command {
        config.spec.command.clone()
    } else {
        defaults.entrypoint.clone().unwrap_or_default()
    };
    if is_cleared_entrypoint(&line) {
        line.clear();
    }
    if own_command || !config.spec.args.is_empty() {
        line.extend(config.spec.args.iter().cloned());
    } else {
        line.extend(defaults.cmd.clone().unwrap_or_default());
    }
    line
}

fn environment(config: &ContainerConfig, defaults: &ExecutionConfig) -> Vec<String> {
    let mut base = vec![DEFAULT_PATH.to_owned(), format!("HOSTNAME={}", config.spec.hostname)];
    // Docker sets this too. Programs use it to look up the terminal's capabilities.
    base.extend(config.spec.tty.then(|| "TERM=xterm".to_owned()));
    let image = defaults.env.iter().flatten().cloned();
    let own = config.env.iter().chain(&config.spec.env).cloned();
    merge_environment(base.into_iter().chain(image).chain(own))
}

/// A later entry replaces an earlier one with the same name. A name without a value removes the
/// variable.
pub(crate) fn merge_environment(entries: impl Iterator<Item = String>) -> Vec<String> {
    let mut order: Vec<String> = Vec::new();
    let mut values: BTreeMap<String, Option<String>> = BTreeMap::new();
    for entry in entries {
        let (key, value) = match entry.split_once('=') {
            Some((key, value)) => (key.to_owned(), Some(value.to_owned())),
            None => (entry, None),
        };
        if key.is_empty() {
            continue;
        }
        if !values.contains_key(&key) {
            order.push(key.clone());
        }
        values.insert(key, value);
    }
    order
        .into_iter()
        .filter_map(|key| {
            let value = values.get(&key)?.as_ref()?;
            Some(format!("{key}={value}"))
        })
        .collect()
}

/// Builds the configuration that the shim then completes.
pub(crate) fn build_spec(
    config: &ContainerConfig,
    program: &ProcessConfig,
    context: &SpecContext<'_>,
    mounts: MountPlan,
) -> Result<ResolvedSpec, RuntimeError> {
    let spec = &config.spec;
    let confinement = Isolation::new(spec)?;
    let process = OciProcess {
        terminal: spec.tty,
        args: program.args.clone(),
        env: program.env.clone(),
        cwd: program.workdir.clone(),
        capabilities: Some(capability::to_oci_sets(program.capabilities)),
        rlimits: limits::rlimits(&spec.ulimits),
        no_new_privileges: confinement.no_new_privileges,
        oom_score_adj: Some(i32::try_from(spec.oom_score_adj).unwrap_or_default()),
        apparmor_profile: confinement.apparmor()?,
        selinux_label: confinement.selinux.clone(),
        ..OciProcess::default()
    };
    let own_names = spec.host.uts_mode != "host";
    let config = OciConfig {
        oci_version: "1.0.2".into(),
        root: OciRoot { path: context.dir.join(shim::files::ROOTFS), readonly: spec.read_only },
        hostname: if own_names { spec.hostname.clone() } else { String::new() },
        process,
        mounts: mounts::all_mounts(config, context.dir, &mounts),
        linux: confinement.linux(config, context, &mounts)?,
        ..OciConfig::default()
    };
    let MountPlan { volumes, images, shared, .. } = mounts;
    Ok(ResolvedSpec { config, volumes, images, shared })
}

const DEFAULT_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

#[cfg(test)]
mod tests {
    use types::ContainerSpec;

    use super::*;

    fn with(spec: ContainerSpec) -> ContainerConfig {
        ContainerConfig { spec, ..ContainerConfig::default() }
    }

    fn image(entrypoint: &[&str], cmd: &[&str]) -> ImageConfig {
        let list = |texts: &[&str]| Some(texts.iter().map(|t| (*t).to_owned()).collect());
        ImageConfig {
            config: Some(ExecutionConfig {
                user: Some("app".into()),
                env: list(&["PATH=/bin", "A=1", "B=2"]),
                entrypoint: list(entrypoint),
                cmd: list(cmd),
                working_dir: Some("/srv".into()),
                stop_signal: Some("SIGQUIT".into()),
                volumes: None,
                healthcheck: None,
                shell: None,
            }),
            ..ImageConfig::default()
        }
    }

    #[test]
    fn command_lines_follow_dockers_rules() {
        let cases: [[&[&str]; 4]; 9] = [
            [&["ep"], &[], &[], &["ep", "cmd"]],
            [&["ep"], &[], &["x"], &["ep", "x"]],
            [&["ep"], &["own"], &[], &["own"]],
            [&["ep"], &["own"], &["x"], &["own", "x"]],
            [&["ep"], &[""], &["x"], &["x"]],
            [&[""], &[], &[], &["cmd"]],
            [&[""], &[], &["x"], &["x"]],
            [&[""], &["own"], &[], &["own"]],
            [&[""], &[""], &["x"], &["x"]],
        ];
        for [entrypoint, command, args, expected] in cases {
            let list = |texts: &[&str]| texts.iter().map(|t| (*t).to_owned()).collect();
            let config = with(ContainerSpec {
                command: list(command),
                args: list(args),
                ..ContainerSpec::default()
            });
            let process = resolve_process(&config, &image(entrypoint, &["cmd"])).unwrap();
            assert_eq!(process.args, expected);
        }
    }

    #[test]
    fn the_service_wins_over_the_image() {
        let image = image(&["ep"], &[]);
        let process = resolve_process(&ContainerConfig::default(), &image).unwrap();
        assert_eq!((process.user.as_str(), process.stop_signal), ("app", libc::SIGQUIT));
        assert_eq!(process.workdir, Path::new("/srv"));
        let config = with(ContainerSpec {
            env: vec!["B=3".into(), "A".into(), "C=a=b".into()],
            user: "0".into(),
            workdir: "/w".into(),
            stop_signal: "int".into(),
            hostname: "h".into(),
            ..ContainerSpec::default()
        });
        let process = resolve_process(&config, &image).unwrap();
        assert_eq!(process.env, ["PATH=/bin", "HOSTNAME=h", "B=3", "C=a=b"]);
        assert_eq!((process.user.as_str(), process.stop_signal), ("0", libc::SIGINT));
        assert_eq!(process.workdir, Path::new("/w"));
    }

    #[test]
    fn bad_values_name_their_field() {
        let cases: [(&str, ContainerSpec); 3] = [
            ("stop_signal", ContainerSpec { stop_signal: "NOPE".into(), ..Default::default() }),
            ("workdir", ContainerSpec { workdir: "rel".into(), ..Default::default() }),
            ("command", ContainerSpec { args: vec!["a\0b".into()], ..Default::default() }),
        ];
        for (name, spec) in cases {
            match resolve_process(&with(spec), &image(&["ep"], &[])) {
                Err(RuntimeError::Invalid { field, .. }) => assert_eq!(field, name),
                other => panic!("{name}: {other:?}"),
            }
        }
        let empty = resolve_process(&ContainerConfig::default(), &ImageConfig::default());
        assert!(matches!(empty, Err(RuntimeError::Invalid { field: "command", .. })));
    }
}
