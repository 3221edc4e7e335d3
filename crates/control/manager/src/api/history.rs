//! Rolls services back, and describes what a version changed.

use state::{Change, RollbackTarget};
use types::delivery::HoldPhase;
use types::{
    ErrorCode, Fault, Service, ServiceHistory, ServiceId, ServiceVersion, UpdateCause, UpdateState,
    UpdateStatus, VersionCause, describe_runtime_changes, describe_version_changes,
};

use super::ClusterRequest;

/// The effect of a rollback without a version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RollbackPreview {
    /// The changes that it undoes.
    pub undoes: Vec<String>,
    /// Set if it keeps the current version, which is probably not what the user wants.
    pub warning: Option<String>,
}

impl ClusterRequest {
    /// Returns a service to its spec before the last change by a user.
    pub async fn roll_back_service(&self, id: ServiceId, expect: u64) -> Result<(), Fault> {
        let status = self.rollback_status();
        self.write(vec![Change::RollBack { id, expect, status, forget: false }]).await?;
        self.confirm_switch(id, HoldPhase::Switched).await
    }

    /// Returns `None` if the service has no previous spec.
    #[must_use]
    pub fn preview_rollback(&self, service: &Service) -> Option<RollbackPreview> {
        let previous = service.previous.as_deref()?;
        let history = self.view.history(service);
        let files = self.view.resolve_files(previous, &history.previous_files);
        let mut undoes =
            describe_version_changes((previous, &files), (&service.spec, &history.files()));
        undoes.extend(describe_runtime_changes(previous, &service.spec));
        let current = history.current().filter(|current| current.matches(previous, &files));
        let warning = current.and_then(|_| self.view.other_good_version(service)).map(|number| {
            let name = &service.spec.name;
            let undone = match undoes.is_empty() {
                true => "an update that changed nothing".to_owned(),
                false => undoes.join(" and "),
            };
            format!(
                "this rollback only undoes {undone}. To return to the previous version, run: shoal \
                 service rollback --to {number} {name}"
            )
        });
        Some(RollbackPreview { undoes, warning })
    }

    /// Warns if a rollback undoes an access restriction, or returns to a name that is taken now.
    /// Neither prevents it, since it may be urgent.
    #[must_use]
    pub fn rollback_warnings(&self, service: &Service, target: RollbackTarget) -> Vec<String> {
        let Ok((spec, _)) = self.view.resolve_rollback(service, target) else { return Vec::new() };
        let taken = self.taken_route_warning(Some(service.id), &spec);
        let privacy = self.view.privacy_warning(Some(&service.spec), &spec);
        rollout::rollback_warning(service, &spec).into_iter().chain(taken).chain(privacy).collect()
    }

    pub(super) fn taken_route_warning(
        &self,
        id: Option<ServiceId>,
        spec: &types::ServiceSpec,
    ) -> Option<String> {
        let conflict =
            self.check_routes(id, spec).err().filter(|it| it.code == ErrorCode::Conflict);
        conflict.map(|fault| {
            format!("{}: run `shoal web ls` to see which of the two serves it", fault.message)
        })
    }

    /// Returns a service to a version in its history. `expect` is the version of the object that
    /// the user has seen.
    pub async fn restore_version(
        &self,
        service: &Service,
        expect: u64,
        number: u64,
    ) -> Result<(), Fault> {
        let name = &service.spec.name;
        if self.view.history(service).current().is_some_and(|current| current.number == number) {
            let message = format!("service {name} is already at version {number}");
            let hint = format!("`shoal service history {name}` lists the earlier versions");
            return Err(Fault::new(ErrorCode::FailedPrecondition, message).hint(hint));
        }
        let status = self.rollback_status();
        let change = Change::RestoreVersion { id: service.id, expect, number, status };
        self.write(vec![change]).await?;
        self.confirm_switch(service.id, HoldPhase::Switched).await
    }

    pub(super) fn rollback_status(&self) -> UpdateStatus {
        let message = "manually requested rollback";
        UpdateStatus::new(UpdateState::RollbackStarted, self.api.now(), UpdateCause::Other, message)
    }
}

/// Describes how a version came about, in a few words.
#[must_use]
pub fn version_changes(history: &ServiceHistory, version: &ServiceVersion) -> String {
    let earlier = history.versions.iter().filter(|other| other.number < version.number);
    let mut same = earlier.filter(|other| other.matches(&version.spec, &version.files));
    let changes = history.before(version.number).map(|before| {
        describe_version_changes((&before.spec, &before.files), (&version.spec, &version.files))
    });
    match (version.cause, same.next_back()) {
        (VersionCause::Create, _) => "created".to_owned(),
        (VersionCause::Update, _) => changes.unwrap_or_default().join(", "),
        (cause, Some(same)) => format!("{} to {}", cause.name(), same.number),
        (cause, None) => cause.name().to_owned(),
    }
}
