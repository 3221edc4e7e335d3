//! Whom a deploy that sends its services one by one declares as peers.

use state::{Change, ChangeAuthor, RollbackTarget, Snapshot};
use testkit::{apply, fixture, service_id};
use types::{Mount, MountKind, ServiceSpec};

/// Sends these services of the stack `shop`, which all mount one volume.
fn deploy(view: &mut Snapshot, names: &[&str]) {
    let began = view.index();
    for name in names {
        let mut spec = ServiceSpec::clone(&view.service_by_name("template").unwrap().spec);
        spec.name = (*name).into();
        spec.labels.insert(types::labels::STACK.into(), "shop".into());
        spec.task.container.env.push(format!("DEPLOY={began}"));
        let [source, target] = ["files", "/data"].map(String::from);
        let mount = Mount { kind: MountKind::Volume, source, target, ..Mount::default() };
        spec.task.container.mounts.push(mount);

        view.declare_sharing_in_deploy(&mut spec, began);
        let spec = spec.into();
        let change = match view.service_by_name(name) {
            Some(old) => Change::UpdateService { id: old.id, expect: old.meta.spec_version, spec },
            None => Change::CreateService { id: service_id(name), spec },
        };
        apply(view, ChangeAuthor::Api, change);
    }
}

fn may_share(view: &Snapshot, a: &str, b: &str) -> bool {
    let data = view.service_by_name(a).unwrap().spec.all_writable_data().remove(0);
    view.is_sharing_declared(service_id(a), service_id(b), &data.name)
}

#[test]
fn only_the_services_of_one_deploy_share_data_in_any_order() {
    for (second, is_shared) in
        [(&["app", "cron"][..], true), (&["cron", "app"], true), (&["cron"], false)]
    {
        let mut view = fixture("node a ready\nservice template").view;
        deploy(&mut view, &["app"]);
        deploy(&mut view, second);
        assert_eq!(may_share(&view, "app", "cron"), is_shared, "{second:?}");
    }
}

#[test]
fn a_rollback_keeps_the_peer_that_only_this_service_names() {
    let mut view = fixture("node a ready\nservice template").view;
    deploy(&mut view, &["app"]);
    deploy(&mut view, &["cron", "app"]);

    let app = view.service_by_name("app").unwrap();
    let (restored, _) = view.resolve_rollback(app, RollbackTarget::Previous).unwrap();
    assert!(restored.data_sharing["files"].peers.contains("cron"));
}
