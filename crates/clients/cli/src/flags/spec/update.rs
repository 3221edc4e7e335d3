//! Applies the options of `service update`. Removals come first, so `--x-rm A --x-add A` moves A to
//! the end.

use types::{DnsConfig, FileReference, Labels, PortSpec, PublishMode, ServiceMode, ServiceSpec};

use super::{apply_common, environment, insert, set, task};
use crate::args::service_options::Update;
use crate::error::CliError;

pub(crate) const GLOBAL_SCALE: &str = "a global service has one task on each node: choose the \
                                       nodes with a constraint, or create it without --mode global";

pub(crate) fn update(spec: &mut ServiceSpec, args: &Update) -> Result<(), CliError> {
    apply_common(spec, &args.common)?;
    if let Some(replicas) = args.common.replicas {
        match &mut spec.mode {
            ServiceMode::Replicated(count) => *count = replicas,
            ServiceMode::ReplicatedJob(job) => job.total_completions = replicas,
            ServiceMode::Global | ServiceMode::GlobalJob => {
                let message = "replicas can only be used with replicated mode";
                return Err(CliError::usage("--replicas", message).hint(GLOBAL_SCALE));
            }
        }
    }
    if let Some(max_concurrent) = args.max_concurrent {
        let ServiceMode::ReplicatedJob(job) = &mut spec.mode else {
            let message = "max-concurrent can only be used with replicated-job mode";
            return Err(CliError::usage("--max-concurrent", message));
        };
        job.max_concurrent = max_concurrent;
    }
    change_labels(&mut spec.labels, &args.label_rm, &args.label_add);
    let task = &mut spec.task;
    let container = &mut task.container;
    set(&mut container.image, args.image.clone());
    set(&mut container.args, args.args.as_ref().map(|words| words.0.clone()));
    change_labels(&mut container.labels, &args.container_label_rm, &args.container_label_add);
    container.env.retain(|entry| {
        let name = environment::name_of(entry);
        !args.env_rm.iter().any(|removed| environment::name_of(removed) == name)
    });
    let added = args.env_add.iter().filter_map(|entry| environment::resolve(entry));
    environment::merge(&mut container.env, added);
    change_list(&mut task.placement.constraints, &args.constraint_rm, &args.constraint_add);
    change_list(&mut task.placement.spread, &args.placement_pref_rm, &args.placement_pref_add);
    change_list(&mut container.hosts, &args.host_rm, &args.host_add);
    let mut dns = container.dns.take().unwrap_or_default();
    change_list(&mut dns.nameservers, &args.dns_rm, &args.dns_add);
    change_list(&mut dns.search, &args.dns_search_rm, &args.dns_search_add);
    change_list(&mut dns.options, &args.dns_option_rm, &args.dns_option_add);
    container.dns = (dns != DnsConfig::default()).then_some(dns);
    let generic = &mut task.resources.reservations.generic;
    generic.retain(|kind, _| !args.generic_resource_rm.contains(kind));
    generic.extend(args.generic_resource_add.iter().cloned());
    task.networks.retain(|item| !args.network_rm.contains(&item.target));
    task.networks.extend(args.network_add.iter().cloned());
    if args.force {
        task.force_update += 1;
    }
    change_ports(spec, args);
    task::update_lists(spec, &args.changes);
    Ok(())
}

/// Warns if the common `-rm` options would remove nothing. As in Docker, that isn't an error.
pub(crate) fn unmatched_removals(spec: &ServiceSpec, args: &Update) -> Vec<String> {
    let container = &spec.task.container;
    let mut warnings = Vec::new();
    let mut check = |option: &str, removed: &[String], present: Vec<String>| {
        let listed = if present.is_empty() { "none".to_owned() } else { present.join(", ") };
        for value in removed.iter().filter(|value| !present.contains(value)) {
            warnings.push(format!(
                "WARNING: --{option}-rm {value} matches nothing; the service has {listed}"
            ));
        }
    };

    let name = |entry: &String| environment::name_of(entry).to_owned();
    check(
        "env",
        &Vec::from_iter(args.env_rm.iter().map(name)),
        container.env.iter().map(name).collect(),
    );
    check("label", &args.label_rm, spec.labels.keys().cloned().collect());
    check("constraint", &args.constraint_rm, spec.task.placement.constraints.clone());
    let targets = container.mounts.iter().map(|mount| mount.target.clone());
    check("mount", &args.changes.mount_rm, targets.collect());
    let names = |files: &[FileReference]| files.iter().map(|file| file.name.clone()).collect();
    check("secret", &args.changes.secret_rm, names(&container.secrets));
    check("config", &args.changes.config_rm, names(&container.configs));

    let port = |port: &PortSpec| {
        let mode = if port.mode == PublishMode::Host { ",mode=host" } else { "" };
        format!("target={},protocol={}{mode}", port.target, port.protocol.name())
    };
    let removed = Vec::from_iter(args.publish_rm.iter().flat_map(|item| &item.0).map(port));
    check("publish", &removed, spec.ports().iter().map(port).collect());
    warnings
}

/// Removes and adds published ports. A port to remove is found by its target, protocol and mode, as
/// Docker does.
fn change_ports(spec: &mut ServiceSpec, args: &Update) {
    let key = |port: &PortSpec| (port.target, port.protocol, port.mode);
    let removed: Vec<_> = args.publish_rm.iter().flat_map(|item| &item.0).map(key).collect();
    let added: Vec<PortSpec> = args.publish_add.iter().flat_map(|item| item.0.clone()).collect();
    if removed.is_empty() && added.is_empty() {
        return;
    }
    let endpoint = spec.endpoint.get_or_insert_default();
    endpoint.ports.retain(|port| !removed.contains(&key(port)) && !added.contains(port));
    endpoint.ports.extend(added);
}

