//! Asks CAs when each certificate should be renewed (ARI, RFC 9773).
//!
//! The times of the checks are only kept in memory, so a check that changes nothing writes nothing.

use std::collections::{BTreeMap, BTreeSet};

use base::{Millis, Timestamp};
use state::{Snapshot, Timers};
use tokio::task::JoinSet;
use types::{IssuedPair, WebCertificate};
use web::{WebPlan, certificates};

use crate::http_client::{AcmeHttp, BoxError};
use crate::issuer::Issuer;

const PERIOD: Millis = Millis::from_secs(12 * 3_600);
/// Also limits the orders if a CA wants every new certificate renewed at once.
const PERIOD_MIN: Millis = Millis::from_secs(3_600);

type CheckTimes = BTreeMap<String, Timestamp>;

#[derive(Default)]
pub(crate) struct RenewalChecks {
    /// A name is not checked before its time, even if its certificate changes.
    next: Timers<String>,
    /// The names that may need a check.
    candidates: BTreeSet<String>,
    running: JoinSet<CheckTimes>,
}

impl RenewalChecks {
    /// Starts the checks that are due, and returns when the next one is.
    pub(crate) fn start(
        &mut self,
        issuer: &Issuer,
        view: &Snapshot,
        plan: &WebPlan,
        changed: &BTreeSet<String>,
    ) -> Option<Timestamp> {
        self.candidates.extend(changed.iter().cloned());
        if view.is_rehearsal() || !self.running.is_empty() {
            return None;
        }

        let now = issuer.cluster.now();
        self.candidates.extend(std::iter::from_fn(|| self.next.take_due(now)));
        let due: Vec<_> = std::mem::take(&mut self.candidates)
            .iter()
            .filter(|name| plan.certificates.contains_key(*name) && !self.next.contains(name))
            .filter_map(|name| view.web_certificate(name))
            .filter(|it| it.current.is_from_acme() && it.error.is_empty() && it.due > now)
            .cloned()
            .collect();

        if !due.is_empty() {
            due.iter().for_each(|it| self.next.set(it.name.clone(), Some(now + PERIOD)));
            self.running.spawn(check_all(issuer.clone(), due));
        }
        self.next.earliest()
    }

    pub(crate) async fn finished(&mut self) {
        let Some(times) = self.running.join_next().await else {
            return std::future::pending().await;
        };
        for (name, at) in times.unwrap_or_default() {
            self.next.set(name, Some(at));
        }
    }
}

async fn check_all(issuer: Issuer, records: Vec<WebCertificate>) -> CheckTimes {
    let http = AcmeHttp::default();
    let mut times = CheckTimes::new();
    for record in records {
        let wait = check(&issuer, &http, &record).await.unwrap_or_else(|error| {
            tracing::info!(name = record.name, %error, "cannot ask the CA when to renew");
            None
        });
        times.insert(
            record.name,
            issuer.cluster.now() + wait.unwrap_or(PERIOD).clamp(PERIOD_MIN, PERIOD),
        );
    }
    times
}

/// Returns how soon the CA wants to be asked again.
async fn check(
    issuer: &Issuer,
    http: &AcmeHttp,
    record: &WebCertificate,
) -> Result<Option<Millis>, BoxError> {
    let pair = &record.current;
    let settings = issuer.cluster.snapshot().web_settings();
    // An imported certificate most likely comes from the first CA.
    let guess = settings.acme_urls.first().filter(|_| pair.issuer == IssuedPair::IMPORTED);
    let (directory, _) = http.get(guess.unwrap_or(&pair.issuer)).await?;
    let Some(url) = directory["renewalInfo"].as_str() else { return Ok(None) };
    let Some((key, serial)) = pki::web::renewal_id(&pair.chain) else { return Ok(None) };

    let url = format!("{}/{key}.{serial}", url.trim_end_matches('/'));
    let (info, wait) = http.get(&url).await?;
    let [start, end] = ["start", "end"].map(|field| {
        let text = info["suggestedWindow"][field].as_str()?;
        base::time::parse_rfc3339_ns(text).map(|nanos| Timestamp(nanos / 1_000_000))
    });
    let due =
        start.zip(end).and_then(|(start, end)| certificates::time_in_window(pair, start, end));
    let due = due.ok_or("its suggested window is invalid")?;

    if due != record.due {
        tracing::info!(name = record.name, %due, "the CA has suggested a renewal time");
        issuer.reschedule(record, WebCertificate { due, ..record.clone() }).await;
    }
    Ok(wait)
}
