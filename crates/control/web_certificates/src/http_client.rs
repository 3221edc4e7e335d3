//! Sends ACME requests with the node's CA certificates and proxy settings.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base::Millis;
use bytes::Bytes;
use http::{HeaderMap, Request, header};
use http_body_util::{BodyExt as _, Limited};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use serde_json::Value as Json;
use tokio::sync::Mutex;

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Has one client for each server.
#[derive(Clone, Default)]
pub(crate) struct AcmeHttp {
    clients: Arc<Mutex<HashMap<String, reqwest::Client>>>,
    /// The ACME library's errors don't include the response's headers.
    requested_wait: Arc<Mutex<Option<Millis>>>,
}

impl AcmeHttp {
    /// The `Retry-After` of the last response, if that was an error.
    pub(crate) async fn requested_wait(&self) -> Option<Millis> {
        *self.requested_wait.lock().await
    }

    /// Returns a document and its `Retry-After`.
    pub(crate) async fn get(&self, url: &str) -> Result<(Json, Option<Millis>), BoxError> {
        let mut response =
            self.clone().send(Request::get(url).body(BodyWrapper::default())?).await?;
        if !response.parts.status.is_success() {
            return Err(format!("{url} responded with {}", response.parts.status).into());
        }

        let body = response.body.into_bytes().await?;
        Ok((
            serde_json::from_slice(&body)?,
            retry_after(&response.parts.headers, SystemTime::now()),
        ))
    }

    async fn send(self, request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, BoxError> {
        let (head, body) = request.into_parts();
        let url = reqwest::Url::parse(&head.uri.to_string())?;
        if url.scheme() != "https" {
            return Err(format!("{url} is not an HTTPS URL").into());
        }
        let mut clients = self.clients.lock().await;
        let client = match clients.get(url.authority()) {
            Some(client) => client.clone(),
            None => http_client::for_server(&url)?,
        };
        clients.insert(url.authority().to_owned(), client.clone());
        drop(clients);
        let request =
            client.request(head.method, url).headers(head.headers).timeout(REQUEST_TIMEOUT);
        let response = request.body(body.collect().await?.to_bytes()).send().await;
        let response = response.map_err(|error| {
            format!("{}{}", base::chain(&error), http_client::ViaProxy::of_error(&error))
        })?;
        let (parts, body) = http::Response::from(response).into_parts();
        let wait =
            retry_after(&parts.headers, SystemTime::now()).filter(|_| !parts.status.is_success());
        *self.requested_wait.lock().await = wait;

        let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await?.to_bytes();
        Ok(BytesResponse { parts, body: Box::new(body) })
    }
}

impl HttpClient for AcmeHttp {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let sent = self.clone().send(request);
        Box::pin(async move { sent.await.map_err(Error::Other) })
    }
}

fn retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Millis> {
    let text = headers.get(header::RETRY_AFTER)?.to_str().ok()?.trim();
    if let Ok(seconds) = text.parse::<u64>() {
        return Some(Millis(seconds.saturating_mul(1_000)));
    }
    httpdate::parse_http_date(text).ok()?.duration_since(now).ok().map(Millis::from_duration)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_a_number_of_seconds_or_a_date() {
        let read = |text: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::RETRY_AFTER, http::HeaderValue::from_static(text));
            retry_after(&headers, SystemTime::UNIX_EPOCH)
        };
        assert_eq!(["60", "Thu, 01 Jan 1970 00:01:00 GMT"].map(read), [Some(Millis(60_000)); 2]);
        assert_eq!(["", "-1", "soon"].map(read), [None; 3]);
    }
}