fn change_labels(labels: &mut Labels, removed: &[String], added: &[(String, String)]) {
    for key in removed {
        labels.remove(key);
    }
    labels.extend(added.iter().cloned());
}

fn change_list(list: &mut Vec<String>, removed: &[String], added: &[String]) {
    list.retain(|item| !removed.contains(item));
    for item in added {
        insert(list, item.clone());
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use types::{ContainerSpec, TaskSpec};

    use super::*;
    use crate::args::{Args, Command};
    use crate::commands::service::Command as Service;

    fn before() -> ServiceSpec {
        let container = ContainerSpec {
            image: "nginx:1".into(),
            env: vec!["A=1".into(), "B=2".into()],
            labels: Labels::from([("c".into(), "1".into())]),
            cap_add: vec!["CAP_NET_ADMIN".into()],
            ..ContainerSpec::default()
        };
        let mut task = TaskSpec { container, ..TaskSpec::default() };
        task.placement.constraints = vec!["node.role==worker".into()];
        task.placement.spread = vec!["node.labels.a".into()];
        ServiceSpec {
            name: "web".into(),
            labels: Labels::from([("l".into(), "1".into())]),
            task,
            mode: ServiceMode::Replicated(2),
            update: None,
            rollback: None,
            endpoint: None,
            data_sharing: Default::default(),
        }
    }

    fn after(line: &str) -> Result<ServiceSpec, CliError> {
        let words = ["shoal", "service", "update"].into_iter().chain(line.split_whitespace());
        let args = Args::try_parse_from(words).unwrap();
        let Command::Service(Service::Update(args)) = args.command else {
            panic!("not a service update")
        };
        let mut spec = before();
        update(&mut spec, &args).map(|()| spec)
    }

    #[test]
    fn ports_are_added_beside_others_and_removed_by_target_protocol_and_mode() {
        let published = |line: &str| {
            let args = format!("{line} web");
            let words = ["shoal", "service", "update"].into_iter().chain(args.split_whitespace());
            let args = Args::try_parse_from(words).unwrap();
            let Command::Service(Service::Update(args)) = args.command else {
                panic!("not a service update")
            };
            let mut spec = after("--publish-add 8080:80 web").unwrap();
            update(&mut spec, &args).unwrap();
            let ports = spec.endpoint.unwrap().ports;
            ports.iter().map(|port| (port.published, port.target)).collect::<Vec<_>>()
        };
        assert_eq!(published("--publish-add 9090:80"), [(8080, 80), (9090, 80)]);
        assert_eq!(published("--publish-add 8080:80"), [(8080, 80)]);
        assert_eq!(published("--publish-rm 80"), []);
        assert_eq!(published("--publish-rm 80/udp"), [(8080, 80)]);
        assert_eq!(published("--publish-rm target=80,mode=host"), [(8080, 80)]);
        assert_eq!(published("--publish-rm 80 --publish-add 81:80"), [(81, 80)]);
    }

    #[test]
    fn without_options_nothing_changes() {
        assert_eq!(after("web").unwrap(), before());
    }

    #[test]
    fn lists_are_changed_by_add_and_rm() {
        let spec = after(
            "--label-rm l --label-add m=2 --container-label-rm c --container-label-add d=3 \
             --env-rm A --env-add B=3 --env-add C=4 --constraint-rm node.role==worker \
             --constraint-add node.labels.x==1 --placement-pref-rm spread=node.labels.a \
             --placement-pref-add spread=node.labels.b --image nginx:2 --force --replicas 0 \
             --cap-drop NET_ADMIN --args -x web",
        )
        .unwrap();
        let task = &spec.task;
        let container = &spec.task.container;
        assert_eq!(spec.labels, Labels::from([("m".into(), "2".into())]));
        assert_eq!(container.labels, Labels::from([("d".into(), "3".into())]));
        assert_eq!(container.env, ["B=3", "C=4"]);
        assert_eq!(task.placement.constraints, ["node.labels.x==1"]);
        assert_eq!(task.placement.spread, ["node.labels.b"]);
        assert_eq!((container.image.as_str(), task.force_update), ("nginx:2", 1));
        assert_eq!(spec.mode, ServiceMode::Replicated(0));
        assert_eq!((container.cap_add.len(), container.cap_drop.len()), (0, 0));
        assert_eq!(container.args, ["-x"]);
    }

    #[test]
    fn max_concurrent_changes_only_a_replicated_job() {
        let args = Args::try_parse_from("shoal service update --max-concurrent 2 web".split(' '));
        let Command::Service(Service::Update(args)) = args.unwrap().command else {
            panic!("not a service update")
        };
        let job = |max_concurrent| {
            ServiceMode::ReplicatedJob(types::ReplicatedJob {
                max_concurrent,
                total_completions: 5,
            })
        };

        let mut spec = ServiceSpec { mode: job(5), ..before() };
        update(&mut spec, &args).unwrap();
        assert_eq!(spec.mode, job(2));
        assert!(update(&mut before(), &args).is_err());
    }

    #[test]
    fn replicas_need_the_replicated_mode() {
        let args = Args::try_parse_from(["shoal", "service", "update", "--replicas", "2", "web"]);
        let Command::Service(Service::Update(args)) = args.unwrap().command else {
            panic!("not a service update")
        };
        let mut spec = ServiceSpec { mode: ServiceMode::Global, ..before() };
        let error = update(&mut spec, &args).unwrap_err();
        assert_eq!(error.message, "--replicas: replicas can only be used with replicated mode");
    }
}
