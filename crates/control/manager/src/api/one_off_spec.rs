//! Derives the job of a one-off command from a service. The job has none of the service's names,
//! ports, addresses or routes, so it gets none of its traffic.

use state::Snapshot;
use types::delivery::SECRET_ENV_PREFIX;
use types::one_off::{self, OneOffRequest};
use types::{
    ContainerSpec, ErrorCode, Fault, Healthcheck, Labels, Mount, MountKind, ReplicatedJob,
    RestartCondition, Service, ServiceMode, ServiceSpec, Slot, labels, limits,
};

/// `number` makes the job's name unique.
pub(super) fn job_spec(
    view: &Snapshot,
    service: &Service,
    request: OneOffRequest,
    number: u32,
) -> Result<ServiceSpec, Fault> {
    let source = view.serving_spec(service);
    let mut task = source.task.clone();
    if request.no_volumes {
        task.container.mounts.retain(|mount| !is_named_volume(mount));
    } else {
        check_volumes(view, service, &source)?;
    }

    task.restart.condition = RestartCondition::None;
    for network in &mut task.networks {
        network.aliases.clear();
        network.addresses.clear();
        network.vips.clear();
    }

    // Proxies discover their backends by label, so the service's other labels are left out.
    let mut marks = Labels::from([(one_off::LABEL.to_owned(), source.name.clone())]);
    marks.extend(source.stack().map(|stack| (labels::STACK.to_owned(), stack.to_owned())));
    let container = &mut task.container;
    container.labels.retain(|key, _| key.starts_with("shoal."));
    container.labels.extend(marks.clone());
    container.hostname.clear();
    container.healthcheck =
        Some(Healthcheck { test: vec!["NONE".into()], ..Healthcheck::default() });
    // An empty directory on another node must not stand in for the service's data.
    for bind in container.mounts.iter_mut().filter_map(|mount| mount.bind.as_mut()) {
        bind.create_mountpoint = false;
    }
    apply_request(container, request)?;
    let shared_data = source.labels.get_key_value(labels::SHARED_DATA);
    marks.extend(shared_data.map(|(key, value)| (key.clone(), value.clone())));

    let suffix = format!("-run-{number:08x}");
    let prefix: String = source.name.chars().take(limits::NAME_CHARS_MAX - suffix.len()).collect();
    Ok(ServiceSpec {
        name: format!("{prefix}{suffix}"),
        labels: marks,
        task,
        mode: ServiceMode::ReplicatedJob(ReplicatedJob { max_concurrent: 1, total_completions: 1 }),
        ..ServiceSpec::default()
    })
}

fn apply_request(container: &mut ContainerSpec, request: OneOffRequest) -> Result<(), Fault> {
    if request.cmd.is_empty() {
        return Err(Fault::invalid("Cmd", "specify the command to run"));
    }
    container.args = request.cmd;
    match request.entrypoint.as_deref() {
        None => {}
        Some("") => container.command = std::mem::take(&mut container.args),
        Some(program) => container.command = vec![program.to_owned()],
    }

    // The client's variables override the service's, including those from secrets.
    for name in request.env.iter().filter_map(|entry| entry.split('=').next()) {
        container.labels.remove(&format!("{SECRET_ENV_PREFIX}{name}"));
    }
    container.env.extend(request.env);
    container.tty = request.tty;
    container.open_stdin = request.open_stdin;
    if let Some(user) = request.user {
        container.user = user;
    }
    if let Some(workdir) = request.working_dir {
        container.workdir = workdir;
    }
    Ok(())
}

fn is_named_volume(mount: &Mount) -> bool {
    matches!(mount.kind, MountKind::Volume | MountKind::Cluster) && !mount.source.is_empty()
}

/// Rejects a volume that belongs to one task. On that task's node the command would be a second
/// writer, and on any other it would get an empty volume.
fn check_volumes(view: &Snapshot, service: &Service, spec: &ServiceSpec) -> Result<(), Fault> {
    let container = &spec.task.container;
    let is_exclusive = |mount: &&Mount| {
        view.volumes_named(&mount.source).next().is_some()
            || mount.source.contains("{{")
            || container.isolation_stop().is_some()
            || view.exclusive_csi_mount(spec) == Some(*mount)
            || !spec.mode.is_job()
                && spec.followed_volumes(Slot::Replica(1)).any(|(name, _)| name == mount.source)
    };
    let mut named = container.mounts.iter().filter(|mount| is_named_volume(mount));
    let Some(mount) = named.find(is_exclusive) else { return Ok(()) };

    let message = format!("volume {} can be used by only one task at a time", mount.source);
    let hint = if service.is_asleep() {
        "add --no-volumes, or wake the service with a request and then use `shoal exec`"
    } else if service.wanted_replicas() == Some(0) {
        "add --no-volumes, or start a replica and then use `shoal exec`"
    } else {
        "add --no-volumes, or use `shoal exec` to run the command in the service's task"
    };
    Err(Fault::new(ErrorCode::FailedPrecondition, message).hint(hint))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn derive(no_volumes: bool, edit: fn(&mut ServiceSpec)) -> Result<ServiceSpec, Fault> {
        let view = testkit::fixture("service web replicas=1").view;
        let mut service = Service::clone(view.service_by_name("web").unwrap());
        edit(Arc::make_mut(&mut service.spec));
        let cmd = vec!["migrate".to_owned()];
        job_spec(&view, &service, OneOffRequest { cmd, no_volumes, ..OneOffRequest::default() }, 1)
    }

    #[test]
    fn a_one_off_command_gets_no_traffic_and_no_restart() {
        let job = derive(false, |spec| {
            spec.name = "w".repeat(limits::NAME_CHARS_MAX);
            spec.labels.insert("shoal.http".into(), "shop.example.com".into());
            spec.labels.insert(labels::STACK.into(), "shop".into());
            spec.task.container.hostname = "web".into();
            let aliases = vec!["web".to_owned()];
            spec.task.networks = vec![types::NetworkAttachment { aliases, ..Default::default() }];
        })
        .unwrap();

        assert!(job.is_one_off());
        assert_eq!(job.name.len(), limits::NAME_CHARS_MAX);
        assert_eq!(job.labels.keys().collect::<Vec<_>>(), [labels::STACK, one_off::LABEL]);
        assert!(job.task.networks[0].aliases.is_empty() && job.task.container.hostname.is_empty());
        assert_eq!(job.task.restart.condition, RestartCondition::None);
    }

    #[test]
    fn a_one_off_command_never_mounts_a_followed_volume() {
        fn add_volume(spec: &mut ServiceSpec) {
            let mount =
                Mount { kind: MountKind::Volume, source: "data".into(), ..Mount::default() };
            spec.task.container.mounts.push(mount);
        }

        assert_eq!(derive(false, add_volume).unwrap_err().code, ErrorCode::FailedPrecondition);
        assert!(derive(true, add_volume).unwrap().task.container.mounts.is_empty());
    }
}
