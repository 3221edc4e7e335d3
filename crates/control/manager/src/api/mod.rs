//! The cluster API as typed Rust calls, independent of HTTP.
//!
//! A write only succeeds once it is replicated.

mod accept_data;
mod alerts;
mod audit_trail;
mod backup_targets;
mod cluster_backup;
pub mod containers;
mod csi;
mod data_check;
mod deploy_results;
mod deploys;
mod diagnosis;
mod drain;
mod events;
mod explain;
mod explain_delivery;
pub mod find;
mod find_volume;
mod floating_ips;
mod follow_logs;
mod follow_tags;
mod git_follows;
mod history;
mod host_claims;
mod leading;
mod load;
mod log_lines;
mod log_sources;
mod logs;
mod maintenance;
mod network_check;
mod networks;
mod node_calls;
mod nodes;
mod one_off;
mod one_off_spec;
mod placement;
mod plugins;
mod preview;
mod problems;
mod progress;
mod promote;
mod release_rollback;
mod secrets_and_configs;
mod services;
mod settings;
mod sign_in;
mod sign_in_settings;
mod stack_expiry;
mod stack_history;
mod stack_rollback;
mod stack_specs;
mod stacks;
pub mod tasks;
mod tokens;
mod unknown_tasks;
mod upgrade_wait;
mod volumes;
mod web;
mod web_import;
mod writes;

use std::sync::Arc;

use base::{Id, IdGenerator, Millis, Timestamp};
use interfaces::store::Store;
use interfaces::{AnyClock, AnyStore, Clock, Latencies};
use parking_lot::Mutex;
use pki::NodeTls;
use state::{Change, ChangeAuthor, ChangeSet, Proposal, Snapshot};
use tokio::sync::watch;
use types::{Caller, ConditionCode, ErrorCode, Fault, NodeCondition};

use crate::ca::CertificateSigner;
use crate::dispatcher::DispatcherHandle;
use crate::leader::{LeaderClient, not_leader};

pub use self::problems::{RecoveryAdvice, add_volume_facts};
pub use ::alerts::{DeliveryStatus, url_origin};
pub use ::audit::AuditTrail;
pub use ::problems::{Finding, Problem, ProblemKind, Topic, running_work, runs_pre_deploy};
pub use accept_data::AcceptedData;
pub use audit_trail::MIRROR_PATH;
pub use cluster::{sole_images, sole_volumes};
pub use deploys::{NewDeploy, PostedDeploy};
pub use dispatch::LiveLoad;
pub use events::{ClusterEvent, ClusterEventLog, EventStream};
pub use explain::ServiceExplanation;
pub use explain_delivery::{last_scaling, trial_lines};
pub use history::{RollbackPreview, version_changes};
pub use logs::{LogBroker, LogItem, LogReach, LogRequest, LogStream, TaskLine};
pub use network_check::{CheckItem, CheckStream, CheckedPath};
pub use networks::{NetworkPeer, data_path_address, with_prefix};
pub use nodes::NodeFacts;
pub use orchestrator::writer_warnings;
pub use settings::{JoinTokens, cluster_record, new_unlock_key, replace_join_tokens};
pub use sign_in::callback_url;
pub use stack_rollback::{StackRollback, StackRollbackRequest};
pub use state::{completed, task_counts};
pub use tokens::TokenSpec;
pub use unknown_tasks::fingerprint;

pub use ::volumes::{
    FoundDirectories, JobRequest, ServiceEdit, add_prepared_volumes, drop_irrelevant_paths,
};

/// The cluster API of one manager. Clones share their state.
#[derive(Clone)]
pub struct ClusterApi {
    pub(crate) store: AnyStore,
    pub(crate) clock: AnyClock,
    ids: Arc<Mutex<IdGenerator>>,
    leader: LeaderClient,
    pub(crate) dispatcher: DispatcherHandle,
    broker: LogBroker,
    /// Problems that this manager has detected locally.
    conditions: watch::Receiver<Vec<NodeCondition>>,
    events: ClusterEventLog,
    deliveries: ::alerts::DeliveryLog,
    floating: watch::Sender<floating_ips::FloatingStatuses>,
    is_store_stalled: watch::Sender<bool>,
    recovery_advice: watch::Sender<Option<RecoveryAdvice>>,
    one_off_leases: Arc<one_off::Leases>,
    log_tails: Arc<diagnosis::LogTails>,
    certificate_writes: Arc<tokio::sync::Mutex<()>>,
    host_locks: Arc<host_claims::HostLocks>,
    deploy_waits: Arc<deploy_results::DeployWaits>,
    signer: Arc<CertificateSigner>,
    openid: Arc<openid::OpenIdClient>,
    audit: AuditTrail,
    mirroring: Arc<audit_trail::Mirroring>,
}

