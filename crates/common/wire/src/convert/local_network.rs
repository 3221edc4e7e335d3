//! Conversions of local networks.

use base::Timestamp;
use types::{Fault, LocalNetwork};

use super::{all, id, required};
use crate::v1;

impl From<&LocalNetwork> for v1::LocalNetwork {
    fn from(network: &LocalNetwork) -> Self {
        Self {
            id: crate::id_bytes(network.id.0),
            created_at: network.created.0,
            spec: Some((&network.spec).into()),
            subnets: network.subnets.iter().map(Into::into).collect(),
            swarm: network.swarm,
        }
    }
}

impl TryFrom<v1::LocalNetwork> for LocalNetwork {
    type Error = Fault;

    fn try_from(network: v1::LocalNetwork) -> Result<Self, Fault> {
        Ok(Self {
            id: id(&network.id, "network.id")?,
            created: Timestamp(network.created_at),
            spec: required(network.spec, "network.spec")?.try_into()?,
            subnets: all(network.subnets)?,
            swarm: network.swarm,
        })
    }
}
