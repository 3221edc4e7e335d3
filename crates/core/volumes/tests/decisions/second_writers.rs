//! Which edits may give a service data that another one writes to.

use serde_json::json;
use types::writable_data::{Audience, Sharing, SharingOrigin};
use types::{Fault, ServiceMode, labels};
use volumes::{ServiceEdit, check_edit};

use super::*;

/// Reads `NAME WORD...`. The part of the name before `_` is its stack, and `+NAME` is a peer.
fn spec(text: &str) -> ServiceSpec {
    let mut words = text.split(' ');
    let name = words.next().unwrap();
    let stack = name.split_once('_').map(|(stack, _)| (labels::STACK, stack));
    let stack = json!(std::collections::BTreeMap::from_iter(stack));
    let mount = json!({ "Source": "pg", "Target": "/pg", "VolumeOptions": { "Labels": stack } });
    let container = json!({ "Image": name, "Mounts": [mount] });
    let spec =
        json!({ "Name": name, "Labels": stack, "TaskTemplate": { "ContainerSpec": container } });
    let mut spec: ServiceSpec = serde_json::from_value(spec).unwrap();

    let mut sharing = Some(Sharing { origin: SharingOrigin::Files, ..Sharing::default() });
    for word in words {
        let mount = &mut spec.task.container.mounts[0];
        match (word, &mut sharing) {
            ("command" | "old", _) => sharing = None,
            ("external", Some(sharing)) => sharing.audience = Audience::Outsiders,
            ("label", _) => drop(spec.labels.insert(labels::SHARED_DATA.into(), "true".into())),
            ("read-only", _) => mount.read_only = true,
            ("stopped", _) => spec.mode = ServiceMode::Replicated(0),
            ("protected", _) => {
                let options = mount.volume.as_mut().unwrap();
                options.labels.insert(labels::COPIES.into(), "1".into());
            }
            (peer, Some(sharing)) => drop(sharing.peers.insert(peer[1..].to_owned())),
            _ => panic!("{word}"),
        }
    }
    spec.data_sharing.extend(sharing.map(|sharing| ("pg".to_owned(), sharing)));
    spec
}

impl Scene {
    /// Submits one service as the leader would, and keeps it unless it is refused.
    fn submit(&mut self, text: &str) -> Result<Vec<String>, Fault> {
        let before = self.view.clone();
        let mut spec = spec(text);
        if !text.ends_with(" old") {
            before.declare_sharing(&mut spec);
        }
        let services = [spec.name.clone()];
        let spec = Arc::new(spec);
        let change = match before.service_by_name(&spec.name) {
            Some(old) => Change::UpdateService { id: old.id, expect: old.meta.spec_version, spec },
            None => Change::CreateService { id: service_id(&spec.name), spec },
        };
        apply(&mut self.view, ChangeAuthor::Api, change);

        let edit = ServiceEdit { before: &before, services: &services, orphans: &[] };
        check_edit(self.input(), edit).inspect_err(|_| self.view = before.clone())
    }
}

#[test]
fn a_service_gets_data_that_another_one_has_only_if_that_is_declared() {
    let left = "not in this version of the stack";
    let other = "belongs to the stack a";
    let warning = "at the same time";
    let protected = "replicated or backed up";
    let cases: &[(&[&str], Option<&str>)] = &[
        (&["a_db", "a_pg"], Some(left)),
        (&["a_db external", "a_pg external"], Some(left)),
        (&["a_db old", "a_pg"], Some(left)),
        (&["a_db command", "a_pg"], Some(left)),
        (&["a_db +a_pg", "a_pg"], Some(left)),
        (&["a_db stopped", "a_pg", "a_db"], Some("is not in the same version of the stack")),
        (&["a_db", "b_db"], Some(other)),
        (&["a_db old", "b_db"], Some(other)),
        (&["a_db command", "a_db", "b_db"], Some(other)),
        (&["a_db", "a_pg +a_db"], None),
        (&["a_db", "a_pg label"], None),
        (&["a_db label", "b_db"], None),
        (&["a_db", "a_pg read-only"], None),
        (&["a_db", "b_db external"], None),
        (&["a_db external", "b_db"], None),
        (&["a_db", "a_pg command"], Some(warning)),
        (&["a_db", "tool command"], Some(warning)),
        (&["a_db protected", "tool command"], Some(protected)),
        (&["a_db protected", "b_db external"], Some(protected)),
        (&["a_db protected", "a_pg +a_db"], None),
        (&["a_db protected", "tool label command"], None),
    ];
    for (steps, expected) in cases {
        let mut scene = Scene::new("service db", "");
        let (last, earlier) = steps.split_last().unwrap();
        earlier.iter().for_each(|step| drop(scene.submit(step).unwrap()));
        let said = scene.submit(last);

        let is_refused = expected.is_some_and(|it| it != warning);
        assert_eq!(said.is_err(), is_refused, "{steps:?}: {said:?}");
        let said = said.map_or_else(|fault| fault.message, |warnings| warnings.concat());
        assert!(said.contains(expected.unwrap_or_default()), "{steps:?}: {said}");
        assert_eq!(said.contains(warning), *expected == Some(warning), "{steps:?}: {said}");
    }
}

#[test]
fn a_later_deploy_keeps_the_sharing_that_services_have() {
    let histories: [&[&str]; 3] = [
        &["a_db old", "b_db old", "a_db", "b_db"],
        &["a_db", "b_db external", "b_db"],
        &["a_db +b_db", "b_db +a_db", "a_db", "b_db command"],
    ];
    for steps in histories {
        let mut scene = Scene::new("service db", "");
        steps.iter().for_each(|step| drop(scene.submit(step).unwrap()));
        let data = types::writable_data::DataName::of_volume("pg", "");
        let is_declared =
            scene.view.is_sharing_declared(service_id("a_db"), service_id("b_db"), &data);
        assert!(is_declared, "{steps:?}");
    }
}
