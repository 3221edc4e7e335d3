//! Tests which specs and changes a deploy token may store.

mod stacks;

use std::sync::Arc;

use serde_json::{Value, json};
use state::ChangeAuthor;
use testkit::{fixture, service_id};
use types::{CallerTransport, Grants};

use super::*;

/// `PATH VALUE => REASON`: a change to a service's spec, and part of the reason for its denial.
/// Paths start in the container's spec, unless they start with a slash.
const CASES: &str = r#"
    Env ["A=1"] => allowed
    Mounts [{"Type":"volume","Source":"shop_data","Target":"/a"}] => allowed
    Mounts [{"Type":"bind","Source":"/","Target":"/a"}] => bind mounts
    Mounts [{"Type":"cluster","Source":"shop_data","Target":"/a"}] => cluster volumes
    Mounts [{"Source":"/","Target":"/a"}] => cannot use volume /
    Mounts [{"Type":"volume","Source":"bank_data","Target":"/a"}] => must start with shop_
    Mounts [{"Type":"volume","Source":"shop_eu_data","Target":"/a"}] => for stack shop_eu
    Mounts [{"Type":"volume","Source":"shop_{{.Task.Slot}}","Target":"/a"}] => templates
    Mounts [{"Type":"volume","VolumeOptions":{"DriverConfig":{"Options":{"o":"bind"}}}}] => drivers
    Mounts [{"Type":"volume","VolumeOptions":{"Labels":{"shoal.backup":"/etc"}}}] => backups
    CapabilityAdd ["CAP_SYS_ADMIN"] => capabilities
    Sysctls {"net.ipv4.ip_forward":"1"} => sysctls
    OomScoreAdj -1000 => oom_score_adj
    Ulimits [{"Name":"rtprio"}] => ulimit
    Privileges {"Seccomp":{"Mode":"unconfined"}} => seccomp
    Privileges {"AppArmor":{"Mode":"disabled"}} => AppArmor
    Labels {"com.docker.stack.namespace":"bank"} => another stack
    /Name "web" => must start with shop_
    /Labels {} => not in any of its stacks
    /Labels {"com.docker.stack.namespace":"shop","shoal.http":"shop.test"} => allowed
    /Labels {"com.docker.stack.namespace":"shop","shoal.http":"eu.test/login"} => not its stack's
    /Labels {"com.docker.stack.namespace":"shop","shoal.http":"*.test"} => not its stack's
    /EndpointSpec {"Ports":[{"TargetPort":22,"PublishedPort":22}]} => below 1024
    /TaskTemplate/LogDriver {"Name":"syslog"} => log drivers
    /TaskTemplate/Networks [{"Target":"host"}] => other than overlays
"#;

fn spec(value: Value) -> Arc<ServiceSpec> {
    Arc::new(serde_json::from_value(value).unwrap())
}

fn service(stack: &str) -> Value {
    json!({
        "Name": format!("{stack}_web"),
        "Labels": { labels::STACK: stack },
        "TaskTemplate": { "ContainerSpec": { "Image": "a" } },
    })
}

fn deployer() -> Caller {
    let grants = Grants::deploy(["shop".to_owned()]);
    Caller { name: "ci".into(), groups: Vec::new(), via: CallerTransport::Token, grants }
}

fn cluster_with(other: Value) -> Snapshot {
    let mut view = fixture("node a ready").view;
    let create = Change::CreateService { id: service_id("other"), spec: spec(other) };
    testkit::apply(&mut view, ChangeAuthor::Api, create);
    view
}

#[test]
fn a_deployer_uses_the_delivery_labels_and_promotes_only_in_its_stack() {
    for (label, value) in [
        ("shoal.pre-deploy", "migrate"),
        ("shoal.canary", "1 manual"),
        ("shoal.blue-green", "keep 1m"),
        ("shoal.http-preview", "next.shop.test"),
        ("shoal.scale", "1-3 requests=5"),
        ("shoal.sleep-after", "1m"),
    ] {
        let mut wanted = service("shop");
        wanted["Labels"]["shoal.http"] = json!("shop.test");
        wanted["Labels"][label] = json!(value);
        let create = Change::CreateService { id: service_id("new"), spec: spec(wanted) };
        authorize_changes(&cluster_with(service("bank")), &deployer(), &[create]).unwrap();
    }

    for stack in ["shop", "bank"] {
        let step = types::delivery::HoldStep::Promote(Default::default());
        let promote = Change::StepHold { id: service_id("other"), expect: 1, step };
        let result = authorize_changes(&cluster_with(service(stack)), &deployer(), &[promote]);
        assert_eq!(result.is_ok(), stack == "shop");
    }
}

