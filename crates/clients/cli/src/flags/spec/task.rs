//! Applies the container options to a service spec.

use base::Nanos;
use types::{FileReference, Healthcheck, LogDriver, Privileges, ServiceSpec};

use super::{insert, set};
use crate::args::task::{Changes, Container, Lists};
use crate::error::CliError;
use crate::flags::mounts::Device;
use crate::flags::secrets::change_variables;

pub(super) fn apply(spec: &mut ServiceSpec, options: &Container) -> Result<(), CliError> {
    let container = &mut spec.task.container;
    set(&mut container.tty, options.tty);
    if options.init.is_some() {
        container.init = options.init;
    }
    set(&mut container.oom_score_adj, options.oom_score_adj);
    set(&mut container.isolation, options.isolation.clone());
    let host = &mut container.host;
    set(&mut host.privileged, options.privileged);
    set(&mut host.shm_size, options.shm_size);
    set(&mut host.pid_mode, options.pid.clone());
    set(&mut host.ipc_mode, options.ipc.clone());
    set(&mut host.uts_mode, options.uts.clone());
    set(&mut host.cpuset_cpus, options.cpuset_cpus.clone());
    set(&mut host.cpuset_mems, options.cpuset_mems.clone());
    set(&mut host.cpu_shares, options.cpu_shares);
    apply_health(&mut container.healthcheck, options)?;
    for option in &options.security_opt {
        apply_security_option(container.privileges.get_or_insert_default(), option)?;
    }
    let resources = &mut spec.task.resources;
    if options.memory_swap.is_some() {
        resources.swap_bytes = options.memory_swap;
    }
    if options.memory_swappiness.is_some() {
        resources.memory_swappiness = options.memory_swappiness;
    }
    if let Some(name) = &options.log_driver {
        spec.task.log_driver = Some(LogDriver { name: name.clone(), ..LogDriver::default() });
    }
    if !options.log_opt.is_empty() {
        let driver = spec.task.log_driver.get_or_insert_default();
        driver.options = options.log_opt.iter().cloned().collect();
    }
    Ok(())
}

fn apply_health(check: &mut Option<Healthcheck>, options: &Container) -> Result<(), CliError> {
    let times = [
        options.health_interval,
        options.health_timeout,
        options.health_start_period,
        options.health_start_interval,
    ]
    .map(|length| length.map(Nanos::from));
    let changes = times.iter().any(Option::is_some)
        || options.health_retries.is_some()
        || options.health_cmd.is_some();
    if options.no_healthcheck {
        if changes {
            let message = "--no-healthcheck conflicts with --health-* options";
            return Err(CliError::usage("--no-healthcheck", message));
        }
        *check = Some(Healthcheck { test: vec!["NONE".into()], ..Healthcheck::default() });
        return Ok(());
    }
    if !changes {
        return Ok(());
    }
    let check = check.get_or_insert_default();
    if check.test.first().is_some_and(|word| word == "NONE") {
        check.test.clear();
    }
    if let Some(command) = &options.health_cmd {
        check.test = match command.is_empty() {
            true => Vec::new(),
            false => vec!["CMD-SHELL".into(), command.clone()],
        };
    }
    let [interval, timeout, start_period, start_interval] = times;
    set(&mut check.interval, interval);
    set(&mut check.timeout, timeout);
    set(&mut check.start_period, start_period);
    set(&mut check.start_interval, start_interval);
    set(&mut check.retries, options.health_retries);
    Ok(())
}

