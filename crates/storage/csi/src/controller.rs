//! The calls of a driver's controller service, which create, attach, detach and delete volumes.

use plugin_client::PluginRegistry;
use types::csi::{CsiAttachment, CsiCapacity, CsiDisk, CsiSecrets, CsiVolume};
use types::last_copy::DeletionPermit;
use types::{Labels, PluginKind};

use crate::connection::{Connection, CsiError};
use crate::messages::{
    CONTROLLER_SERVICE, CREATE_DELETE_VOLUME, Capabilities, CapacityRange,
    ControllerPublishRequest, ControllerPublishResponse, ControllerUnpublishRequest,
    CreateVolumeRequest, CreateVolumeResponse, DeleteVolumeRequest, Empty, PUBLISH_READONLY,
    PUBLISH_UNPUBLISH_VOLUME, TopologyRequirement, VOLUME_ACCESSIBILITY_CONSTRAINTS, exposed,
};

/// A connection to the driver of one volume.
pub struct CsiController<'a> {
    connection: Connection,
    volume: &'a CsiVolume,
    secrets: Labels,
    has_topology: bool,
    capabilities: Capabilities,
}

impl<'a> CsiController<'a> {
    pub async fn connect(
        registry: &PluginRegistry,
        volume: &'a CsiVolume,
        secrets: &CsiSecrets,
    ) -> Result<Self, CsiError> {
        let connection =
            Connection::open(registry, volume.driver(), PluginKind::CsiController).await?;
        let plugin: Capabilities =
            connection.query("/csi.v1.Identity/GetPluginCapabilities").await?;
        let capabilities = match plugin.has(CONTROLLER_SERVICE) {
            true => connection.query("/csi.v1.Controller/ControllerGetCapabilities").await?,
            false => Capabilities::default(),
        };

        let has_topology = plugin.has(VOLUME_ACCESSIBILITY_CONSTRAINTS);
        Ok(Self { connection, volume, secrets: exposed(secrets), has_topology, capabilities })
    }

    pub async fn create(self) -> Result<CsiDisk, CsiError> {
        self.require(CREATE_DELETE_VOLUME, "create volumes")?;
        let spec = &self.volume.request.spec;
        let wants_topology = spec.topology != Default::default();
        if wants_topology && !self.has_topology {
            return Err(self.unable("place volumes by topology: remove the topology options"));
        }

        let bytes = |count: u64| i64::try_from(count).unwrap_or(i64::MAX);
        let request = CreateVolumeRequest {
            name: self.volume.name_for_driver(),
            capacity_range: (spec.capacity != CsiCapacity::default()).then(|| CapacityRange {
                required_bytes: bytes(spec.capacity.required_bytes),
                limit_bytes: bytes(spec.capacity.limit_bytes),
            }),
            volume_capabilities: vec![(&spec.access_mode).into()],
            parameters: self.volume.request.options.clone(),
            secrets: self.secrets,
            accessibility_requirements: wants_topology.then(|| TopologyRequirement {
                requisite: spec.topology.requisite.iter().map(Into::into).collect(),
                preferred: spec.topology.preferred.iter().map(Into::into).collect(),
            }),
        };
        let response: CreateVolumeResponse =
            self.connection.call("/csi.v1.Controller/CreateVolume", request).await?;

        let created = response.volume.filter(|volume| !volume.volume_id.is_empty());
        let created =
            created.ok_or_else(|| CsiError::Rejected("CreateVolume returned no ID".to_owned()))?;
        Ok(CsiDisk {
            handle: created.volume_id,
            capacity_bytes: u64::try_from(created.capacity_bytes).unwrap_or(0),
            context: created.volume_context,
            topology: created.accessible_topology.into_iter().map(Into::into).collect(),
            is_detachable: self.capabilities.has(PUBLISH_UNPUBLISH_VOLUME),
        })
    }

    pub async fn delete(self, disk: &CsiDisk, _permit: DeletionPermit) -> Result<(), CsiError> {
        self.require(CREATE_DELETE_VOLUME, "delete volumes")?;
        let request = DeleteVolumeRequest { volume_id: disk.handle.clone(), secrets: self.secrets };
        match self.connection.call("/csi.v1.Controller/DeleteVolume", request).await {
            // The specification asks for success here, but not every driver follows it.
            Ok(Empty {}) | Err(CsiError::NotFound(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns the context for the node's calls.
    pub async fn attach(self, disk: &CsiDisk, to: &CsiAttachment) -> Result<Labels, CsiError> {
        if !self.has_attachments(disk)? {
            return Ok(Labels::new());
        }

        let request = ControllerPublishRequest {
            volume_id: disk.handle.clone(),
            node_id: to.driver_node.clone(),
            volume_capability: Some((&self.volume.request.spec.access_mode).into()),
            readonly: to.is_read_only && self.capabilities.has(PUBLISH_READONLY),
            secrets: self.secrets,
            volume_context: disk.context.clone(),
        };
        let response: ControllerPublishResponse =
            self.connection.call("/csi.v1.Controller/ControllerPublishVolume", request).await?;
        Ok(response.publish_context)
    }

    /// `NOT_FOUND` is an error, because it doesn't prove that the node has lost access.
    pub async fn detach(self, disk: &CsiDisk, from: &CsiAttachment) -> Result<(), CsiError> {
        // An empty ID would detach the volume from all nodes.
        if !self.has_attachments(disk)? || from.driver_node.is_empty() {
            return Ok(());
        }

        let request = ControllerUnpublishRequest {
            volume_id: disk.handle.clone(),
            node_id: from.driver_node.clone(),
            secrets: self.secrets,
        };
        let path = "/csi.v1.Controller/ControllerUnpublishVolume";
        self.connection.call(path, request).await.map(|Empty {}| ())
    }

    /// A failover relies on the capability that the driver had when it created the volume.
    fn has_attachments(&self, disk: &CsiDisk) -> Result<bool, CsiError> {
        if disk.is_detachable {
            self.require(PUBLISH_UNPUBLISH_VOLUME, "attach and detach volumes any more")?;
        }
        Ok(self.capabilities.has(PUBLISH_UNPUBLISH_VOLUME))
    }

    fn require(&self, capability: i32, action: &str) -> Result<(), CsiError> {
        if self.capabilities.has(capability) { Ok(()) } else { Err(self.unable(action)) }
    }

    fn unable(&self, action: &str) -> CsiError {
        CsiError::Rejected(format!("plugin {} cannot {action}", self.volume.driver()))
    }
}
