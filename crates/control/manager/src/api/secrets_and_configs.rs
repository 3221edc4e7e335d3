//! Creates, updates and removes secrets and configs.

use std::sync::Arc;

use state::Change;
use types::{ErrorCode, Fault, SecretOrConfigId, SecretOrConfigKind, SecretOrConfigSpec};

use super::ClusterRequest;

impl ClusterRequest {
    /// Returns the new object's ID.
    pub async fn create_secret_or_config(
        &self,
        kind: SecretOrConfigKind,
        spec: SecretOrConfigSpec,
    ) -> Result<SecretOrConfigId, Fault> {
        types::validate_secret_or_config(kind, &spec, self.view.format_level())?;
        check_template(&spec)?;
        let id = self.api.new_id();
        let spec = Arc::new(spec);
        let change = Change::CreateSecretOrConfig {
            id: SecretOrConfigId(id),
            kind,
            spec: Arc::clone(&spec),
        };

        if let Some(driver) = spec.driver_name() {
            access::authorize_changes(&self.view, &self.caller, std::slice::from_ref(&change))?;
            self.check_new_driver_secret(&spec.name, driver).await?;
        }
        self.write(vec![change]).await.map(|()| SecretOrConfigId(id))
    }

    async fn check_new_driver_secret(&self, name: &str, driver: &str) -> Result<(), Fault> {
        if let Some(reader) = access::stored_value_reader(&self.view, name) {
            let message = format!("{reader} reads secret {name}, so it needs a stored value");
            return Err(Fault::invalid("--driver", message).hint("choose another name"));
        }

        let found = self.api.dispatcher.plugins.find_secret_provider(driver).await;
        found.map(drop).map_err(|error| {
            let fault = Fault::invalid("--driver", format!("on the leader: {error}"));
            let hint = "install it on every manager, with `shoal plugin install --cluster`";
            Fault { code: ErrorCode::FailedPrecondition, ..fault }.hint(hint)
        })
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

        // A rejected change still enters the Raft log. It must not carry a field that older
        // managers can't read, or a value for a secret whose values are never stored.
        if let Some(old) = self.view.data(id) {
            old.spec.check_same_driver(&spec)?;
            types::validate_secret_or_config(old.kind, &spec, self.view.format_level())?;
            if (&old.spec.content, &old.spec.template) != (&spec.content, &spec.template) {
                check_template(&spec)?;
            }
        }
        self.check_route_secret(id, &spec.content.0)?;
        self.check_routes_of_traefik_file(id, &change)?;
        self.write(vec![change]).await.map(drop)
    }

    pub async fn remove_secret_or_config(&self, id: SecretOrConfigId) -> Result<(), Fault> {
        let changes = vec![Change::RemoveSecretOrConfig(id)];
        access::authorize_changes(&self.view, &self.caller, &changes)?;
        let users = access::FileUsers::find(&self.view);
        let user = users.of(id).iter().find_map(|user| Some((user, user.way_to_release()?)));
        if let Some((file, (user, hint))) = self.view.data(id).zip(user) {
            let message = format!("{} {} is in use by {user}", file.kind.name(), file.spec.name);
            return Err(Fault::new(ErrorCode::FailedPrecondition, message).hint(hint));
        }
        self.write(changes).await.map(drop)
    }
}

/// Checks only the depth, because anything else may depend on the task.
fn check_template(spec: &SecretOrConfigSpec) -> Result<(), Fault> {
    if spec.template.is_empty() {
        return Ok(());
    }
    template::check_nesting(&String::from_utf8_lossy(&spec.content.0))
        .map_err(|error| Fault::invalid("--template-driver", format!("invalid template: {error}")))
}
