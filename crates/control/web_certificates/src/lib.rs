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
mod schedule;
mod self_check;

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::time::Duration;

use manager::ClusterApi;
use state::{Change, ChangeAuthor, StoredObject};
use tokio::task::{Id, JoinError, JoinSet};
use types::{Fault, RecordKind, WebCertificate};
use web::WebPlan;
use web::certificates::WantedCertificate;

use crate::issuer::Issuer;
use crate::port_watch::PortWatch;
use crate::renewal_info::RenewalChecks;
use crate::schedule::Schedule;

/// The most orders in progress. Names that need no CA don't wait for them.
const ORDERS_AT_ONCE: usize = 4;
/// The wall clock may jump, so no wait relies on it for longer.
const WAIT_MAX: Duration = Duration::from_secs(3_600);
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
    let mut known = WebPlan::default();
    let mut schedule = Schedule::default();
    let mut attempts = Attempts::default();
    let mut port = PortWatch::default();
    let mut checks = RenewalChecks::default();
    loop {
        // This comes before the snapshot, which then has the results of these attempts.
        while let Some(ended) = attempts.tasks.try_join_next_with_id() {
            schedule.check_again(attempts.forget(ended));
        }

        let view = cluster.snapshot();
        let now = cluster.now();
        let plan = cluster.web_plan(&view);
        let changed = plan.changed_hosts(&view, &std::mem::replace(&mut known, plan.clone()));
        port.update(&issuer, &view, &plan, &changed).await;
        let next_check = checks.start(&issuer, &view, &plan, &changed);

        schedule.check_again(changed);
        let work = schedule.take_due(&view, &plan, now, |name| attempts.names.contains(name));
        remove_unused(cluster, &work.unused).await;
        let with_port = Issuer { freed_nodes: port.freed_nodes(now), ..issuer.clone() };
        for name in work.local {
            attempts.start(&with_port, &plan, name);
        }
        while attempts.orders.len() < ORDERS_AT_ONCE
            && let Some(name) = schedule.take_order()
        {
            attempts.orders.insert(name.clone());
            attempts.start(&with_port, &plan, name);
        }
        drop(view);

        let next = next_check.into_iter().chain(schedule.next_time()).min();
        let wait =
            next.map(|at| at.since(cluster.now()).as_duration().clamp(STORE_RETRY, WAIT_MAX));
        tokio::select! {
            biased;
            Some(ended) = attempts.tasks.join_next_with_id() => {
                schedule.check_again(attempts.forget(ended));
            }
            () = changes.wait_for(WebPlan::may_change_with) => {}
            () = checks.finished() => {}
            () = tokio::time::sleep(wait.unwrap_or_default()), if wait.is_some() => {}
            () = port.changed(cluster) => {}
        }
    }
}

/// The attempts that are in progress.
#[derive(Default)]
struct Attempts {
    tasks: JoinSet<()>,
    names: BTreeSet<String>,
    by_task: HashMap<Id, String>,
    /// The names whose attempt is an order.
    orders: BTreeSet<String>,
}

impl Attempts {
    fn start(&mut self, issuer: &Issuer, plan: &WebPlan, name: String) {
        let Some(wanted) = plan.certificates.get(&name).cloned() else {
            self.orders.remove(&name);
            return;
        };
        let task = self.tasks.spawn(issue(issuer.clone(), name.clone(), wanted));
        self.by_task.insert(task.id(), name.clone());
        self.names.insert(name);
    }

    /// Returns the name that the attempt was for.
    fn forget(&mut self, ended: Result<(Id, ()), JoinError>) -> Option<String> {
        let name = self.by_task.remove(&ended.map_or_else(|error| error.id(), |(id, ())| id))?;
        self.names.remove(&name);
        self.orders.remove(&name);
        Some(name)
    }
}

/// Makes one attempt, and repeats it after a panic for as long as the certificate is wanted.
async fn issue(issuer: Issuer, name: String, wanted: WantedCertificate) {
    let cluster = &issuer.cluster;
    let mut restarts = cluster.restarts("issuer", StoredObject::Certificate(name.clone()));
    while restarts.attempt(issuer.clone().attempt(name.clone(), wanted.clone())).await.is_err() {
        if cluster.web_plan(&cluster.snapshot()).certificates.get(&name) != Some(&wanted) {
            return;
        }
    }
}

/// Removes the certificates of names that are no longer served.
async fn remove_unused(cluster: &ClusterApi, unused: &[&WebCertificate]) {
    if unused.is_empty() {
        return;
    }

    let _writing = cluster.lock_certificates().await;
    let removals: Vec<_> = unused
        .iter()
        .filter(|record| cluster.snapshot().web_certificate(&record.name) == Some(**record))
        .map(|it| Change::RemoveRecord((RecordKind::Certificate, it.name.clone())))
        .collect();
    if !removals.is_empty()
        && let Err(fault) = cluster.store_changes(ChangeAuthor::Cluster, "", removals).await
    {
        tracing::warn!(%fault, "cannot remove unused certificates");
    }
}
