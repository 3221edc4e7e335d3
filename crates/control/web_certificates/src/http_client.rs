//! Sends ACME requests with the node's CA certificates and proxy settings.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt as _, Limited};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use tokio::sync::Mutex;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Has one client for each server.
#[derive(Clone, Default)]
pub(crate) struct AcmeHttp(Arc<Mutex<HashMap<String, reqwest::Client>>>);

impl AcmeHttp {
    async fn send(self, request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, BoxError> {
        let (head, body) = request.into_parts();
        let url = reqwest::Url::parse(&head.uri.to_string())?;
        if url.scheme() != "https" {
            return Err(format!("{url} is not an HTTPS URL").into());
        }
        let mut clients = self.0.lock().await;
        let client = match clients.get(url.authority()) {
            Some(client) => client.clone(),
            None => http_client::for_server(&url)?,
        };
        clients.insert(url.authority().to_owned(), client.clone());
        drop(clients);
        let request =
            client.request(head.method, url).headers(head.headers).timeout(REQUEST_TIMEOUT);
        let response = request.body(body.collect().await?.to_bytes()).send().await?;
        let (parts, body) = http::Response::from(response).into_parts();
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
