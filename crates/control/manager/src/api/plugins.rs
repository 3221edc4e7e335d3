//! Adds, changes and removes the plugins that the cluster installs on its nodes.

use state::Change;
use types::{ClusterPlugin, ErrorCode, Fault, is_same_plugin};

use super::ClusterRequest;

impl ClusterRequest {
    pub fn cluster_plugin(&self, name: &str) -> Result<&ClusterPlugin, Fault> {
        let found = self.view.cluster_plugins().iter().find(|it| is_same_plugin(&it.name, name));
        found.ok_or_else(|| {
            Fault::new(ErrorCode::NotFound, format!("plugin \"{name}\" not found in the cluster"))
                .hint("list the cluster's plugins with `shoal plugin ls --cluster`")
        })
    }

    /// Stores a plugin. Its revision must be the one that it replaces, or empty if it is new.
    pub async fn set_cluster_plugin(&self, mut plugin: ClusterPlugin) -> Result<(), Fault> {
        plugin.validate()?;
        let name = plugin.name.clone();
        let expect = std::mem::replace(&mut plugin.revision, self.api.new_id().to_string());
        if expect.is_empty() && self.cluster_plugin(&name).is_ok() {
            let fault = Fault::new(ErrorCode::Conflict, format!("plugin {name} already exists"));
            return Err(
                fault.hint(format!("to change it, run `shoal plugin upgrade --cluster {name}`"))
            );
        }
        let plugin = Some(Box::new(plugin));
        self.write(vec![Change::SetClusterPlugin { name, expect, plugin }]).await.map(drop)
    }

    pub async fn remove_cluster_plugin(&self, name: &str) -> Result<(), Fault> {
        let ClusterPlugin { name, revision, .. } = self.cluster_plugin(name)?.clone();
        let change = Change::SetClusterPlugin { name, expect: revision, plugin: None };
        self.write(vec![change]).await.map(drop)
    }
}
