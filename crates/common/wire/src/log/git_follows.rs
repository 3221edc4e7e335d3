//! The stored form of a stack that follows Git.

use base::Timestamp;
use types::git_follow::{FollowSettings, GitDeploy, GitFollow, SyncedService};

use crate::store_v1 as form;

pub(super) fn to_wire(follow: GitFollow) -> form::GitFollowRecord {
    let GitFollow { settings, deploy, .. } = follow;
    let services = follow.services.into_iter().map(|(name, it)| form::SyncedServiceRecord {
        name,
        spec_version: it.spec_version,
        fingerprint: it.fingerprint,
    });

    form::GitFollowRecord {
        name: follow.name,
        version: follow.version,
        id: follow.id,
        epoch: follow.epoch,
        settings: Some(form::FollowSettingsRecord {
            url: settings.url,
            period_ms: settings.period_ms,
            files: settings.files,
            profiles: settings.profiles,
            git_secret: settings.git_secret,
            registry_secret: settings.registry_secret,
            age_secret: settings.age_secret,
            known_hosts: settings.known_hosts,
            is_admin: settings.is_admin,
            prunes: settings.prunes,
            builds: settings.builds,
        }),
        requested: follow.requested,
        completed: follow.completed,
        commit: follow.commit,
        error: follow.error,
        rejected_commit: follow.rejected_commit,
        deploy: Some(form::GitDeployRecord {
            id: deploy.id,
            digest: deploy.digest,
            request: deploy.request,
            started: deploy.started.0,
            is_running: deploy.is_running,
            error: deploy.error,
            warnings: deploy.warnings,
        }),
        services: services.collect(),
    }
}

pub(super) fn from_wire(follow: form::GitFollowRecord) -> GitFollow {
    let settings = follow.settings.unwrap_or_default();
    let deploy = follow.deploy.unwrap_or_default();
    let services = follow.services.into_iter().map(|it| {
        (it.name, SyncedService { spec_version: it.spec_version, fingerprint: it.fingerprint })
    });

    GitFollow {
        name: follow.name,
        version: follow.version,
        id: follow.id,
        epoch: follow.epoch,
        settings: FollowSettings {
            url: settings.url,
            period_ms: settings.period_ms,
            files: settings.files,
            profiles: settings.profiles,
            git_secret: settings.git_secret,
            registry_secret: settings.registry_secret,
            age_secret: settings.age_secret,
            known_hosts: settings.known_hosts,
            is_admin: settings.is_admin,
            prunes: settings.prunes,
            builds: settings.builds,
        },
        requested: follow.requested,
        completed: follow.completed,
        commit: follow.commit,
        error: follow.error,
        rejected_commit: follow.rejected_commit,
        deploy: GitDeploy {
            id: deploy.id,
            digest: deploy.digest,
            request: deploy.request,
            started: Timestamp(deploy.started),
            is_running: deploy.is_running,
            error: deploy.error,
            warnings: deploy.warnings,
        },
        services: services.collect(),
    }
}
