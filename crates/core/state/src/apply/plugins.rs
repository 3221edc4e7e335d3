//! Applies changes to the list of plugins that the cluster installs on its nodes.

use types::{ClusterPlugin, limits};

use super::EntryStamp;
use crate::{ApplyError, Snapshot, StateEvent};

impl Snapshot {
    #[must_use]
    pub fn cluster_plugins(&self) -> &[ClusterPlugin] {
        self.cluster().map_or(&[], |cluster| &cluster.plugins)
    }

    pub(super) fn set_cluster_plugin(
        &mut self,
        stamp: EntryStamp,
        name: &str,
        expect: &str,
        plugin: Option<&ClusterPlugin>,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let mut plugins = self.cluster_plugins().to_vec();
        let present = plugins.extract_if(.., |known| known.name == name).next();
        if present.map(|known| known.revision).unwrap_or_default() != expect {
            return Err(ApplyError::OutOfDate { what: format!("plugin {name}") });
        }
        plugins.extend(plugin.cloned());
        if plugins.len() > limits::CLUSTER_PLUGINS_MAX {
            return Err(ApplyError::Full { what: "plugins", max: limits::CLUSTER_PLUGINS_MAX });
        }
        plugins.sort_by(|first, second| first.name.cmp(&second.name));
        self.with_cluster(stamp, events, |cluster| cluster.plugins = plugins)
    }
}
