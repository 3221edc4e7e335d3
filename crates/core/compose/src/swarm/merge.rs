//! Merges one file over another as `docker stack deploy` does.
//!
//! Docker can't tell `false`, zero or an empty text from a missing value, so most of these override
//! nothing.

use crate::fields::{MergeRule, RESOURCES};
use crate::merge::{by_target, remove_duplicates};
use crate::{YamlNode, YamlValue};

pub(crate) fn merge_document(root: &mut YamlNode, mut over: YamlNode) {
    // A network, volume, secret or config is replaced as a whole.
    for kind in RESOURCES {
        for (name, resource) in std::mem::take(over.remove(kind).map_mut()) {
            *root.entry(kind).entry(&name) = resource;
        }
    }

    for (name, mut service) in std::mem::take(over.remove("services").map_mut()) {
        let known = root.entry("services").entry(&name);
        // Docker removes duplicate ports even if the later file has none.
        if known["ports"].is_set() {
            service.set_default("ports", YamlValue::List(Vec::new()));
        }
        merge(known, service, ["", ""]);
    }
    root.map_mut().append(over.map_mut());
}

/// `keys` are those of the value's parent, and of the value.
fn merge(base: &mut YamlNode, over: YamlNode, keys: [&str; 2]) {
    let replaces = match keys {
        ["labels" | "sysctls" | "options" | "ulimits", _]
        | ["deploy", "replicas"]
        | ["update_config" | "rollback_config", "parallelism"]
        | ["restart_policy", "max_attempts"]
        | ["healthcheck", "retries"] => over.is_present(),
        ["", "command" | "entrypoint"] => over.is_set(),
        ["", "logging"] => {
            let [old, new] = [base["driver"].text(), over["driver"].text()];
            !old.is_empty() && !new.is_empty() && old != new
        }
        _ => false,
    };
    if replaces || !base.is_present() {
        *base = over;
        return;
    }
    if keys[0] == "networks" && over.is_present() {
        base.remove("aliases");
    }

    let is_set = over.is_set();
    match (&mut base.value, over.value) {
        (YamlValue::Map(old), YamlValue::Map(new)) => {
            for (key, item) in new {
                merge(old.entry(key.clone()).or_default(), item, [keys[1], key.as_str()]);
            }
        }
        (YamlValue::List(old), YamlValue::List(new)) => {
            old.extend(new);
            remove_duplicates(base, list_rule(keys[1]));
        }
        (_, value) if is_set => (base.value, base.location) = (value, over.location),
        _ => {}
    }
}

fn list_rule(key: &str) -> MergeRule {
    match key {
        "ports" => MergeRule::Unique(|it| it.get("published").unwrap_or(it).text().to_owned()),
        "secrets" | "configs" => MergeRule::Unique(|it| it["source"].text().to_owned()),
        "volumes" => MergeRule::Unique(|it| by_target(it, "")),
        _ => MergeRule::Deep,
    }
}
