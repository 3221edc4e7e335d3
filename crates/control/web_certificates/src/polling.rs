//! Waits for a slow CA to finish an order, at the pace of its `Retry-After` (RFC 8555, 7.4).

use std::time::{Duration, Instant};

use base::{Millis, Timestamp};
use instant_acme::{Error, Order, OrderStatus, RetryPolicy};
use types::WebCertificate;
use web::certificates;

use crate::IssueError;

const POLLING: RetryPolicy =
    RetryPolicy::new().initial_delay(Duration::from_millis(100)).timeout(Duration::from_secs(120));
/// Some CAs ask for a day, although they finish in minutes.
const POSTPONEMENT_MAX: Duration = Duration::from_secs(3_600);
/// After this many attempts, an order that is stuck gives way to a new one, or to the next CA.
const ATTEMPTS_PER_ORDER: u32 = 6;

pub(crate) struct OrderPoller {
    policy: RetryPolicy,
    deadline: Instant,
}

impl OrderPoller {
    pub(crate) fn new(patience: Duration) -> Self {
        Self { policy: POLLING, deadline: Instant::now() + patience }
    }

    pub(crate) async fn until_ready(&self, order: &mut Order) -> Result<OrderStatus, IssueError> {
        loop {
            match order.poll_ready(&self.policy).await {
                Err(Error::Timeout(Some(next))) => self.wait_until(next).await?,
                result => return Ok(result?),
            }
        }
    }

    /// Returns the certificate chain.
    pub(crate) async fn until_issued(&self, order: &mut Order) -> Result<String, IssueError> {
        loop {
            match order.poll_certificate(&self.policy).await {
                Err(Error::Timeout(Some(next))) => self.wait_until(next).await?,
                Err(Error::Timeout(None)) => return Err(IssueError::Unfinished(None)),
                result => return Ok(result?),
            }
        }
    }

    async fn wait_until(&self, next: Instant) -> Result<(), IssueError> {
        let wait = next.saturating_duration_since(Instant::now());
        if next > self.deadline {
            return Err(IssueError::Unfinished(Some(wait)));
        }
        tokio::time::sleep(wait).await;
        Ok(())
    }
}

/// Returns the record after an attempt whose order is still open. The next attempt continues it.
pub(crate) fn postponed(
    record: &WebCertificate,
    message: &str,
    wait: Option<Duration>,
    now: Timestamp,
) -> WebCertificate {
    let mut next = certificates::failed(record, message, now);
    if !next.failures.is_multiple_of(ATTEMPTS_PER_ORDER) {
        next.order.clone_from(&record.order);
        let wait = wait.unwrap_or_else(|| next.due.since(now).as_duration());
        next.due = now + Millis::from_duration(wait.min(POSTPONEMENT_MAX));
    }
    next
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;

    use bytes::Bytes;
    use instant_acme::{Account, BodyWrapper, BytesResponse, HttpClient, NewAccount};
    use serde_json::json;

    use super::*;

    /// Has one order, which is processing until this time.
    struct SlowCa(Instant);

    impl HttpClient for SlowCa {
        fn request(
            &self,
            request: http::Request<BodyWrapper<Bytes>>,
        ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
            let url = "https://ca.test/other";
            let status = if Instant::now() < self.0 { "processing" } else { "valid" };
            let body = match request.uri().path() {
                "/directory" => json!({ "newNonce": url, "newAccount": url, "newOrder": url }),
                "/order" => json!({
                    "status": status, "authorizations": [], "finalize": url, "certificate": url,
                }),
                _ => json!({}),
            };

            let response = http::Response::builder().header("replay-nonce", "nonce");
            let response = response.header("location", url).header("retry-after", "1");
            let (parts, ()) = response.body(()).unwrap().into_parts();
            let body = Box::new(Bytes::from(body.to_string()));
            Box::pin(async { Ok(BytesResponse { parts, body }) })
        }
    }

    async fn poll(patience: Duration, issued_after: Duration) -> Result<String, IssueError> {
        let wanted =
            NewAccount { contact: &[], terms_of_service_agreed: true, only_return_existing: false };
        let builder = Account::builder_with_http(Box::new(SlowCa(Instant::now() + issued_after)));
        let (account, _) =
            builder.create(&wanted, "https://ca.test/directory".into(), None).await?;
        let mut order = account.order("https://ca.test/order".into()).await?;

        let policy = POLLING.initial_delay(Duration::ZERO).timeout(Duration::from_millis(900));
        OrderPoller { policy, ..OrderPoller::new(patience) }.until_issued(&mut order).await
    }

    #[tokio::test]
    async fn an_attempt_waits_for_as_long_as_the_ca_asks_or_its_patience_lasts() {
        let minute = Duration::from_secs(60);
        assert_eq!(poll(minute, Duration::from_millis(500)).await.unwrap(), "{}");
        let result = poll(Duration::ZERO, minute).await;
        assert!(matches!(result, Err(IssueError::Unfinished(Some(_)))), "{result:?}");
    }

    #[test]
    fn an_unfinished_order_is_continued_at_the_requested_time_until_it_seems_stuck() {
        let order = Some(types::AcmeOrder {
            directory: "ca".into(),
            url: "order".into(),
            key: types::RedactedString("key".into()),
            challenge: None,
        });
        let mut record = WebCertificate { order: order.clone(), ..WebCertificate::default() };
        for (asked, waited) in [(900, 900), (900, 900), (86_400, 3_600), (900, 900), (900, 900)] {
            record = postponed(&record, "", Some(Duration::from_secs(asked)), Timestamp::ZERO);
            assert_eq!((&record.order, record.due), (&order, Timestamp(waited * 1_000)));
        }
        assert_eq!(postponed(&record, "", None, Timestamp::ZERO).order, None);
    }
}
