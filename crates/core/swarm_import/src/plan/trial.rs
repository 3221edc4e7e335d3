//! Describes what an import would create, so that the managers can try it. Their check and their
//! scheduler decide whether Shoal can run the services.

use std::collections::BTreeMap;

use serde_json::{Value as Json, json};

use super::PlanInput;
use crate::json::id_of;
use crate::{ImportRecord, ImportedObject, ImportedService, ObjectKind, specs};

/// The requests that would bring a group to Shoal.
#[derive(Clone, Debug, Default)]
pub struct Trial {
    /// `networks`, `secrets` or `configs`, each with the body of its request.
    pub resources: Vec<(String, Json)>,
    /// In the order in which they start.
    pub services: Vec<TrialService>,
}

#[derive(Clone, Debug)]
pub struct TrialService {
    pub spec: Json,
    /// The number of tasks that must run.
    pub tasks: usize,
}

pub(super) fn describe(input: &PlanInput, record: &ImportRecord) -> Trial {
    let ids = placeholder_ids(record);
    let with_tasks = |service: &ImportedService| {
        let spec = specs::translate(record, service, &ids);
        let spec = specs::start_in_shoal(service, &spec, service.data_nodes.len(), "trial");
        match service.is_finished {
            true => TrialService { spec: specs::await_next_run(&spec), tasks: 0 },
            false => TrialService { spec, tasks: service.running },
        }
    };
    let finished = record.services.iter().filter(|service| service.is_finished);
    let new = record.objects.iter().filter(|object| object.is_new && !object.is_predefined());
    Trial {
        resources: new.filter_map(|object| request_for(input, object)).collect(),
        services: record.moving_services().into_iter().chain(finished).map(with_tasks).collect(),
    }
}

fn request_for(input: &PlanInput, object: &ImportedObject) -> Option<(String, Json)> {
    let all = match object.kind {
        ObjectKind::Network => &input.swarm.networks,
        ObjectKind::Secret => &input.swarm.secrets,
        ObjectKind::Config => &input.swarm.configs,
    };
    let original = all.iter().find(|it| id_of(it) == object.swarm_id)?;
    let body = if object.kind == ObjectKind::Network {
        // If Shoal already uses the subnet, the import lets it choose another.
        let mut request = specs::network_request(original);
        request["IPAM"] = Json::Null;
        request
    } else {
        // The command never sees a secret, and the configs could make the request too large.
        json!({ "Name": object.name, "Labels": original["Spec"]["Labels"], "Data": "AA==" })
    };
    Some((format!("{}s", object.kind.name()), body))
}

/// The managers find the objects by name, but a secret or config still needs a well-formed ID.
fn placeholder_ids(record: &ImportRecord) -> BTreeMap<String, String> {
    let placeholder = |(number, object): (usize, &ImportedObject)| {
        let is_network = object.kind == ObjectKind::Network;
        let id = if is_network { object.name.clone() } else { format!("1{number:024}") };
        (object.swarm_id.clone(), id)
    };
    record.objects.iter().enumerate().map(placeholder).collect()
}
