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
        let spec = Arc::new(spec);
        let change = Change::UpdateSecretOrConfig { id, expect, spec: Arc::clone(&spec) };
        access::authorize_changes(&self.view, &self.caller, std::slice::from_ref(&change))?;
        self.check_route_secret(id, Some(&spec.content.0))?;
        self.write(vec![change]).await.map(drop)
    }

    pub async fn remove_secret_or_config(&self, id: SecretOrConfigId) -> Result<(), Fault> {
        let changes = vec![Change::RemoveSecretOrConfig(id)];
        access::authorize_changes(&self.view, &self.caller, &changes)?;
        self.check_route_secret(id, None)?;
        self.check_unused_by_follows(id)?;
        self.write(changes).await.map(drop)
    }
}
