//! The calls of a driver's node service, which stage and publish volumes, and the paths they use.
//!
//! Both paths are below the plugin's propagated mount. The host can then create the staging
//! directory, as the specification requires, and a staged volume survives a restart of the plugin.

use std::path::{Path, PathBuf};

use plugin_client::PluginRegistry;
use types::csi::{CsiDriverInfo, CsiMountRequest, NODE_ID_BYTES_MAX};
use types::{PluginKind, VolumeId};

use crate::connection::{Connection, CsiError};
use crate::messages::{
    Capabilities, Empty, NodeInfoResponse, NodePublishRequest, NodeStageRequest,
    NodeUnmountRequest, STAGE_UNSTAGE_VOLUME, exposed,
};

/// A connection to the driver of one volume.
pub(crate) struct CsiNode {
    connection: Connection,
    /// `None` if the driver doesn't stage volumes.
    pub staging: Option<SharedPath>,
    pub target: SharedPath,
}

/// A path that both the plugin and the host can reach.
#[derive(Clone, Debug)]
pub(crate) struct SharedPath {
    in_plugin: String,
    /// The host's side of the propagated mount.
    pub root: PathBuf,
    pub below_root: PathBuf,
}

impl SharedPath {
    pub(crate) fn on_host(&self) -> PathBuf {
        self.root.join(&self.below_root)
    }
}

pub(crate) async fn driver_info(
    registry: &PluginRegistry,
    plugin: &str,
) -> Result<CsiDriverInfo, CsiError> {
    let connection = Connection::open(registry, plugin, PluginKind::CsiNode).await?;
    let response: NodeInfoResponse = connection.query("/csi.v1.Node/NodeGetInfo").await?;
    let info = CsiDriverInfo {
        plugin: plugin.to_owned(),
        node_id: response.node_id,
        volumes_max: u64::try_from(response.max_volumes_per_node).unwrap_or(0),
        topology: response.accessible_topology.map(Into::into).unwrap_or_default(),
        ..CsiDriverInfo::default()
    };

    let rule = format!("a node ID of 1 to {NODE_ID_BYTES_MAX} bytes, and a topology within 4 KiB");
    let invalid = || CsiError::Rejected(format!("NodeGetInfo must return {rule}"));
    Some(info).filter(CsiDriverInfo::is_valid).ok_or_else(invalid)
}

impl CsiNode {
    pub(crate) async fn connect(
        registry: &PluginRegistry,
        plugin: &str,
        volume: VolumeId,
    ) -> Result<Self, CsiError> {
        let connection = Connection::open(registry, plugin, PluginKind::CsiNode).await?;
        let capabilities: Capabilities =
            connection.query("/csi.v1.Node/NodeGetCapabilities").await?;

        let paths = &connection.plugin.paths;
        let shared = |dir: &str| {
            let in_plugin = format!("{dir}/{volume}");
            let below_root = Path::new(&in_plugin).strip_prefix(paths.mounts_inside.as_ref()?);
            let below_root = below_root.ok()?.to_owned();
            Some(SharedPath { in_plugin, root: paths.mounts_on_host.clone(), below_root })
        };
        let staging = shared("/data/staged").or_else(|| shared("/data/published/staged"));
        let staging = staging.filter(|_| capabilities.has(STAGE_UNSTAGE_VOLUME));
        let target = shared("/data/published").ok_or_else(|| {
            CsiError::Rejected(format!("plugin {plugin} does not propagate /data/published"))
        })?;
        Ok(Self { connection, staging, target })
    }

    pub(crate) async fn stage(&self, wanted: &CsiMountRequest) -> Result<(), CsiError> {
        let Some(staging) = &self.staging else { return Ok(()) };
        let request = NodeStageRequest {
            volume_id: wanted.handle.clone(),
            publish_context: wanted.publish_context.clone(),
            staging_target_path: staging.in_plugin.clone(),
            volume_capability: Some((&wanted.access_mode).into()),
            secrets: exposed(&wanted.secrets),
            volume_context: wanted.volume_context.clone(),
        };
        self.connection.call("/csi.v1.Node/NodeStageVolume", request).await.map(|Empty {}| ())
    }

    pub(crate) async fn publish(&self, wanted: &CsiMountRequest) -> Result<(), CsiError> {
        let staging = self.staging.as_ref().map(|staging| staging.in_plugin.clone());
        let request = NodePublishRequest {
            volume_id: wanted.handle.clone(),
            publish_context: wanted.publish_context.clone(),
            staging_target_path: staging.unwrap_or_default(),
            target_path: self.target.in_plugin.clone(),
            volume_capability: Some((&wanted.access_mode).into()),
            readonly: wanted.is_read_only,
            secrets: exposed(&wanted.secrets),
            volume_context: wanted.volume_context.clone(),
        };
        self.connection.call("/csi.v1.Node/NodePublishVolume", request).await.map(|Empty {}| ())
    }

    pub(crate) async fn unpublish(&self, handle: &str) -> Result<(), CsiError> {
        self.unmount("/csi.v1.Node/NodeUnpublishVolume", handle, &self.target).await
    }

    pub(crate) async fn unstage(&self, handle: &str) -> Result<(), CsiError> {
        let Some(staging) = &self.staging else { return Ok(()) };
        self.unmount("/csi.v1.Node/NodeUnstageVolume", handle, staging).await
    }

    /// Trusts the mount table rather than the response of the driver.
    async fn unmount(
        &self,
        method: &'static str,
        handle: &str,
        path: &SharedPath,
    ) -> Result<(), CsiError> {
        let request =
            NodeUnmountRequest { volume_id: handle.to_owned(), path: path.in_plugin.clone() };
        match self.connection.call(method, request).await {
            Ok(Empty {}) | Err(CsiError::NotFound(_)) => {}
            Err(error) => return Err(error),
        }

        if safefs::mount::is_mounted(&path.on_host()) {
            let problem = format!("the driver has left {} mounted", path.in_plugin);
            return Err(CsiError::Rejected(problem));
        }
        // Shoal creates the staging directory, and some drivers leave the target behind.
        let _ = std::fs::remove_dir(path.on_host());
        Ok(())
    }
}
