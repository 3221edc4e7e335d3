//! Finds the specs that a stack's last deploy may have left its services with.

use std::sync::Arc;

use docker_api::object::DeployedSpecs;
use types::stack::StackRecord;
use types::{Fault, ServiceHistory, ServiceSpec, ServiceVersion, VersionCause};

use super::ClusterRequest;

impl ClusterRequest {
    /// Needs the same permission as the stack's files.
    pub fn deployed_specs(&self, name: &str) -> Result<DeployedSpecs, Fault> {
        access::authorize_whole_stack(&self.view, &self.caller, name)?;
        let Some(record) = self.view.stack(name) else { return Ok(DeployedSpecs::default()) };

        let mut found = DeployedSpecs::default();
        for service in self.view.services_of_stack(name) {
            let history = self.view.history(service);
            let versions = candidates(&history, record);
            found.has_changed_files |= versions.windows(2).any(|it| it[0].files != it[1].files);

            for version in versions {
                let is_earlier = unfinished(record).is_some_and(|id| id != version.deploy);
                let list = if is_earlier { &mut found.earlier_specs } else { &mut found.specs };
                // Scaling creates no version.
                list.push(ServiceSpec { mode: service.spec.mode, ..(*version.spec).clone() });
            }
        }
        Ok(found)
    }
}

/// Returns the ID of the latest deploy, unless that has succeeded.
fn unfinished(record: &StackRecord) -> Option<&str> {
    record.deploys().next().filter(|latest| !latest.is_finished).map(|latest| latest.id.as_str())
}

/// A deploy creates no version of a service that it doesn't change, and takes the previous deploy's
/// ID if it changes nothing. So any later version may be the one that a finished deploy has found.
fn candidates<'a>(history: &'a ServiceHistory, record: &StackRecord) -> &'a [Arc<ServiceVersion>] {
    // A rollback can restore a version that a user has made by hand.
    let is_new =
        |it: &ServiceVersion| matches!(it.cause, VersionCause::Create | VersionCause::Update);
    let versions = &history.versions[..];
    let deployed = versions.iter().rposition(|it| !it.deploy.is_empty() && is_new(it));

    // Until a deploy has succeeded, it hasn't confirmed the changes that it found.
    let is_confirmed = !record.is_modified && unfinished(record).is_none();
    match deployed {
        Some(index) if unfinished(record) == Some(&versions[index].deploy) => {
            &versions[index..=index]
        }
        _ if is_confirmed && history.current().is_some_and(|it| is_new(it)) => {
            &versions[versions.len() - 1..]
        }
        Some(index) => &versions[index..],
        None => &[],
    }
}

#[cfg(test)]
mod tests {
    use types::stack::StackDeploy;

    use super::*;

    /// Each word is a version: the ID of its deploy, `-` for a user's update, or `!` for a
    /// rollback. The first has the number 2, and the last deploy is `b`.
    fn numbers(words: &str, is_finished: bool, is_modified: bool) -> Vec<u64> {
        let version = |(number, word): (u64, &str)| {
            Arc::new(ServiceVersion {
                number,
                created: base::Timestamp::ZERO,
                caller: String::new(),
                deploy: word.trim_start_matches(['-', '!']).to_owned(),
                cause: match word {
                    "!" => VersionCause::AutomaticRollback,
                    _ => VersionCause::Update,
                },
                spec: Arc::default(),
                files: <_>::default(),
            })
        };
        let versions = (2..).zip(words.split(' ')).map(version).collect();
        let history = ServiceHistory { versions, ..ServiceHistory::default() };
        let current = Some(StackDeploy { id: "b".into(), is_finished, ..StackDeploy::default() });
        let record = StackRecord { current, is_modified, ..StackRecord::default() };
        candidates(&history, &record).iter().map(|version| version.number).collect()
    }

    #[test]
    fn a_failed_deploy_has_its_own_version_and_not_the_restored_one() {
        assert_eq!(numbers("a b !", false, false), [3]);
        assert_eq!(numbers("a b -", false, true), [3]);
    }

    #[test]
    fn a_deploy_that_changed_nothing_has_the_version_that_it_found() {
        assert_eq!(numbers("a b -", true, false), [4]);
        assert_eq!(numbers("a -", true, false), [3]);
    }

    #[test]
    fn after_other_changes_every_version_since_the_last_deployed_one_qualifies() {
        assert_eq!(numbers("a b -", true, true), [3, 4]);
        assert_eq!(numbers("a b !", true, false), [3, 4]);
        assert_eq!(numbers("a -", false, false), [2, 3]);
        assert_eq!(numbers("- -", true, true), [0; 0]);
    }
}
