//! Stands in for the CLI and the HTTP handlers, and calls the leader's real API.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use base::{IdGenerator, Millis};
use docker_api::object::{DeployRequest, DeploySteps};
use interfaces::{AnyClock, AnyStore};
use manager::api::{NewDeploy, PostedDeploy, StackRollbackRequest};
use manager::{ClusterApi, ClusterRequest, DispatcherHandle, LogBroker};
use parking_lot::Mutex;
use pki::{CertificateRole, CertificateSubject, NodeKey, NodeTls, RootCa, wall_now};
use tokio::sync::watch;
use tokio::time::sleep;
use types::SecretOrConfigKind::Secret;
use types::{
    Caller, CallerTransport, ErrorCode, FailureAction, Fault, FileReference, Grants,
    SecretOrConfigSpec, SensitiveBytes, ServiceSpec, UpdateConfig, labels,
};

use super::Running;
use crate::raft_group::RaftGroup;
use crate::world::users;

pub(super) const STACK: &str = "shop";
const RETRY_PAUSE: Millis = Millis(100);

/// The API of each manager, by its seat.
pub(in crate::world) type Apis = Arc<Mutex<BTreeMap<usize, ClusterApi>>>;

/// Each release has an image of its own, and gives its secret a content of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Release {
    pub number: usize,
    /// The service that exits at once.
    pub broken: Option<&'static str>,
    pub has_extra: bool,
    pub secret: &'static str,
    pub failure_action: FailureAction,
    pub is_atomic: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Command {
    /// With `--prune`.
    Deploy(Release),
    RollBack,
    /// Tries to remove every secret, as a clean-up script does.
    RemoveSecrets,
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Deploy(release) => write!(f, "stack deploy of {release:?}"),
            Self::RollBack => f.write_str("stack rollback"),
            Self::RemoveSecrets => f.write_str("secret rm key-a key-b"),
        }
    }
}

impl Release {
    pub(super) fn rolls_back(self) -> bool {
        self.is_atomic || self.failure_action == FailureAction::Rollback
    }

    pub(super) fn containers(self) -> Running {
        let container = format!("app:{0} content {0}", self.number);
        self.names().map(|name| (name.to_owned(), [container.clone()].into())).collect()
    }

    fn names(self) -> impl Iterator<Item = &'static str> {
        ["web", "worker"].into_iter().chain(self.has_extra.then_some("extra"))
    }

    fn spec(self, name: &str) -> ServiceSpec {
        let mut spec = users::spec(name.to_owned(), 2, &format!("app:{}", self.number));
        spec.labels.insert(labels::STACK.to_owned(), STACK.to_owned());
        spec.task.container.args.extend((self.broken == Some(name)).then(|| "exit 1".to_owned()));
        let monitor = Millis::from_secs(3).into();
        let failure_action = self.failure_action;
        spec.update = Some(UpdateConfig {
            parallelism: 1,
            monitor,
            failure_action,
            ..UpdateConfig::default()
        });
        spec
    }

    fn secret_spec(self) -> SecretOrConfigSpec {
        SecretOrConfigSpec {
            name: self.secret.to_owned(),
            labels: [(labels::STACK.to_owned(), STACK.to_owned())].into(),
            content: SensitiveBytes(format!("content {}", self.number).into_bytes()),
            ..SecretOrConfigSpec::default()
        }
    }
}

pub(in crate::world) fn new_api(
    (store, clock): (AnyStore, AnyClock),
    mut ids: IdGenerator,
    dispatcher: DispatcherHandle,
) -> anyhow::Result<ClusterApi> {
    let tls = identity(&mut ids)?;
    let conditions = watch::channel(Vec::new()).1;
    // Nothing flushes this trail, so it never creates its directory.
    let audit = manager::api::AuditTrail::new("/nonexistent/audit".into(), ids.clone());
    let broker = LogBroker::default();
    Ok(ClusterApi::new((store, clock), ids, tls, dispatcher, broker, conditions, audit)?)
}

/// The API only needs it to reach another leader, which it never does here.
fn identity(ids: &mut IdGenerator) -> anyhow::Result<Arc<NodeTls>> {
    let root = RootCa::generate(wall_now())?;
    let key = NodeKey::generate()?;
    let subject = CertificateSubject {
        node: ids.generate(),
        role: CertificateRole::Manager,
        cluster: ids.generate(),
    };
    let issued =
        root.issue(&key.signing_request()?, &subject, Millis::from_secs(86_400), wall_now())?;
    Ok(NodeTls::new(&key, &issued.chain_pem, &root.certificate_pem())?)
}

