//! The credentials and the age key of a stack that follows Git.

use encrypted_files::AgeKeys;
use manager::ClusterRequest;
use state::Snapshot;
use types::SecretOrConfigKind::Secret;
use types::git_follow::FollowSettings;
use types::{ErrorCode, Fault, SecretOrConfigSpec, SensitiveBytes, labels};

/// A secret that the settings don't name is empty.
pub(super) struct FollowSecrets {
    pub(super) git: String,
    pub(super) registry: String,
    pub(super) age: String,
}

impl FollowSecrets {
    pub(super) fn read(view: &Snapshot, settings: &FollowSettings) -> Result<Self, Fault> {
        let registry = read("--registry-secret", view, &settings.registry_secret)?;
        let config: serde_json::Value = serde_json::from_str(&registry).unwrap_or_default();
        let has_helper = config.get("credsStore").is_some_and(|name| name != "");
        if !registry.is_empty() && (has_helper || !config["auths"].is_object()) {
            let message = "store a Docker config.json in it that has `auths` and no `credsStore`";
            return Err(Fault::invalid("--registry-secret", message));
        }

        Ok(Self {
            git: read("--git-secret", view, &settings.git_secret)?,
            registry,
            age: read("--age-secret", view, &settings.age_secret)?,
        })
    }
}

fn read(option: &str, view: &Snapshot, name: &str) -> Result<String, Fault> {
    if name.is_empty() {
        return Ok(String::new());
    }
    let invalid = |problem: &str| Fault::invalid(option, format!("secret {name} {problem}"));
    let secret = view.secret_or_config_by_name(Secret, name);
    let spec = &secret.ok_or_else(|| invalid("doesn't exist: use `shoal secret create`"))?.spec;

    // A commit or a deploy token could mount such a secret.
    if labels::is_usable_by_a_stack(&spec.labels) {
        return Err(invalid("is shared or belongs to a stack: create a separate one"));
    }

    let content = spec.stored_content().map_err(|problem| Fault::invalid(option, problem))?;
    base::decode_text(content).map_err(|_| invalid("must be UTF-8 text"))
}

pub(crate) fn recipients(view: &Snapshot, settings: &FollowSettings) -> Result<Vec<String>, Fault> {
    let keys = AgeKeys::parse(&read("--age-secret", view, &settings.age_secret)?);
    Ok(keys.map_err(|error| Fault::invalid("--age-secret", error.to_string()))?.recipients())
}

/// Rejects an update that would expose a followed stack's secret, or lose one of its age keys.
pub(crate) fn check_update(view: &Snapshot, spec: &SecretOrConfigSpec) -> Result<(), Fault> {
    let name = &spec.name;
    let in_use = |stack: &str, reason: &str| {
        let message = format!("secret {name} is in use by stack {stack}: {reason}");
        Fault::new(ErrorCode::FailedPrecondition, message)
    };
    let Some(stack) = access::follower_using(view, name) else { return Ok(()) };
    if labels::is_usable_by_a_stack(&spec.labels) {
        return Err(in_use(stack, "it can't be shared or belong to a stack"));
    }

    let text = base::decode_text(&spec.content.0).unwrap_or_default();
    let new = AgeKeys::parse(&text).map(|keys| keys.recipients()).unwrap_or_default();
    for follow in view.git_follows().filter(|it| it.settings.age_secret.eq_ignore_ascii_case(name))
    {
        let old = recipients(view, &follow.settings).unwrap_or_default();
        if new.is_empty() || old.iter().any(|key| !new.contains(key)) {
            return Err(in_use(&follow.name, "it must keep its current age keys")
                .hint("to switch keys, run `shoal stack follow` with another --age-secret"));
        }
    }
    Ok(())
}

/// Checks the secrets of new settings, and gives the stack an age key if it has none.
pub(crate) async fn prepare(
    cluster: &ClusterRequest,
    stack: &str,
    settings: &mut FollowSettings,
) -> Result<(), Fault> {
    let view = &cluster.view;
    FollowSecrets::read(view, settings)?;
    if settings.age_secret.is_empty() {
        settings.age_secret = match view.git_follow(stack) {
            Some(old) => old.settings.age_secret.clone(),
            None => format!("{stack}-age-key"),
        };
        if view.secret_or_config_by_name(Secret, &settings.age_secret).is_none() {
            return create_key(cluster, &settings.age_secret).await;
        }
    }

    let own = recipients(view, settings)?;
    for other in view.git_follows().filter(|other| other.name != stack) {
        if recipients(view, &other.settings).unwrap_or_default().iter().any(|it| own.contains(it)) {
            let message = format!("stack {} has this key: give each stack its own", other.name);
            return Err(Fault::invalid("--age-secret", message));
        }
    }
    Ok(())
}

/// The secret is outside the stack, so the repository's files stay readable after `stack rm`.
async fn create_key(cluster: &ClusterRequest, name: &str) -> Result<(), Fault> {
    let key = AgeKeys::generate();
    let key = key.ok_or_else(|| Fault::new(ErrorCode::Internal, "cannot generate an age key"))?;
    let spec = SecretOrConfigSpec {
        name: name.to_owned(),
        labels: types::Labels::default(),
        content: SensitiveBytes(key.into_bytes()),
        template: String::new(),
        driver: None,
    };
    cluster.create_secret_or_config(Secret, spec).await.map(drop)
}
