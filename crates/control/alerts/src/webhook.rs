//! Makes one request to a webhook.
//!
//! A webhook's URL is a secret, so errors and logs never contain more of it than the host.

use std::time::Duration;

use base::{Id, Timestamp};
use http_client::ViaProxy;
use reqwest::{StatusCode, Url, header};
use types::{AlertMessage, AlertProblem, AlertTarget, Fault};

use crate::format::{ClusterIdentity, payload};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a webhook has not accepted a request.
#[derive(Debug, thiserror::Error)]
pub enum DeliveryError {
    #[error("cannot reach {origin}: {reason}")]
    Unreachable { origin: String, reason: String },
    #[error("{origin} responded with {status}{via}")]
    Rejected { origin: String, status: StatusCode, via: ViaProxy, retry_after: Option<Duration> },
}

/// Checks a webhook's URL. The error doesn't quote it.
pub fn check_url(url: &str) -> Result<(), Fault> {
    let is_web = |url: Url| matches!(url.scheme(), "http" | "https") && url.has_host();
    // The parser would silently drop line breaks, and join two URLs into one.
    match !url.contains(char::is_whitespace) && Url::parse(url).is_ok_and(is_web) {
        true => Ok(()),
        false => {
            Err(Fault::invalid("--url", "must be one URL that starts with https:// or http://"))
        }
    }
}

/// The scheme, host and port of a URL, which are safe to show.
#[must_use]
pub fn url_origin(url: &str) -> String {
    Url::parse(url).map(|url| url.origin().ascii_serialization()).unwrap_or_default()
}

/// Sends a message that says it is a test, or one heartbeat.
pub async fn send_test(
    target: &AlertTarget,
    cluster: &ClusterIdentity,
    (id, now): (Id, Timestamp),
) -> Result<(), DeliveryError> {
    let problem = AlertProblem {
        kind: "test".to_owned(),
        object: target.name.clone(),
        message: format!("this is a test of the Shoal alert {}", target.name),
        hint: "no action is needed".to_owned(),
    };
    let message = AlertMessage {
        id,
        cause: "test".to_owned(),
        is_resolved: false,
        created: now,
        since: now,
        problems: vec![problem],
        omitted: 0,
    };
    send(target, cluster, Some(&message)).await
}

/// Posts a message, or requests a heartbeat's URL. Redirects are not followed, because they would
/// turn the `POST` into a `GET` that succeeds without delivering anything.
pub(crate) async fn send(
    target: &AlertTarget,
    cluster: &ClusterIdentity,
    message: Option<&AlertMessage>,
) -> Result<(), DeliveryError> {
    let origin = url_origin(&target.url.0);
    let unreachable =
        |reason: String| DeliveryError::Unreachable { origin: origin.clone(), reason };
    let parse = |url: &str| Url::parse(url).map_err(|error| unreachable(error.to_string()));
    let mut url = parse(&target.url.0)?;
    let client = http_client::for_server(&parse(&origin)?);
    let client = client.map_err(|error| unreachable(error.to_string()))?;
    let request = match message.and_then(|message| payload(target.format, cluster, message)) {
        None => client.get(url),
        Some(payload) => {
            if let Some((name, value)) = payload.query
                && url.query_pairs().all(|(other, _)| other != name)
            {
                url.query_pairs_mut().append_pair(name, value);
            }
            let request = client.post(url).body(payload.body);
            payload
                .headers
                .into_iter()
                .fold(request, |it, (name, value)| it.header(name, value.into_bytes()))
        }
    };
    let response = request.timeout(REQUEST_TIMEOUT).send().await;
    let response = response.map_err(|error| {
        let via = ViaProxy::of_error(&error);
        unreachable(format!("{}{via}", base::chain(&error.without_url())))
    })?;
    let status = response.status();
    if status.is_success() {
        return Ok(());
    }
    let seconds = response.headers().get(header::RETRY_AFTER);
    let seconds = seconds.and_then(|value| value.to_str().ok()?.parse().ok());
    let via = ViaProxy::of_response(&response);
    let retry_after = seconds.map(Duration::from_secs);
    Err(DeliveryError::Rejected { origin, status, via, retry_after })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_web_url_is_accepted_and_its_secrets_are_not_shown() {
        let url = "https://user:pass@hooks.example:8443/T0/secret?token=x";
        assert_eq!(check_url(url), Ok(()));
        assert_eq!(url_origin(url), "https://hooks.example:8443");
        for wrong in ["", "hooks.example/secret", "file:///secret", "http://a/secret\nhttp://b"] {
            assert!(!check_url(wrong).unwrap_err().to_string().contains("secret"), "{wrong}");
        }
    }
}
