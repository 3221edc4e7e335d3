//! Works out who may connect to a standalone container's published ports.
//!
//! A port from before 0.6 is exempt from the host's firewall. That belongs to the container's name,
//! so `docker compose up` can recreate the container without closing it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use node_network::PortRequest;
use types::Fault;
use types::labels::PORT_ALLOW;
use types::port_access::{PortAccess, PortKey, check_lists, is_list_label, list_for};

use crate::request::ports::requests;
use crate::{ContainerSettings, Supervisor};

/// How the labels for lists start, and their likely misspellings.
pub(crate) const PORT_LABELS: &str = "shoal.port";

/// The exempt ports of each container name. This is a stored format.
pub(crate) type Exemptions = BTreeMap<String, BTreeSet<PortKey>>;

/// A range leaves the choice of a port to Shoal.
fn key_of(port: &PortRequest) -> PortKey {
    let published = if port.first < port.last { 0 } else { port.first };
    PortKey::new(port.protocol, published, port.target)
}

pub(crate) fn access(settings: &ContainerSettings, ports: &[PortRequest]) -> PortAccess {
    PortAccess::new(ports.iter().map(|port| {
        let key = key_of(port);
        let is_exempt = settings.exempt_ports.as_ref().is_none_or(|all| all.contains(&key));
        (key, list_for(&settings.config.labels, port.first), is_exempt)
    }))
}

/// Refuses a list that wouldn't have its effect.
pub(crate) fn check_labels(settings: &ContainerSettings) -> Result<(), Fault> {
    let labels = &settings.config.labels;
    if let Some(key) = labels.keys().find(|key| key.starts_with(PORT_LABELS) && !is_list_label(key))
    {
        return Err(
            Fault::invalid(key, "is not a label of Shoal").hint(format!("use {PORT_ALLOW}"))
        );
    }

    let has_other_network = settings.host.network_mode == "host" || settings.network_of().is_some();
    if has_other_network && labels.keys().any(|key| is_list_label(key)) {
        let message = "can't apply to a container on the host's or another container's network";
        let hint = "use the host's firewall, or label the container that publishes the ports";
        return Err(Fault::invalid(PORT_ALLOW, message).hint(hint));
    }

    let ports = requests(&settings.config, &settings.host)?;
    let mut lists = BTreeMap::new();
    for port in &ports {
        let list = list_for(labels, port.first);
        if *lists.entry(key_of(port)).or_insert(list) != list {
            let message = format!("gives {} two different lists", key_of(port));
            return Err(Fault::invalid(PORT_ALLOW, message).hint("publish it on fixed ports"));
        }
    }
    check_lists(labels, &Vec::from_iter(ports.iter().map(|port| port.first)))
}

impl Supervisor {
    /// Adds the ports of the containers from before 0.6 to the stored exemptions.
    pub(crate) fn load_exemptions(&self) {
        let mut found = Exemptions::new();
        for settings in
            self.all().iter().map(|it| it.settings()).filter(|it| it.exempt_ports.is_none())
        {
            let ports = requests(&settings.config, &settings.host).unwrap_or_default();
            for port in ports.iter().filter(|port| port.host.is_none_or(|it| !it.is_loopback())) {
                found.entry(settings.name.clone()).or_default().insert(key_of(port));
            }
        }

        let file = self.runtime().options().data_dir.join("port-exemptions.json");
        *self.0.exemptions.lock() = merge(&file, found.clone()).unwrap_or_else(|error| {
            tracing::error!(%error, ?file, "cannot store the exempt ports");
            found
        });
    }

    /// Returns the exempt ports of a new container. Compose creates a replacement under a name such
    /// as `0123456789ab_db`, and then renames it.
    pub(crate) fn exempt_ports(&self, name: &str) -> BTreeSet<PortKey> {
        let name = name.trim_start_matches('/');
        let is_id = |text: &str| text.len() == 12 && text.bytes().all(|it| it.is_ascii_hexdigit());
        let replaced = name.split_once('_').filter(|(id, _)| is_id(id)).map(|(_, name)| name);
        self.0.exemptions.lock().get(replaced.unwrap_or(name)).cloned().unwrap_or_default()
    }
}

fn merge(file: &Path, found: Exemptions) -> io::Result<Exemptions> {
    let stored: Exemptions = safefs::read_record(file)?.unwrap_or_default();
    let mut all = stored.clone();
    for (name, ports) in found {
        all.entry(name).or_default().extend(ports);
    }
    if all != stored {
        safefs::write_record(file, &all)?;
    }
    Ok(all)
}