/// Waits for a leader, and starts a request on it.
pub(super) async fn request(group: &RaftGroup, apis: &Apis, deploy: &str) -> ClusterRequest {
    loop {
        let api = group.leader().and_then(|seat| apis.lock().get(&seat).cloned());
        if let Some(api) = api
            && let Some(view) = api.confirmed_snapshot().await
        {
            let via = CallerTransport::Manager;
            let caller =
                Caller { name: "ci".into(), groups: Vec::new(), via, grants: Grants::admin() };
            let mut request = api.request(view, caller);
            deploy.clone_into(&mut request.deploy);
            return request;
        }
        sleep(RETRY_PAUSE.as_duration()).await;
    }
}

pub(super) async fn run(
    group: RaftGroup,
    apis: Apis,
    command: Command,
    id: String,
) -> Result<(), Fault> {
    let cluster = request(&group, &apis, &id).await;
    match command {
        Command::Deploy(release) => loop {
            let repeated = [
                ErrorCode::Unavailable,
                ErrorCode::NoQuorum,
                ErrorCode::TimedOut,
                ErrorCode::OutOfDate,
            ];
            match deploy(request(&group, &apis, &id).await, release).await {
                Err(fault) if repeated.contains(&fault.code) => {
                    sleep(RETRY_PAUSE.as_duration()).await
                }
                result => return result,
            }
        },
        Command::RollBack => {
            let rollback =
                cluster.prepare_stack_rollback(STACK, StackRollbackRequest::default()).await?;
            rollback.perform().await.map(drop)
        }
        Command::RemoveSecrets => {
            for secret in cluster.view.secrets_and_configs() {
                // The managers refuse to remove one that is still needed.
                let _ = cluster.remove_secret_or_config(secret.id).await;
            }
            Ok(())
        }
    }
}

async fn deploy(cluster: ClusterRequest, release: Release) -> Result<(), Fault> {
    cluster.api.conclude_deploy(STACK).await;
    let cluster = cluster.continued_on(cluster.api.snapshot());
    if cluster.posted_deploy(STACK)? == PostedDeploy::Committed {
        return Ok(());
    }

    let services = Vec::from_iter(release.names().map(|name| (release.spec(name), true)));
    let request = DeployRequest {
        steps: DeploySteps { services, ..DeploySteps::default() },
        secrets: [release.secret.to_owned()].into(),
        is_atomic: release.is_atomic,
        ..DeployRequest::default()
    };
    let mut trial = cluster.continued_on(cluster.view.clone());
    trial.next_dry_step().begin_deploy(STACK, &request.record).await?;
    if let Some(extra) = cluster.view.service_by_name("extra").filter(|_| !release.has_extra) {
        trial.next_dry_step().remove_service(extra.id).await?;
    }

    let secret = store_secret(trial.next_dry_step(), release).await?;
    for (spec, _) in &request.steps.services {
        let mut spec = spec.clone();
        spec.task.container.secrets.push(secret.clone());
        store_service(trial.next_dry_step(), spec).await?;
    }
    cluster.commit_deploy(NewDeploy { stack: STACK, request: &request, trial: &trial }).await
}

async fn store_secret(step: &ClusterRequest, release: Release) -> Result<FileReference, Fault> {
    let spec = release.secret_spec();
    let id = match step.view.secret_or_config_by_name(Secret, release.secret) {
        None => step.create_secret_or_config(Secret, spec).await?,
        Some(old) if old.spec == spec && !step.view.has_user_of_old_content(old) => old.id,
        Some(old) => step
            .update_secret_or_config(old.id, old.meta.spec_version, spec)
            .await
            .map(|()| old.id)?,
    };
    let name = release.secret.to_owned();
    let [uid, gid] = ["0", "0"].map(str::to_owned);
    Ok(FileReference { id, name, target: "key".into(), uid, gid, mode: 0o444, in_place: false })
}

/// An unchanged service is only sent if its update is paused, or was rolled back.
async fn store_service(step: &ClusterRequest, spec: ServiceSpec) -> Result<(), Fault> {
    let Some(old) = step.view.service_by_name(&spec.name) else {
        return step.create_service(spec).await.map(drop);
    };
    let has_failed =
        old.update.as_ref().is_some_and(|it| it.state.is_paused() || it.is_automatic_rollback());
    if *old.spec == spec && !has_failed {
        return Ok(());
    }
    step.update_service(old.id, old.meta.spec_version, spec).await
}
