//! Keeps the few `inspect` fields that the first release printed differently from Docker's API, for
//! scripts that rely on them.

use docker_api::object::task_of_container;
use serde_json::{Map, Value as Json};

/// Strips the prefix length from virtual addresses.
pub(super) fn service(mut shown: Json) -> Json {
    let vips = shown.pointer_mut("/Endpoint/VirtualIPs").and_then(Json::as_array_mut);
    for address in vips.into_iter().flatten().filter_map(|vip| vip.get_mut("Addr")) {
        let bare = address.as_str().and_then(|text| text.split('/').next()).map(str::to_owned);
        *address = bare.into();
    }
    shown
}

/// Containers are named by the ID of their task.
pub(super) fn network(mut shown: Json) -> Json {
    if let Some(containers) = shown.get_mut("Containers").and_then(Json::as_object_mut) {
        let named = std::mem::take(containers).into_iter().map(|(id, mut container)| {
            let id = task_of_container(&id).map_or(id, |task| task.to_string());
            if let Some(endpoint) = container.get_mut("EndpointID") {
                *endpoint = id.clone().into();
            }
            (id, container)
        });
        *containers = named.collect::<Map<_, _>>();
    }
    shown
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn programs_of_the_first_release_find_their_fields() {
        let vip = |text| json!({ "Endpoint": { "VirtualIPs": [{ "Addr": text }] } });
        assert_eq!(service(vip("10.0.1.2/24")), vip("10.0.1.2"));
        assert_eq!(service(json!({ "ID": "x" })), json!({ "ID": "x" }));
        let task = types::TaskId::MAX;
        let with = |id: String| json!({ "Containers": { id.clone(): { "EndpointID": id } } });
        let shown = network(with(docker_api::object::container_id(task)));
        assert_eq!(shown, with(task.to_string()));
    }
}
