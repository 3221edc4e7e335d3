//! Specs of services.

use std::collections::BTreeMap;

use base::{Millis, Nanos};
use types::{
    ContainerSpec, DnsConfig, EndpointSpec, FileReference, Healthcheck, HostOptions, Mount,
    Placement, Platform, Privileges, RedactedString, ReplicatedJob, Resources, RestartCondition,
    RestartPolicy, SecretOrConfigId, ServiceMode, ServiceSpec, TaskResources, TaskSpec,
    TmpfsOptions, UpdateConfig, UpdateOrder,
};
use wire::v1;

fn port() -> types::PortSpec {
    types::PortSpec { target: 80, published: 8080, ..types::PortSpec::default() }
}

pub(super) fn full() -> ServiceSpec {
    let labels = BTreeMap::from([("a".to_owned(), "b".to_owned())]);
    let container = ContainerSpec {
        image: "nginx:1".into(),
        labels: labels.clone(),
        command: vec!["/bin/sh".into()],
        args: vec!["-c".into()],
        env: vec!["A=1".into()],
        stop_grace: Some(Millis(0)),
        init: Some(false),
        mounts: vec![Mount {
            target: "/x".into(),
            tmpfs: Some(TmpfsOptions {
                options: vec![vec!["noexec".into()]],
                ..TmpfsOptions::default()
            }),
            ..Mount::default()
        }],
        host: HostOptions { shm_size: 9, ..HostOptions::default() },
        healthcheck: Some(Healthcheck { interval: Nanos(5_000_007), ..Healthcheck::default() }),
        dns: Some(DnsConfig::default()),
        secrets: vec![FileReference {
            id: SecretOrConfigId::MAX,
            name: "key".into(),
            target: "key.pem".into(),
            uid: "1".into(),
            gid: "2".into(),
            mode: 0o444,
            in_place: true,
        }],
        privileges: Some(Privileges::default()),
        registry_auth: RedactedString("s".into()),
        ..ContainerSpec::default()
    };
    let task = TaskSpec {
        container,
        resources: TaskResources {
            limits: Resources { pids: 3, ..Resources::default() },
            memory_swappiness: Some(0),
            ..TaskResources::default()
        },
        restart: RestartPolicy { condition: RestartCondition::None, ..RestartPolicy::default() },
        placement: Placement {
            platforms: vec![Platform {
                architecture: "amd64".into(),
                os: "linux".into(),
                ..Platform::default()
            }],
            ..Placement::default()
        },
        absent: types::OmittedFields(1 << 5),
        networks: vec![types::NetworkAttachment {
            target: "net".into(),
            aliases: vec!["a".into()],
            addresses: vec!["10.0.0.9".parse().unwrap(), "fd00::9".parse().unwrap()],
            vips: vec!["10.0.0.8".parse().unwrap()],
            ..types::NetworkAttachment::default()
        }],
        ..TaskSpec::default()
    };
    ServiceSpec {
        name: "web".into(),
        labels,
        task,
        mode: ServiceMode::Replicated(3),
        update: Some(UpdateConfig { order: UpdateOrder::StartFirst, ..UpdateConfig::default() }),
        rollback: None,
        endpoint: Some(EndpointSpec { ports: vec![port()], ..EndpointSpec::default() }),
        data_sharing: Default::default(),
    }
}

#[test]
fn a_spec_round_trips() {
    for mode in [
        ServiceMode::Replicated(0),
        ServiceMode::Global,
        ServiceMode::ReplicatedJob(ReplicatedJob { max_concurrent: 1, total_completions: 2 }),
        ServiceMode::GlobalJob,
    ] {
        let spec = ServiceSpec { mode, ..full() };
        assert_eq!(ServiceSpec::try_from(v1::ServiceSpec::from(&spec)), Ok(spec));
    }
}

#[test]
fn errors_name_the_missing_or_unknown_field() {
    let message = v1::ServiceSpec::from(&full());
    type Change = fn(&mut v1::ServiceSpec);
    let cases: [(&str, Change); 4] = [
        ("spec.task", |spec| spec.task = None),
        ("spec.mode", |spec| spec.mode = Some(v1::ServiceMode { mode: None })),
        ("spec.task.restart.condition", |spec| {
            spec.task.as_mut().unwrap().restart.as_mut().unwrap().condition = 99;
        }),
        ("spec.update.order", |spec| spec.update.as_mut().unwrap().order = 99),
    ];
    for (field, change) in cases {
        let mut message = message.clone();
        change(&mut message);
        assert_eq!(ServiceSpec::try_from(message).unwrap_err().field, field);
    }
}
