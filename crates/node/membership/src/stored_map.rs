//! Starts the data path from the network map that the last daemon stored.
//!
//! This doesn't wait for the membership, so a manager that is locked or can't start keeps its
//! published ports too.

use agent::{MapFile, MapOwner, TaskDb};
use anyhow::Result;
use types::NodeId;

use crate::Membership;
use crate::swarm_dir::MemberSettings;

impl Membership {
    pub(super) fn map_file(&self) -> MapFile {
        let runtime = &self.parts.runtime;
        MapFile::new(&runtime.options().run_dir, runtime.boot_id())
            .reporting_to(self.network().path().repairs().clone())
    }

    /// Does nothing if the data path already has a map. The agent must not be running.
    pub(super) async fn restore_network_map(&self, settings: &MemberSettings) {
        if self.network().has_map() || self.dir.original().is_some() {
            return;
        }
        if self.network().path().has_lost_namespaces() {
            return self.map_file().discard();
        }

        if let Err(error) = self.try_restore_network_map(settings).await {
            tracing::warn!(error = format!("{error:#}"), "cannot apply the stored network map");
        }
    }

    async fn try_restore_network_map(&self, settings: &MemberSettings) -> Result<()> {
        let db = TaskDb::open(&self.dir.tasks())?;
        let node = self.dir.tls().ok().map(|tls| NodeId(tls.identity().node));
        let owner = MapOwner { node, order_index: db.order_index()? };
        let file = self.map_file();
        let Some(map) = interfaces::run_blocking(move || file.load(owner)).await? else {
            return Ok(());
        };

        // With a map, the data path removes whatever it hasn't been told about.
        self.start_data_path(settings).await;
        self.block_manager_ports(settings, &db.managers()?).await;

        tracing::info!(index = map.index, "starting from the stored network map");
        // Every daemon would get the same map, so a panic must not end this one.
        let restored = supervision::catch_future(self.network().restore(map)).await;
        Ok(restored.map_err(|panic| anyhow::anyhow!("{panic}"))??)
    }
}
