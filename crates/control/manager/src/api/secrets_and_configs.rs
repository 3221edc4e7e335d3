//! Creates, updates and removes secrets and configs.

use std::sync::Arc;

use state::Change;
use types::{DataId, DataKind, DataSpec, Fault};

use super::Turn;

impl Turn {
    /// Returns the new object's ID.
    pub async fn create_data(&self, kind: DataKind, spec: DataSpec) -> Result<DataId, Fault> {
        types::check_data(kind, &spec, self.view.format_level())?;
        let id = self.api.mint();
        let change = Change::CreateData { id: DataId(id), kind, spec: Arc::new(spec) };
        Ok(DataId(self.write(vec![change]).await?.unwrap_or(id)))
    }

    /// Replaces a spec; `expect` is the version that the user has seen.
    pub async fn update_data(&self, id: DataId, expect: u64, spec: DataSpec) -> Result<(), Fault> {
        let change = Change::UpdateData { id, expect, spec: Arc::new(spec) };
        self.write(vec![change]).await.map(drop)
    }

    pub async fn remove_data(&self, id: DataId) -> Result<(), Fault> {
        self.write(vec![Change::RemoveData(id)]).await.map(drop)
    }
}
