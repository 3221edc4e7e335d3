//! Resolves a container's device requests, such as GPUs, against the devices of a node.
//!
//! The scheduler and the node both use this code, so they always agree.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::Fault;
use crate::json::is_default;

/// A request for named devices, such as `nvidia.com/gpu=0`, or for a number of GPUs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeviceRequest {
    /// `cdi`, or whose cards; nothing: anybody's.
    #[serde(skip_serializing_if = "is_default")]
    pub driver: String,
    /// -1: all.
    #[serde(skip_serializing_if = "is_default")]
    pub count: i64,
    #[serde(rename = "DeviceIDs", skip_serializing_if = "is_default")]
    pub device_ids: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub capabilities: Vec<Vec<String>>,
}

impl DeviceRequest {
    /// Returns the names of the matching devices among `known`, or says what is missing.
    pub fn resolve<'a>(&self, known: impl Iterator<Item = &'a str>) -> Result<Vec<String>, String> {
        // By vendor and class: the names in it.
        let mut kinds: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (kind, name) in known.filter_map(|name| name.split_once('=')) {
            kinds.entry(kind).or_default().push(name);
        }
        if self.is_by_name() {
            let is_there = |whole: &str| {
                let (kind, name) = whole.split_once('=').unwrap_or((whole, ""));
                kinds.get(kind).is_some_and(|names| names.contains(&name))
            };
            return match self.device_ids.iter().find(|name| !is_there(name)) {
                Some(missing) => Err(missing.clone()),
                None => Ok(self.device_ids.clone()),
            };
        }
        let is_card = |kind: &&str| {
            let (vendor, class) = kind.split_once('/').unwrap_or((kind, ""));
            class == "gpu" && (self.driver.is_empty() || vendor.starts_with(&self.driver))
        };
        let cards = kinds.iter().filter(|(kind, _)| is_card(kind));
        let found = cards.filter_map(|(kind, names)| Some((kind, self.pick(names)?))).next();
        let (kind, names) = found.ok_or_else(|| self.describe())?;
        Ok(names.into_iter().map(|name| format!("{kind}={name}")).collect())
    }

    fn is_by_name(&self) -> bool {
        self.driver == "cdi" || self.device_ids.iter().any(|id| id.contains('='))
    }

    /// Picks from one vendor's devices. Returns `None` if they don't satisfy the request.
    fn pick<'a>(&'a self, names: &[&'a str]) -> Option<Vec<&'a str>> {
        if !self.device_ids.is_empty() {
            let wanted: Vec<&str> = self.device_ids.iter().map(String::as_str).collect();
            return wanted.iter().all(|id| names.contains(id)).then_some(wanted);
        }
        if self.count < 0 && names.contains(&"all") {
            return Some(vec!["all"]);
        }
        // A card has a number, and may have longer names besides.
        let is_number = |name: &&str| name.bytes().all(|byte| byte.is_ascii_digit());
        let mut cards: Vec<&str> = names.iter().copied().filter(is_number).collect();
        if cards.is_empty() {
            cards = names.iter().copied().filter(|name| *name != "all").collect();
        }
        cards.sort_by_key(|name| (name.len(), *name));
        match usize::try_from(self.count) {
            Ok(count) if count > cards.len() => None,
            Ok(count) => Some(cards.split_off(0).into_iter().take(count).collect()),
            Err(_) => (!cards.is_empty()).then_some(cards),
        }
    }

    /// Describes the request for an error message.
    fn describe(&self) -> String {
        match self.count {
            _ if !self.device_ids.is_empty() => format!("gpu={}", self.device_ids.join(",")),
            count if count > 0 => format!("{count} gpus"),
            _ => "gpu=all".to_owned(),
        }
    }

    pub(crate) fn validate(&self) -> Result<(), Fault> {
        let wrong = |message: String| Err(Fault::invalid("--gpus", message));
        if self.count != 0 && !self.device_ids.is_empty() {
            return wrong("cannot set both Count and DeviceIDs on device request".into());
        }
        if self.count < -1 || self.count == 0 && self.device_ids.is_empty() {
            return wrong(format!("{} devices: use a number, or all", self.count));
        }
        if self.is_by_name() {
            let is_name = |id: &&String| {
                id.split_once('=')
                    .is_some_and(|(kind, name)| kind.contains('/') && !name.is_empty())
            };
            return match self.device_ids.iter().find(|id| !is_name(id)) {
                Some(id) => wrong(format!("`{id}` must have the form vendor.com/class=name")),
                None if self.device_ids.is_empty() => wrong("driver cdi needs DeviceIDs".into()),
                None => Ok(()),
            };
        }
        // Capabilities that select features of a GPU are left to the driver's files.
        let mut requested = self.capabilities.iter().flatten();
        match self.capabilities.is_empty() || requested.any(|item| item == "gpu") {
            true => Ok(()),
            false => wrong("only GPU capabilities are supported".into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KNOWN: [&str; 7] = [
        "amd.com/gpu=0",
        "nvidia.com/gpu=0",
        "nvidia.com/gpu=1",
        "nvidia.com/gpu=10",
        "nvidia.com/gpu=GPU-7",
        "nvidia.com/gpu=all",
        "vendor.com/disk=fast",
    ];

    #[test]
    fn a_request_resolves_to_devices_of_one_vendor() {
        let ids = |list: &[&str]| list.iter().map(|id| (*id).to_owned()).collect::<Vec<_>>();
        for (driver, count, device_ids, expected) in [
            ("", -1, &[][..], Ok(&["amd.com/gpu=0"][..])),
            ("nvidia", -1, &[], Ok(&["nvidia.com/gpu=all"])),
            ("", 2, &[], Ok(&["nvidia.com/gpu=0", "nvidia.com/gpu=1"])),
            ("", 4, &[], Err("4 gpus")),
            ("", 0, &["GPU-7", "10"], Ok(&["nvidia.com/gpu=GPU-7", "nvidia.com/gpu=10"])),
            ("", 0, &["11"], Err("gpu=11")),
            ("cdi", 0, &["vendor.com/disk=fast"], Ok(&["vendor.com/disk=fast"])),
            ("", 0, &["vendor.com/disk=slow"], Err("vendor.com/disk=slow")),
        ] {
            let request = DeviceRequest {
                driver: driver.into(),
                count,
                device_ids: ids(device_ids),
                capabilities: Vec::new(),
            };
            assert_eq!(request.validate(), Ok(()));
            let found = request.resolve(KNOWN.into_iter());
            assert_eq!(found, expected.map(ids).map_err(str::to_owned), "{request:?}");
        }
    }

    #[test]
    fn meaningless_requests_are_rejected() {
        let request = |count, id: &str| DeviceRequest {
            count,
            device_ids: (!id.is_empty()).then(|| id.to_owned()).into_iter().collect(),
            ..DeviceRequest::default()
        };
        for wrong in [request(0, ""), request(-2, ""), request(1, "0"), request(0, "a=b")] {
            assert_eq!(wrong.validate().unwrap_err().field, "--gpus", "{wrong:?}");
        }
    }
}
