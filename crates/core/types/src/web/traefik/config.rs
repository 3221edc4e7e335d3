//! Groups Traefik's labels into routers, services and middlewares.

use std::collections::BTreeMap;

use super::{harmless, instance};
use crate::Labels;
use crate::web::{TraefikFile, WebSpec};

/// The options of one router, service or middleware. Keys are in lower case.
pub(super) type Options<'a> = BTreeMap<String, &'a str>;
/// Routers, services or middlewares by name.
pub(super) type Objects<'a> = BTreeMap<&'a str, Options<'a>>;

#[derive(Default)]
pub(super) struct Config<'a> {
    pub routers: Objects<'a>,
    pub services: Objects<'a>,
    pub middlewares: Objects<'a>,
}

impl<'a> Config<'a> {
    /// Adds a rejection to the spec for each label that could restrict any of the routers.
    pub(super) fn read(labels: &'a Labels, spec: &mut WebSpec) -> Self {
        let mut config = Self::default();
        let mut values = BTreeMap::new();
        // Like Traefik, this merges names that differ in case, under their first spelling.
        let mut spellings = BTreeMap::new();
        for (label, value) in labels {
            let lower = label.trim().to_ascii_lowercase();
            let Some(key) = lower.strip_prefix("traefik.") else { continue };
            let mut reject = |reason: &str| {
                let message = format!("label {label} {reason}, so none of the routers are served");
                spec.rejections.push(message);
            };
            if values.insert(key.to_owned(), value).is_some_and(|other| other != value) {
                reject("is given twice with different values");
            }

            let parts: Vec<_> = key.splitn(4, '.').collect();
            let objects = match parts[..] {
                ["http", "routers", _, _] => &mut config.routers,
                ["http", "services", _, _] => &mut config.services,
                ["http", "middlewares", _, _] => &mut config.middlewares,
                _ if harmless::is_listed(harmless::UNNEEDED, key) => continue,
                _ if harmless::is_listed(harmless::LABELS, key) => {
                    let warning = format!("label {label} is not supported, and has no effect");
                    spec.warnings.push(warning);
                    continue;
                }
                _ if instance::may_select(key) => {
                    spec.selectors.push(label.clone());
                    continue;
                }
                _ => {
                    reject("is not supported and may restrict access");
                    continue;
                }
            };
            let spelling = label.split('.').nth(3).unwrap_or_default();
            let name = *spellings.entry(parts[1..3].join(".")).or_insert(spelling);
            // Every byte of a rule counts towards its default priority.
            let value = if parts[3] == "rule" { value } else { value.trim() };
            objects.entry(name).or_default().insert(parts[3].to_owned(), value);
        }
        config
    }
}

/// Reads a list of names. A name from another provider keeps its suffix, so it isn't found.
pub(super) fn names<'a>(options: &Options<'a>, key: &str) -> Vec<&'a str> {
    let list = options.get(key).copied().unwrap_or_default();
    let local = |name: &'a str| name.trim_end_matches("@docker").trim_end_matches("@swarm");
    items(list).map(local).collect()
}

pub(super) fn items(list: &str) -> impl Iterator<Item = &str> {
    let separator = if list.ends_with(TraefikFile::ITEM_END) { TraefikFile::ITEM_END } else { ',' };
    list.split(separator).map(str::trim).filter(|item| !item.is_empty())
}

pub(super) fn is_false(value: &str) -> bool {
    ["false", "f", "0"].iter().any(|it| value.eq_ignore_ascii_case(it))
}

pub(super) fn is_true(value: &str) -> bool {
    ["true", "t", "1"].iter().any(|it| value.eq_ignore_ascii_case(it))
}