/// Options of `docker run --security-opt`.
fn apply_security_option(privileges: &mut Privileges, option: &str) -> Result<(), CliError> {
    let wrong = |message: String| CliError::usage("--security-opt", message);
    match option.split_once(['=', ':']).unwrap_or((option, "true")) {
        ("no-new-privileges", value) => {
            privileges.no_new_privileges = types::parse_switch(value) != Some(false)
        }
        ("seccomp", "unconfined") => privileges.seccomp_mode = "unconfined".into(),
        ("seccomp", path) => {
            let bytes = std::fs::read(path).map_err(|error| {
                wrong(format!("opening seccomp profile ({path}) failed: {error}"))
            })?;
            let profile =
                base::decode_verbatim(&bytes).map_err(|it| wrong(format!("{path} {it}")))?;
            privileges.seccomp_profile = profile.into_bytes();
            privileges.seccomp_mode = "custom".into();
        }
        ("apparmor", "unconfined") => privileges.apparmor_mode = "disabled".into(),
        ("apparmor", profile) => {
            privileges.apparmor_mode = "custom".into();
            privileges.apparmor_profile = profile.to_owned();
        }
        ("label", "disable") => privileges.selinux.disable = true,
        ("label", part) => match part.split_once(':') {
            Some(("user", value)) => privileges.selinux.user = value.to_owned(),
            Some(("role", value)) => privileges.selinux.role = value.to_owned(),
            Some(("type", value)) => privileges.selinux.kind = value.to_owned(),
            Some(("level", value)) => privileges.selinux.level = value.to_owned(),
            _ => return Err(wrong(format!("invalid --security-opt: {option:?}"))),
        },
        _ => return Err(wrong(format!("invalid --security-opt: {option:?}"))),
    }
    Ok(())
}

pub(super) fn set_lists(spec: &mut ServiceSpec, lists: &Lists) {
    let container = &mut spec.task.container;
    container.mounts.clone_from(&lists.mount);
    container.secrets = lists.secret.iter().map(|secret| secret.file.clone()).collect();
    change_variables(container, &[], &lists.secret);
    container.configs.clone_from(&lists.config);
    container.groups.clone_from(&lists.group);
    container.sysctls = lists.sysctl.iter().cloned().collect();
    container.ulimits.clone_from(&lists.ulimit);
    for device in &lists.device {
        match device {
            Device::Path(mapping) => container.host.devices.push(mapping.clone()),
            Device::Named(request) => container.host.device_requests.push(request.clone()),
        }
    }
    container.host.device_requests.extend(lists.gpus.clone());
    container.host.storage_opt = lists.storage_opt.iter().cloned().collect();
    container.host.device_cgroup_rules.clone_from(&lists.device_cgroup_rule);
}

pub(super) fn update_lists(spec: &mut ServiceSpec, changes: &Changes) {
    let container = &mut spec.task.container;
    let added = |target: &str| changes.mount_add.iter().any(|mount| mount.target == target);
    container
        .mounts
        .retain(|mount| !changes.mount_rm.contains(&mount.target) && !added(&mount.target));
    container.mounts.extend(changes.mount_add.iter().cloned());
    change_variables(container, &changes.secret_rm, &changes.secret_add);
    let secrets: Vec<_> = changes.secret_add.iter().map(|secret| secret.file.clone()).collect();
    change_files(&mut container.secrets, &changes.secret_rm, &secrets);
    change_files(&mut container.configs, &changes.config_rm, &changes.config_add);
    container.groups.retain(|group| !changes.group_rm.contains(group));
    changes.group_add.iter().for_each(|group| insert(&mut container.groups, group.clone()));
    container.sysctls.retain(|name, _| !changes.sysctl_rm.contains(name));
    container.sysctls.extend(changes.sysctl_add.iter().cloned());
    let replaced = |name: &String| changes.ulimit_add.iter().any(|limit| limit.name == *name);
    container
        .ulimits
        .retain(|limit| !changes.ulimit_rm.contains(&limit.name) && !replaced(&limit.name));
    container.ulimits.extend(changes.ulimit_add.iter().cloned());
}

fn change_files(files: &mut Vec<FileReference>, removed: &[String], added: &[FileReference]) {
    let is_added = |file: &FileReference| added.iter().any(|new| new.target == file.target);
    files.retain(|file| !removed.contains(&file.name) && !is_added(file));
    files.extend(added.iter().cloned());
}
