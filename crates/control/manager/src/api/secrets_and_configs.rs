//! Creates, updates and removes secrets and configs.

use std::sync::Arc;

use state::Change;
use types::{Fault, SecretOrConfigId, SecretOrConfigKind, SecretOrConfigSpec};

use super::ClusterRequest;

impl ClusterRequest {
    /// Returns the new object's ID.
    pub async fn create_secret_or_config(
        &self,
        kind: SecretOrConfigKind,
        spec: SecretOrConfigSpec,
    ) -> Result<SecretOrConfigId, Fault> {
        types::validate_secret_or_config(kind, &spec, self.view.format_level())?;
        let id = self.api.new_id();
        let change =
            Change::CreateSecretOrConfig { id: SecretOrConfigId(id), kind, spec: Arc::new(spec) };
        Ok(SecretOrConfigId(self.write(vec![change]).await?.unwrap_or(id)))
    }

    /// Replaces a spec; `expect` is the version that the user has seen.
    pub async fn update_secret_or_config(
        &self,
        id: SecretOrConfigId,
        expect: u64,
        spec: SecretOrConfigSpec,
    ) -> Result<(), Fault> {
        let change = Change::UpdateSecretOrConfig { id, expect, spec: Arc::new(spec) };
        self.write(vec![change]).await.map(drop)
    }

    pub async fn remove_secret_or_config(&self, id: SecretOrConfigId) -> Result<(), Fault> {
        self.write(vec![Change::RemoveSecretOrConfig(id)]).await.map(drop)
    }
}
