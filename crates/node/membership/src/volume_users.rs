//! Asks the leader which of this node's volumes still belong to a service.

use std::collections::BTreeSet;

use interfaces::membership::not_a_member;
use types::Fault;
use types::limits::VOLUME_USERS_ASKED_MAX;
use wire::v1;

use crate::{StatusWatch, leader_calls};

/// Names of volumes that services may mount, and of services.
#[derive(Debug, Default)]
pub struct VolumeUsers {
    pub volumes: BTreeSet<String>,
    pub services: BTreeSet<String>,
}

impl VolumeUsers {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.volumes.is_empty() && self.services.is_empty()
    }

    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        !self.volumes.is_disjoint(&other.volumes) || !self.services.is_disjoint(&other.services)
    }
}

impl StatusWatch {
    /// Returns those of the volumes that a service mounts, and those of the services that exist.
    ///
    /// # Errors
    /// Fails without a leader, or if the leader is of release 0.5.
    pub async fn find_volume_users(&self, asked: &VolumeUsers) -> Result<VolumeUsers, Fault> {
        let (tls, managers) = self.contact().await.ok_or_else(not_a_member)?;
        let mut volumes = asked.volumes.iter().cloned();
        let mut services = asked.services.iter().cloned();
        let mut found = VolumeUsers::default();
        loop {
            let request = v1::VolumeUsers {
                volumes: volumes.by_ref().take(VOLUME_USERS_ASKED_MAX).collect(),
                services: services.by_ref().take(VOLUME_USERS_ASKED_MAX).collect(),
            };
            if request == v1::VolumeUsers::default() {
                return Ok(found);
            }
            let response = leader_calls::find_volume_users(&tls, &managers, &request).await?;
            found.volumes.extend(response.volumes);
            found.services.extend(response.services);
        }
    }
}