/// One API request, with its caller and the snapshot it is answered from.
pub struct ClusterRequest {
    pub api: ClusterApi,
    /// The state that the request is answered from.
    pub view: Snapshot,
    pub caller: Caller,
    /// The address from which the caller has used a token.
    pub client: String,
    /// The client's ID for the deploy that this request belongs to, if any.
    pub deploy: String,
    /// If the request is part of a `docker stack deploy`, the index at which that began.
    pub docker_deploy: Option<u64>,
    dry_state: Option<Arc<Mutex<DryState>>>,
}

/// The writes of a dry run, and the copy of the state that has taken them.
struct DryState {
    view: Snapshot,
    writes: Vec<Vec<Change>>,
}

/// How up to date a read is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Freshness {
    /// The leader answers, and a quorum has confirmed that it leads.
    pub leader_known: bool,
    /// Age of the state, when it may be old.
    pub behind: Millis,
}

impl Freshness {
    pub const CURRENT: Self = Self { leader_known: true, behind: Millis::ZERO };
}

impl ClusterApi {
    pub fn new(
        (store, clock): (AnyStore, AnyClock),
        ids: IdGenerator,
        tls: Arc<NodeTls>,
        dispatcher: DispatcherHandle,
        broker: LogBroker,
        conditions: watch::Receiver<Vec<NodeCondition>>,
        audit: AuditTrail,
    ) -> Result<Self, pki::TlsError> {
        let signer = Arc::new(CertificateSigner::new(Some(Arc::clone(&tls))));
        let leader = LeaderClient::new(store.clone(), &tls)?;
        let ids = Arc::new(Mutex::new(ids));
        let events = ClusterEventLog::default();
        let deliveries = ::alerts::DeliveryLog::default();
        Ok(Self {
            store,
            clock,
            ids,
            leader,
            dispatcher,
            broker,
            conditions,
            events,
            floating: watch::Sender::default(),
            is_store_stalled: watch::Sender::default(),
            recovery_advice: watch::Sender::default(),
            one_off_leases: Arc::default(),
            log_tails: Arc::default(),
            certificate_writes: Arc::default(),
            host_locks: Arc::default(),
            deploy_waits: Arc::default(),
            deliveries,
            signer,
            openid: Arc::default(),
            audit,
            mirroring: Arc::default(),
        })
    }

