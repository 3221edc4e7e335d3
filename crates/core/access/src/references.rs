//! Finds what would read a secret or config with a name, whether or not that exists. A deploy token
//! must not be able to supply the content.

use state::Snapshot;
use types::volume_policy::BACKUP_SECRET;
use types::web::WebRoute;
use types::{SecretOrConfigKind, ServiceSpec};

use crate::changes::routes;

/// Returns a stack that needs this secret to follow Git.
#[must_use]
pub fn follower_using<'a>(view: &'a Snapshot, secret: &str) -> Option<&'a str> {
    let follow = view.git_follows().find(|follow| {
        let settings = &follow.settings;
        let names = [&settings.git_secret, &settings.registry_secret, &settings.age_secret];
        names.iter().any(|name| name.eq_ignore_ascii_case(secret))
    })?;
    Some(follow.name.as_str())
}

/// Describes something that would read the stored value of this secret once it exists.
#[must_use]
pub fn stored_value_reader(view: &Snapshot, secret: &str) -> Option<String> {
    let of_service = || {
        let service = view.services().find(|service| names_secret(&service.spec, secret))?;
        Some(format!("a route or backup of service {}", service.spec.name))
    };
    other_reader(view, SecretOrConfigKind::Secret, secret).map(str::to_owned).or_else(of_service)
}

/// Names something other than a service that would read this secret or config once it exists.
pub(crate) fn other_reader(
    view: &Snapshot,
    kind: SecretOrConfigKind,
    name: &str,
) -> Option<&'static str> {
    let settings = view.web_settings();
    if kind == SecretOrConfigKind::Config {
        return (settings.traefik_file.as_deref() == Some(name)).then_some("the proxy");
    }

    let schedule = view.cluster().and_then(|cluster| cluster.backup.as_deref());
    let mut of_volumes = view.volumes().filter_map(|volume| volume.labels.get(BACKUP_SECRET));
    if settings.acme_eab.entries().any(|(_, secret)| secret == name) {
        Some("the proxy")
    } else if schedule.is_some_and(|it| it.secret == name) || of_volumes.any(|it| it == name) {
        Some("a backup")
    } else if view.backup_targets().any(|target| target.secret == name) {
        Some("a backup target")
    } else if view.csi_volumes_with_secret(name).next().is_some() {
        Some("a CSI volume")
    } else {
        follower_using(view, name).map(|_| "a stack that follows Git")
    }
}

/// Returns `true` if the service's routes or backups would read a secret of this name once it
/// exists.
pub(crate) fn names_secret(spec: &ServiceSpec, secret: &str) -> bool {
    let short = spec.stack().and_then(|stack| secret.strip_prefix(stack)?.strip_prefix('_'));
    let mounts = spec.task.container.mounts.iter();
    let of_backups = mounts.filter_map(|mount| mount.volume_labels().get(BACKUP_SECRET));
    let routes = routes(spec);
    let mut names = routes.iter().flat_map(WebRoute::secrets).chain(of_backups.map(String::as_str));
    names.any(|it| it == secret || Some(it) == short)
}
