//! Gets and renews the proxy's certificates while this manager leads.
//!
//! `core/web` decides what is due. Each step of an order is stored before the next one, so a new
//! leader finishes what the old one has started.

mod acme;
mod dns_hook;
mod http_client;
mod issuer;
mod polling;
mod port_watch;
mod renewal_info;
mod self_check;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use base::Timestamp;
use manager::ClusterApi;
use state::{Change, ChangeAuthor, Snapshot, StoredObject};
use tokio::task::{Id, JoinError, JoinSet};
use types::{Fault, RecordKind};
use web::certificates::WantedCertificate;
use web::{KeyPolicy, WebPlan, WebWatch};

use crate::issuer::Issuer;
use crate::port_watch::PortWatch;
use crate::renewal_info::RenewalChecks;

/// The most orders in progress. Names that need no CA don't wait for them.
const ORDERS_AT_ONCE: usize = 4;
/// The wall clock may jump, so no wait relies on it for longer.
const WAIT_MAX: Duration = Duration::from_secs(3_600);
/// Each round derives the whole plan, so a cluster with many routes handles its changes in batches.
const PAUSE_PER_ROUTE: Duration = Duration::from_micros(250);
const STORE_RETRY: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
enum IssueError {
    /// The attempt is repeated soon, and doesn't count as a failure.
    #[error("cannot store the certificate's progress: {0}")]
    Store(Fault),
    #[error(transparent)]
    Acme(#[from] instant_acme::Error),
    /// The order is still open, and the CA may have said when to ask again.
    #[error("the CA is still processing the order")]
    Unfinished(Option<Duration>),
    #[error(transparent)]
    Certificate(#[from] pki::web::WebCertificateError),
    #[error("{0}")]
    Other(String),
}

impl IssueError {
    /// The CA couldn't be reached, or was unable to respond.
    fn is_temporary(&self) -> bool {
        use instant_acme::Error;
        match self {
            Self::Acme(Error::Other(_) | Error::Timeout(_) | Error::Json(_)) => true,
            Self::Acme(Error::Api(problem)) => problem.status.is_some_and(|status| status >= 500),
            _ => false,
        }
    }
}

/// Runs until the manager stops. `dns_hook` is the program that publishes DNS challenges.
pub async fn run(cluster: ClusterApi, dns_hook: Option<PathBuf>) {
    let issuer = Issuer::new(cluster.clone(), dns_hook);
    let restarts = || cluster.restarts("certificates", StoredObject::Cluster);
    cluster.while_leading(|| restarts().run(|| lead(issuer.clone()))).await;
}

async fn lead(issuer: Issuer) {
    let cluster = &issuer.cluster;
    let mut changes = cluster.watch();
    let mut tasks = JoinSet::new();
    // The name that each task works on, and whether it is an order.
    let mut busy: BTreeMap<String, (Id, bool)> = BTreeMap::new();
    let mut port = PortWatch::default();
    let mut checks = RenewalChecks::default();
    loop {
        while let Some(ended) = tasks.try_join_next_with_id() {
            forget_task(&mut busy, ended);
        }

        let view = cluster.snapshot();
        let now = cluster.now();
        let plan = WebPlan::new(&view);
        let pause = PAUSE_PER_ROUTE * u32::try_from(plan.routes.len()).unwrap_or(u32::MAX);
        let watch = WebWatch::new(&view);
        let settings = view.web_settings();
        let mut next = remove_unused(cluster, &view, &plan).await;
        port.update(&issuer, &view, &plan).await;
        next = next.into_iter().chain(checks.start(&issuer, &view, &plan)).min();

        let policy = KeyPolicy::new(&view);
        for (name, wanted) in plan.certificates {
            let record = view.web_certificate(&name);
            let due = policy.due(record, &wanted.request(&settings));
            // The first task for any name only issues its temporary certificate.
            let is_order = wanted == WantedCertificate::Acme && record.is_some();
            if is_order && view.is_rehearsal() {
                continue;
            }
            let must_wait = is_order && busy.values().filter(|it| it.1).count() >= ORDERS_AT_ONCE;
            if due > now {
                next = next.into_iter().chain([due]).min();
            } else if !must_wait && !busy.contains_key(&name) {
                let issuer = Issuer { freed_nodes: port.freed_nodes(now), ..issuer.clone() };
                let task = tasks.spawn(issue(issuer, name.clone(), wanted));
                busy.insert(name, (task.id(), is_order));
            }
        }
        drop(view);
        tokio::time::sleep(pause).await;

        let now = cluster.now();
        let wait = next.map(|at| at.since(now).as_duration().clamp(STORE_RETRY, WAIT_MAX));
        let affected = async {
            loop {
                let batch = changes.next().await;
                let view = cluster.snapshot();
                if batch.may_contain(|event| watch.is_affected_by(&view, event)) {
                    break;
                }
            }
        };
        tokio::select! {
            biased;
            Some(ended) = tasks.join_next_with_id() => forget_task(&mut busy, ended),
            () = affected => {}
            () = port.changed(cluster) => {}
            () = checks.finished() => {}
            () = tokio::time::sleep(wait.unwrap_or_default()), if wait.is_some() => {}
        }
    }
}

fn forget_task(busy: &mut BTreeMap<String, (Id, bool)>, ended: Result<(Id, ()), JoinError>) {
    let id = ended.map_or_else(|error| error.id(), |(id, ())| id);
    busy.retain(|_, task| task.0 != id);
}

/// Makes one attempt, and repeats it after a panic for as long as the certificate is wanted.
async fn issue(issuer: Issuer, name: String, wanted: WantedCertificate) {
    let cluster = &issuer.cluster;
    let mut restarts = cluster.restarts("issuer", StoredObject::Certificate(name.clone()));
    while restarts.attempt(issuer.clone().attempt(name.clone(), wanted.clone())).await.is_err() {
        if WebPlan::new(&cluster.snapshot()).certificates.get(&name) != Some(&wanted) {
            return;
        }
    }
}

/// Removes the certificates of names that are no longer served. Returns when the next is due.
async fn remove_unused(cluster: &ClusterApi, view: &Snapshot, plan: &WebPlan) -> Option<Timestamp> {
    if plan.is_incomplete {
        return None;
    }

    let unused = || view.web_certificates().filter(|it| !plan.certificates.contains_key(&it.name));
    let now = cluster.now();
    let policy = KeyPolicy::new(view);

    let _writing = cluster.lock_certificates().await;
    let removals: Vec<_> = unused()
        .filter(|record| policy.removal_time(record) <= now)
        .filter(|record| cluster.snapshot().web_certificate(&record.name) == Some(*record))
        .map(|it| Change::RemoveRecord((RecordKind::Certificate, it.name.clone())))
        .collect();
    if !removals.is_empty()
        && let Err(fault) = cluster.store_changes(ChangeAuthor::Cluster, "", removals).await
    {
        tracing::warn!(%fault, "cannot remove unused certificates");
    }
    unused().map(|record| policy.removal_time(record)).min()
}
