//! Adds, removes and tests alert targets, and connects the notifier to this manager.

use alerts::{AlertCluster, DeliveryStatus, Notifier};
use base::{IdGenerator, Millis, Timestamp};
use futures::future::BoxFuture;
use interfaces::Clock;
use interfaces::store::Store;
use problems::Problem;
use state::{AlertChange, Change, ChangeAuthor, ChangeSet, Proposal, Snapshot, StoredObject};
use types::{AlertTarget, ErrorCode, Fault};

use super::{ClusterApi, ClusterRequest, cluster_record};
use crate::leader::proposal_fault;

impl ClusterRequest {
    pub async fn add_alert(&self, target: AlertTarget) -> Result<(), Fault> {
        target.validate()?;
        alerts::check_url(&target.url.0)?;
        self.write(vec![Change::Alert(AlertChange::Add(target))]).await.map(drop)
    }

    pub async fn remove_alert(&self, name: &str) -> Result<(), Fault> {
        let name = self.alert_target(name)?.name.clone();
        self.write(vec![Change::Alert(AlertChange::Remove(name))]).await.map(drop)
    }

    /// Sends a test message from this manager, and fails unless the webhook accepts it.
    pub async fn test_alert(&self, name: &str) -> Result<(), Fault> {
        let target = self.alert_target(name)?;
        let cluster = alerts::ClusterIdentity::from(cluster_record(&self.view)?);
        let result = alerts::send_test(target, &cluster, (self.api.new_id(), self.api.now())).await;
        self.api.deliveries.record(name, &result, self.api.now());
        result.map_err(|error| Fault::new(ErrorCode::FailedPrecondition, error.to_string()))
    }

    fn alert_target(&self, name: &str) -> Result<&AlertTarget, Fault> {
        let missing = || Fault::new(ErrorCode::NotFound, format!("alert {name} not found"));
        self.view.alert(name).map(|alert| &alert.target).ok_or_else(missing)
    }
}

impl ClusterApi {
    /// The result of this manager's last requests to a target.
    #[must_use]
    pub fn alert_status(&self, name: &str) -> DeliveryStatus {
        self.deliveries.status(name)
    }

    /// Watches for problems, and sends alerts while this manager leads. It runs until it is
    /// dropped.
    pub fn run_alerts(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let notify = || {
                let ids = IdGenerator::new(self.new_id().as_u128());
                Notifier::new(self.clone(), self.deliveries.clone(), ids).run()
            };
            self.restarts("notifier", StoredObject::Cluster).run(notify).await;
        })
    }
}

impl AlertCluster for ClusterApi {
    fn snapshot(&self) -> Snapshot {
        self.store.snapshot()
    }

    fn is_leader(&self) -> bool {
        Self::is_leader(self)
    }

    fn clocks(&self) -> (Millis, Timestamp) {
        (self.clock.monotonic(), self.clock.now())
    }

    fn problems(&self) -> Vec<Problem> {
        Self::problems(self, &self.store.snapshot(), false)
    }

    async fn store(&self, changes: Vec<AlertChange>) -> Result<(), Fault> {
        let alone = |change| ChangeSet::one(ChangeAuthor::Cluster, Change::Alert(change));
        let proposal = Proposal::new(self.now(), changes.into_iter().map(alone).collect());
        crate::proposals::dry_run(self.store.snapshot(), &proposal);
        self.store.propose(proposal).await.map(drop).map_err(|error| proposal_fault(&error))
    }
}
