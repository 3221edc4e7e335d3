//! Tests of request validation and defaults.

use serde_json::{Value, json};

use super::*;

fn checked(host: &Value) -> Result<CreateRequest, Fault> {
    let mut request = CreateRequest::parse(json!({ "Image": "a", "HostConfig": host }))?;
    let features = HostFeatures { cpus: "0-1".into(), swap_limit: true, ..HostFeatures::default() };
    check(&mut request, &features).map(|_| request)
}

#[test]
fn fields_without_effect_on_linux_are_dropped_with_a_warning() {
    let mut host = HostConfig { cpu_count: 1, kernel_memory_tcp: 1, ..HostConfig::default() };
    let warnings = discard_unused(&mut host).join(" ");
    assert!(warnings.contains("CpuCount") && warnings.contains("KernelMemoryTCP"), "{warnings}");
    assert_eq!((host.cpu_count, host.kernel_memory_tcp), (0, 0));
}

#[test]
fn limits_without_a_controller_are_dropped_with_a_warning() {
    let features = HostFeatures {
        cpus: "0-1".into(),
        missing_controllers: runtime::host::Controller::ALL.to_vec(),
        lacks_cpu_quota: true,
        ..HostFeatures::default()
    };
    for host in [
        json!({ "Memory": 1 << 26 }),
        json!({ "MemoryReservation": 1 << 26 }),
        json!({ "PidsLimit": 5 }),
        json!({ "CpuShares": 512 }),
        json!({ "NanoCpus": 500_000_000 }),
        json!({ "CpusetCpus": "0" }),
        json!({ "BlkioDeviceReadBps": [{ "Path": "/dev/sda", "Rate": 1 }] }),
    ] {
        let mut config = docker_api::decode_value::<HostConfig>(host.clone()).unwrap();
        assert_eq!(resources::check(&mut config, &features).unwrap().len(), 1, "{host}");

        config.memory_swap = 0;
        assert_eq!(resources::limits(&config), runtime::ResourceLimits::default(), "{host}");
    }
}

#[test]
fn invalid_fields_are_rejected_with_their_name() {
    for (host, words) in [
        (json!({ "CpuRealtimePeriod": 1 }), "CpuRealtimePeriod"),
        (json!({ "UsernsMode": "private" }), "user namespace mode"),
        (json!({ "Memory": -5 }), "memory limit"),
        (json!({ "CpusetCpus": "1-2" }), "requested 1-2, available: 0-1"),
        (json!({ "CpusetCpus": "0-65535" }), "cpuset cpus"),
        (json!({ "Binds": ["/a:/x", "vol:/y/../x/"] }), "Duplicate mount point: /x"),
        (json!({ "Binds": ["/a:/x:ro,rw"] }), "invalid mode"),
        (json!({ "Binds": ["../up:/x"] }), "local volume name"),
        (json!({ "PortBindings": { "80": [{ "HostPort": "9-8" }] } }), "port specification"),
        (json!({ "ExtraHosts": ["a\nb:192.0.2.1"] }), "--host"),
        (json!({ "LogConfig": { "Config": { "max-size": "0" } } }), "max-size"),
        (json!({ "AutoRemove": true, "RestartPolicy": { "Name": "always" } }), "AutoRemove"),
    ] {
        let text = checked(&host).unwrap_err().to_string();
        assert!(text.contains(words), "{host}: {text}");
    }
}

#[test]
fn the_request_wins_over_the_image() {
    let image = json!({ "Entrypoint": ["e"], "Cmd": ["c"], "Env": ["A=1", "B=1"] });
    let merged = |own: Value| {
        let mut config = ContainerCreateConfig::parse(own).unwrap();
        merge_config(&mut config, ContainerCreateConfig::parse(image.clone()).unwrap())
            .map(|()| config)
    };
    let command = |own: Value| merged(own).unwrap().command().join(" ");
    assert_eq!(command(json!({})), "e c");
    assert_eq!(command(json!({ "Cmd": ["x"] })), "e x");
    assert_eq!(command(json!({ "Entrypoint": ["x"] })), "x");
    assert_eq!(command(json!({ "Entrypoint": [] })), "c");
    assert!(merged(json!({ "Entrypoint": [""] })).is_err());
    assert_eq!(*merged(json!({ "Env": ["B"] })).unwrap().env, ["B", "A=1"]);
}

#[test]
fn an_image_can_clear_its_entrypoint() {
    let parse = |body: Value| ContainerCreateConfig::parse(body).unwrap();
    for (own, expected) in [(json!({}), "c"), (json!({ "Cmd": ["x"] }), "x")] {
        let mut config = parse(own);
        merge_config(&mut config, parse(json!({ "Entrypoint": [""], "Cmd": ["c"] }))).unwrap();
        assert_eq!(config.command(), [expected]);
    }
    assert!(merge_config(&mut parse(json!({})), parse(json!({ "Entrypoint": [""] }))).is_err());
}

#[test]
fn an_update_changes_limits_and_rejects_other_fields() {
    let mut host = checked(&json!({ "Memory": 1 << 26, "PidsLimit": 5 })).unwrap().host;
    let change = |body: Value| docker_api::decode_value::<HostConfig>(body).unwrap();
    let body = json!({ "CpuShares": 9, "PidsLimit": -1, "Devices": [] });
    resources::apply_update(&mut host, change(body)).unwrap();
    assert_eq!((host.memory_swap, host.cpu_shares, host.pids_limit), (1 << 27, 9, Some(0)));
    let rejected = resources::apply_update(&mut host, change(json!({ "CgroupParent": "/x" })));
    assert_eq!(rejected.unwrap_err().field, "CgroupParent");
}

#[test]
fn an_update_replaces_or_removes_the_limits_of_devices() {
    let rate = |rate: u64| json!([{ "Path": "/dev/null", "Rate": rate }]);
    let config = |body: Value| docker_api::decode_value::<HostConfig>(body).unwrap();
    let fields = ["BlkioDeviceReadBps", "BlkioDeviceWriteBps", "BlkioDeviceReadIOps"];
    let mut host = config(fields.map(|field| (field, rate(1))).into_iter().collect());
    let before = resources::limits(&host);
    let change = fields.into_iter().zip([rate(2), json!([]), Value::Null]).collect();
    resources::apply_update(&mut host, config(change)).unwrap();
    assert!(host.blkio_device_write_bps.is_empty());

    let live = resources::limits(&host).replacing(&before);
    let expected = [2, 0, 1].map(|rate| vec![("/dev/null".to_owned(), rate)]);
    assert_eq!([live.read_bps, live.write_bps, live.read_iops], expected);
}

#[test]
fn random_binds_are_rejected_or_have_clean_targets() {
    let pieces = ["/", "/a", ":", ":/", "..", ".", "vol", ":ro", ",z", "é", ""];
    let mut random = base::IdGenerator::new(1);
    let mut accepted = 0;
    for _ in 0..3_000 {
        let text: String = (0..5).map(|_| pieces[random.random_below(11) as usize]).collect();
        let Ok(request) = checked(&json!({ "Binds": [text] })) else { continue };
        let all = mounts::resolve(&request.config, &request.host, Vec::new()).unwrap();
        let mut parts = all[0].mount.target.strip_prefix('/').expect(&text).split('/');
        assert!(parts.all(|part| !["", ".", ".."].contains(&part)), "{text}");
        accepted += 1;
    }
    assert!(accepted > 100);
}