#[test]
fn a_new_service_may_only_use_what_stays_inside_its_stack() {
    let mut other = service("shop_eu");
    other["Labels"]["shoal.http"] = json!("eu.test");
    let view = cluster_with(other);
    for case in CASES.trim().lines().map(str::trim) {
        let (setting, expected) = case.split_once(" => ").unwrap();
        let (path, value) = setting.split_once(' ').unwrap();
        let whole = format!("TaskTemplate/ContainerSpec/{path}");
        let mut wanted = service("shop");
        let keys = path.strip_prefix('/').unwrap_or(&whole).split('/');
        *keys.fold(&mut wanted, |at, key| &mut at[key]) = serde_json::from_str(value).unwrap();
        let create = Change::CreateService { id: service_id("new"), spec: spec(wanted) };
        let result = authorize_changes(&view, &deployer(), &[create]);
        let found = result.map_or_else(|fault| fault.message, |()| "allowed".to_owned());
        assert!(found.contains(expected), "{case}: {found}");
    }
}

#[test]
fn traefik_labels_are_checked_before_they_are_turned_on() {
    let with_rule = |stack: &str| {
        let mut value = service(stack);
        value["Labels"]["traefik.enable"] = json!("true");
        value["Labels"]["traefik.http.routers.a.rule"] = json!("Host(`bank.test`)");
        value
    };
    let create = Change::CreateService { id: service_id("new"), spec: spec(with_rule("shop")) };
    let denied = authorize_changes(&cluster_with(with_rule("bank")), &deployer(), &[create]);
    assert!(denied.unwrap_err().message.contains("not its stack's"));
}

#[test]
fn a_password_on_one_path_gives_a_token_no_other_path_of_a_shared_host() {
    let with_rule = |stack: &str, rule: &str| {
        let mut value = service(stack);
        for (label, text) in [
            ("enable", "true"),
            ("http.routers.a.rule", &format!("Host(`a.test`){rule}")),
            ("http.routers.a.middlewares", "auth"),
        ] {
            value["Labels"][format!("traefik.{label}")] = json!(text);
        }
        value
    };
    let own = " && PathPrefix(`/shop`)";
    let id = service_id("shop");
    let mut view = cluster_with(with_rule("bank", " && PathPrefix(`/bank`)"));
    let create = Change::CreateService { id, spec: spec(with_rule("shop", own)) };
    testkit::apply(&mut view, ChangeAuthor::Api, create);

    for (rule, is_allowed) in [(own, true), ("", false), (" && Method(`GET`)", false)] {
        let update = Change::UpdateService { id, expect: 0, spec: spec(with_rule("shop", rule)) };
        assert_eq!(authorize_changes(&view, &deployer(), &[update]).is_ok(), is_allowed, "{rule}");
    }
}

#[test]
fn a_service_that_an_administrator_has_given_more_cannot_be_changed() {
    let mut powerful = service("shop");
    powerful["TaskTemplate"]["ContainerSpec"]["CapabilityAdd"] = json!(["CAP_SYS_ADMIN"]);
    let view = cluster_with(powerful);
    let id = service_id("other");
    let is_allowed = |change| authorize_changes(&view, &deployer(), &[change]).is_ok();
    assert!(!is_allowed(Change::UpdateService { id, expect: 0, spec: spec(service("shop")) }));
    assert!(!is_allowed(Change::RunJob(id)));
    assert!(!is_allowed(Change::SetUnlockKey("key".into())));
    assert!(!is_allowed(Change::RemoveService(id)));
}

#[test]
fn a_token_cannot_reach_into_an_administrators_service_through_shared_objects() {
    let volume =
        |name: &str| json!({ "Type": "volume", "Source": name, "Target": format!("/{name}") });
    let mut powerful = service("shop");
    powerful["Name"] = json!("shop_admin");
    powerful["Labels"]["shoal.http"] = json!("admin.test");
    powerful["Labels"]["shoal.http-auth"] = json!("staff");
    powerful["TaskTemplate"]["ContainerSpec"]["Mounts"] =
        json!([volume("bank"), volume("shop_code")]);
    let view = cluster_with(powerful);
    let denial = |change| authorize_changes(&view, &deployer(), &[change]).unwrap_err().message;
    let mut wanted = service("shop");
    wanted["TaskTemplate"]["ContainerSpec"]["Mounts"] = json!([volume("shop_code")]);
    let create = Change::CreateService { id: service_id("new"), spec: spec(wanted) };
    assert!(denial(create).contains("shop_admin depends on it"));
    let users = types::SecretOrConfigSpec {
        name: "shop_staff".into(),
        labels: [(labels::STACK.to_owned(), "shop".to_owned())].into(),
        ..Default::default()
    };
    let shadow = Change::CreateSecretOrConfig {
        id: SecretOrConfigId(service_id("secret").0),
        kind: types::SecretOrConfigKind::Secret,
        spec: Arc::new(users),
    };
    assert!(denial(shadow).contains("shop_admin depends on it"));
}