    /// Returns `true` if both are clones of the same manager's API.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.ids, &other.ids)
    }

    /// The cluster's event log. The code that starts the manager must run it.
    #[must_use]
    pub fn events(&self) -> &ClusterEventLog {
        &self.events
    }

    #[must_use]
    pub fn signer(&self) -> &Arc<CertificateSigner> {
        &self.signer
    }

    #[must_use]
    pub fn leader(&self) -> &LeaderClient {
        &self.leader
    }

    /// This manager's copy of the state.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        self.store.snapshot()
    }

    /// This manager's latency histograms.
    #[must_use]
    pub fn latencies(&self) -> Arc<Latencies> {
        self.store.latencies()
    }

    /// `true` if this manager is the leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.store.leadership().borrow().is_leader
    }

    /// `true` if this manager's copy has everything that it ever served.
    #[must_use]
    pub fn is_caught_up(&self) -> bool {
        self.store.is_caught_up()
    }

    /// Fails if this manager's store has stopped or its node was removed, which says nothing about
    /// the other managers.
    pub fn check_store(&self) -> Result<(), Fault> {
        // Clients get the same status as from any other manager that is cut off from the quorum.
        let failure = |message: String| Fault::new(ErrorCode::NoQuorum, message);
        let advice = self.recovery_advice.borrow().clone();
        if let Some(advice) = advice.filter(|it| it.is_removed && self.leader.address().is_none()) {
            return Err(failure("this node was removed from the cluster".into()).hint(advice.text));
        }

        let conditions = self.conditions.borrow();
        let stopped = conditions.iter().find(|it| it.code == ConditionCode::StoreStopped);
        let Some(stopped) = stopped else { return Ok(()) };
        Err(failure(format!("this manager's {}", stopped.message)).hint(
            "use another manager, since the cluster may still be working, and run `shoal info` \
             here for the next step",
        ))
    }

    #[must_use]
    pub fn now(&self) -> Timestamp {
        self.clock.now()
    }

    pub fn new_id(&self) -> Id {
        self.ids.lock().generate()
    }

    /// Returns the state for a read: confirmed by a quorum on the leader, otherwise the local copy.
    /// Fails on a follower that has not caught up.
    pub async fn read(&self) -> Result<(Snapshot, Freshness), Fault> {
        self.check_store()?;

        let leads = self.is_elected();
        let confirmed = leads && self.store.read_barrier().await.is_ok();
        if !leads && !self.store.is_caught_up() {
            let hint = "this manager has not caught up with the cluster state yet";
            return Err(not_leader(None).hint(hint));
        }
        let view = self.store.snapshot();
        let behind = if confirmed { Millis::ZERO } else { self.clock.now().since(view.time()) };
        // A follower only answers if the leader can't be reached.
        Ok((view, Freshness { leader_known: leads, behind }))
    }

    /// Returns the state if a quorum confirms that this manager is the leader.
    pub async fn confirmed_snapshot(&self) -> Option<Snapshot> {
        let is_confirmed = self.is_leader() && self.store.read_barrier().await.is_ok();
        is_confirmed.then(|| self.store.snapshot())
    }

    /// Starts a request by `caller` on this snapshot.
    #[must_use]
    pub fn request(&self, view: Snapshot, caller: Caller) -> ClusterRequest {
        ClusterRequest {
            api: self.clone(),
            view,
            caller,
            client: String::new(),
            deploy: String::new(),
            docker_deploy: None,
            dry_state: None,
        }
    }
}

impl ClusterRequest {
    /// Turns this request into a dry run, whose writes only reach a copy of the state. Each call
    /// makes the earlier steps visible in `view`.
    pub fn next_dry_step(&mut self) -> &Self {
        let new = || Arc::new(Mutex::new(DryState { view: self.view.clone(), writes: Vec::new() }));
        let state = self.dry_state.get_or_insert_with(new);
        self.view = state.lock().view.clone();
        self
    }

    /// The newest state, with this request's own writes.
    fn latest(&self) -> Snapshot {
        self.dry_state.as_ref().map_or_else(|| self.api.snapshot(), |it| it.lock().view.clone())
    }

    /// Starts another request of the same caller and deploy.
    #[must_use]
    pub fn continued_on(&self, view: Snapshot) -> Self {
        let request = self.api.request(view, self.caller.clone());
        Self { client: self.client.clone(), deploy: self.deploy.clone(), ..request }
    }

    /// Proposes a user's change and waits until it is applied.
    async fn write(&self, changes: Vec<Change>) -> Result<(), Fault> {
        access::authorize_changes(&self.view, &self.caller, &changes)?;
        changes.iter().try_for_each(|it| ::web::check_withdrawn_middlewares(&self.view, it))?;
        self.write_checked(changes).await
    }

    /// Like [`Self::write`], for changes that have passed its checks in a dry run.
    async fn write_checked(&self, changes: Vec<Change>) -> Result<(), Fault> {
        let mut proposal = Proposal::new(self.api.clock.now(), Vec::new());
        proposal.caller.clone_from(&self.caller.name);
        proposal.deploy.clone_from(&self.deploy);
        if self.view.supports(types::Feature::TeamAccess) {
            proposal.client.clone_from(&self.client);
        }
        let change_set = ChangeSet { author: ChangeAuthor::Api, changes };
        match &self.dry_state {
            Some(state) => {
                let mut state = state.lock();
                writes::apply_to_copy(&mut state.view, proposal, change_set.clone())?;
                state.writes.push(change_set.changes);
                Ok(())
            }
            None => self.api.decide_and_propose(proposal, change_set).await.map(drop),
        }
    }
}
