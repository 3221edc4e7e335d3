//! Asks CAs when each certificate should be renewed (ARI, RFC 9773).
//!
//! The times of the checks are only kept in memory, so a check that changes nothing writes nothing.

use std::collections::BTreeMap;

use base::{Millis, Timestamp};
use state::Snapshot;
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
    next: CheckTimes,
    running: JoinSet<CheckTimes>,
}

impl RenewalChecks {
    /// Starts the checks that are due, and returns when the next one is.
    pub(crate) fn start(
        &mut self,
        issuer: &Issuer,
        view: &Snapshot,
        plan: &WebPlan,
    ) -> Option<Timestamp> {
        if view.is_rehearsal() || !self.running.is_empty() {
            return None;
        }

        let now = issuer.cluster.now();
        self.next.retain(|_, at| *at > now);
        let records = plan.certificates.keys().filter_map(|name| view.web_certificate(name));
        let due: Vec<_> = records
            .filter(|it| it.current.is_from_acme() && it.error.is_empty() && it.due > now)
            .filter(|it| !self.next.contains_key(&it.name))
            .cloned()
            .collect();

        if !due.is_empty() {
            self.next.extend(due.iter().map(|it| (it.name.clone(), now + PERIOD)));
            self.running.spawn(check_all(issuer.clone(), due));
        }
        self.next.values().min().copied()
    }

    pub(crate) async fn finished(&mut self) {
        match self.running.join_next().await {
            Some(times) => self.next.extend(times.unwrap_or_default()),
            None => std::future::pending().await,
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