#[test]
fn the_sysctls_of_an_interface_are_excluded_too() {
    let options =
        json!({ "com.docker.network.endpoint.sysctls": "net.ipv4.conf.IFNAME.forwarding=1" });
    let networks = json!([{ "Target": "back", "DriverOpts": options }]);
    let spec = spec(json!({ "TaskTemplate": { "Networks": networks } }));
    assert_eq!(crate::exclusions::excluded_setting(&spec), Some("sysctls"));
}

#[test]
fn only_an_administrator_creates_or_changes_a_secret_with_a_driver() {
    let id = SecretOrConfigId::MAX;
    let secret = |path: &str| {
        let labels = [(labels::STACK, "shop"), ("path", path)];
        Arc::new(SecretOrConfigSpec {
            name: "shop_key".into(),
            labels: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
            driver: Some(types::SecretDriver { name: "vault".into(), ..Default::default() }),
            ..Default::default()
        })
    };
    let is_allowed = |view: &_, change| authorize_changes(view, &deployer(), &[change]).is_ok();
    let update = |spec| Change::UpdateSecretOrConfig { id, expect: 0, spec };

    let mut view = cluster_with(service("bank"));
    let kind = SecretOrConfigKind::Secret;
    let create = Change::CreateSecretOrConfig { id, kind, spec: secret("shop") };
    assert!(!is_allowed(&view, create.clone()));

    testkit::apply(&mut view, ChangeAuthor::Api, create);
    let without_driver = SecretOrConfigSpec { driver: None, ..(*secret("bank")).clone() };
    assert!(!is_allowed(&view, update(secret("bank"))));
    assert!(!is_allowed(&view, update(without_driver.into())));
    assert!(is_allowed(&view, update(secret("shop"))));
    assert!(is_allowed(&view, Change::RemoveSecretOrConfig(id)));
}

#[test]
fn a_token_cannot_read_the_secret_of_a_csi_volume() {
    let id = SecretOrConfigId::MAX;
    let secret = Arc::new(SecretOrConfigSpec {
        name: "shop_key".into(),
        labels: [(labels::STACK.to_owned(), "shop".to_owned())].into(),
        content: types::SensitiveBytes(b"text".to_vec()),
        ..Default::default()
    });
    let mut view = cluster_with(service("bank"));
    let kind = SecretOrConfigKind::Secret;
    testkit::apply(
        &mut view,
        ChangeAuthor::Api,
        Change::CreateSecretOrConfig { id, kind, spec: secret },
    );

    let mut value = service("shop");
    let reference =
        json!({ "SecretID": id.to_string(), "SecretName": "shop_key", "File": { "Name": "key" } });
    value["TaskTemplate"]["ContainerSpec"]["Secrets"] = json!([reference]);
    let changes = [Change::CreateService { id: service_id("reader"), spec: spec(value) }];
    authorize_changes(&view, &deployer(), &changes).unwrap();

    let mut request = types::csi::CsiVolumeRequest::default();
    request
        .spec
        .secrets
        .push(types::csi::CsiSecret { key: "key".into(), secret: "shop_key".into() });
    let volume = types::csi::CsiVolume::new(types::VolumeId::MAX, request, view.time());
    testkit::apply(&mut view, ChangeAuthor::Api, Change::set_csi_volume(volume));
    for changes in [changes, [Change::RemoveSecretOrConfig(id)]] {
        let fault = authorize_changes(&view, &deployer(), &changes).unwrap_err();
        assert!(fault.message.contains("a CSI volume depends on it"), "{fault}");
    }
}

#[test]
fn the_volumes_of_a_removed_stack_stay_out_of_reach() {
    let with_volume = |stack: &str| {
        let mut wanted = service(stack);
        let mount = json!({ "Type": "volume", "Source": "shop_eu_data", "Target": "/a" });
        wanted["TaskTemplate"]["ContainerSpec"]["Mounts"] = json!([mount]);
        wanted
    };
    let mut view = cluster_with(with_volume("shop_eu"));
    testkit::apply(&mut view, ChangeAuthor::Api, Change::RemoveService(service_id("other")));

    let create = Change::CreateService { id: service_id("new"), spec: spec(with_volume("shop")) };
    let fault = authorize_changes(&view, &deployer(), &[create]).unwrap_err();
    assert!(fault.message.contains("for stack shop_eu"), "{fault}");
}
