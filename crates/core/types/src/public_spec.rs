//! Lists the parts of a spec that every role may see.
//!
//! Any free text can have a password in it, as in `--pre-deploy "migrate $PW"`. So these functions
//! copy the fields that they name, and a new field stays hidden until someone adds it here.

use std::collections::BTreeMap;

use crate::{
    ContainerSpec, Healthcheck, Labels, LogDriver, Mount, NetworkAttachment, ServiceSpec, TaskSpec,
    VolumeDriver, VolumeOptions, labels,
};

/// Replaces a value that must not be shown.
pub const HIDDEN: &str = "<hidden>";

/// Shoal's labels whose values are names, numbers or schedules. Switches and durations are shown
/// too.
const SHOWN_LABELS: &[&str] = &[
    labels::BACKUP_KEEP,
    labels::BACKUP_SCHEDULE,
    labels::DEPENDS_ON,
    labels::HTTP,
    labels::HTTP_ALLOW,
    labels::HTTP_CERT,
    labels::HTTP_PRIORITY,
    labels::HTTP_PROTOCOL,
    labels::KEEP_FINISHED,
    labels::LEAVE_DATA,
    labels::RUNTIME,
    labels::SCALE,
    labels::SCHEDULE,
    labels::STACK_RULES,
    labels::TIME_ZONE,
    labels::VERIFY_SCHEDULE,
];

/// The labels with which Docker marks the objects of stacks, services and Compose projects.
const SHOWN_PREFIXES: &[&str] = &["com.docker.compose.", "com.docker.stack.", "com.docker.swarm."];

#[must_use]
pub fn service_spec(spec: &ServiceSpec) -> ServiceSpec {
    ServiceSpec {
        name: spec.name.clone(),
        labels: shown_labels(&spec.labels),
        task: task_spec(&spec.task),
        mode: spec.mode,
        update: spec.update.clone(),
        rollback: spec.rollback.clone(),
        endpoint: spec.endpoint.clone(),
        data_sharing: spec.data_sharing.clone(),
    }
}

#[must_use]
pub fn task_spec(spec: &TaskSpec) -> TaskSpec {
    let network = |network: &NetworkAttachment| NetworkAttachment {
        target: network.target.clone(),
        aliases: network.aliases.clone(),
        driver_options: keys_only(&network.driver_options),
        addresses: network.addresses.clone(),
        vips: network.vips.clone(),
    };
    let log_driver = |driver: &LogDriver| LogDriver {
        name: driver.name.clone(),
        options: keys_only(&driver.options),
    };
    TaskSpec {
        container: container_spec(&spec.container),
        resources: spec.resources.clone(),
        restart: spec.restart.clone(),
        placement: spec.placement.clone(),
        networks: spec.networks.iter().map(network).collect(),
        log_driver: spec.log_driver.as_ref().map(log_driver),
        force_update: spec.force_update,
        runtime: spec.runtime,
        absent: spec.absent,
    }
}

fn container_spec(spec: &ContainerSpec) -> ContainerSpec {
    let variable = |variable: &String| match variable.split_once('=') {
        Some((name, _)) => format!("{name}={HIDDEN}"),
        None => variable.clone(),
    };
    ContainerSpec {
        image: spec.image.clone(),
        labels: shown_labels(&spec.labels),
        command: hidden_words(&spec.command),
        args: hidden_words(&spec.args),
        hostname: spec.hostname.clone(),
        env: spec.env.iter().map(variable).collect(),
        workdir: spec.workdir.clone(),
        user: spec.user.clone(),
        groups: spec.groups.clone(),
        read_only: spec.read_only,
        stop_signal: spec.stop_signal.clone(),
        stop_grace: spec.stop_grace,
        cap_add: spec.cap_add.clone(),
        cap_drop: spec.cap_drop.clone(),
        tty: spec.tty,
        open_stdin: spec.open_stdin,
        init: spec.init,
        mounts: spec.mounts.iter().map(mount).collect(),
        healthcheck: spec.healthcheck.as_ref().map(healthcheck),
        hosts: spec.hosts.clone(),
        dns: spec.dns.clone(),
        secrets: spec.secrets.clone(),
        configs: spec.configs.clone(),
        sysctls: spec.sysctls.clone(),
        ulimits: spec.ulimits.clone(),
        oom_score_adj: spec.oom_score_adj,
        privileges: spec.privileges.clone(),
        isolation: spec.isolation.clone(),
        host: spec.host.clone(),
        ..ContainerSpec::default()
    }
}

fn mount(mount: &Mount) -> Mount {
    let driver = |driver: &VolumeDriver| VolumeDriver {
        name: driver.name.clone(),
        options: keys_only(&driver.options),
    };
    let volume = |options: &VolumeOptions| VolumeOptions {
        no_copy: options.no_copy,
        labels: shown_labels(&options.labels),
        driver: options.driver.as_ref().map(driver),
        subpath: options.subpath.clone(),
    };
    Mount {
        kind: mount.kind,
        source: mount.source.clone(),
        target: mount.target.clone(),
        read_only: mount.read_only,
        consistency: mount.consistency.clone(),
        bind: mount.bind.clone(),
        volume: mount.volume.as_ref().map(volume),
        image: mount.image.clone(),
        tmpfs: mount.tmpfs.clone(),
    }
}

/// The first word of a test is its kind, such as `CMD` or `NONE`.
fn healthcheck(check: &Healthcheck) -> Healthcheck {
    let (kind, command) = check.test.split_at(check.test.len().min(1));
    Healthcheck {
        test: [kind, &hidden_words(command)].concat(),
        interval: check.interval,
        timeout: check.timeout,
        retries: check.retries,
        start_period: check.start_period,
        start_interval: check.start_interval,
    }
}

#[must_use]
pub fn is_shown(key: &str) -> bool {
    SHOWN_LABELS.contains(&key)
        || crate::port_access::is_list_label(key)
        || SHOWN_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
        || labels::find(key).is_some_and(|label| !label.takes_text())
}

#[must_use]
pub fn shown_labels(labels: &Labels) -> Labels {
    let shown = |(key, value): (&String, &String)| {
        (key.clone(), if is_shown(key) { value.clone() } else { HIDDEN.to_owned() })
    };
    labels.iter().map(shown).collect()
}

#[must_use]
pub fn keys_only(options: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    options.keys().map(|key| (key.clone(), HIDDEN.to_owned())).collect()
}

fn hidden_words(words: &[String]) -> Vec<String> {
    words.iter().take(1).map(|_| HIDDEN.to_owned()).collect()
}
