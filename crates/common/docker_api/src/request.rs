//! A request as its handler sees it: the path parameter, the query and the JSON body. Reading the
//! body has a size limit and a timeout.

use bytes::{Bytes, BytesMut};
use futures::TryStreamExt;
use http::{HeaderMap, Method, Request, header};
use http_body_util::BodyExt;
use serde::de::DeserializeOwned;
use serde_json::Value;
use streams::Watched;
use types::{ErrorCode, Fault};

use crate::decode::{decode_value, parse_document};
use crate::hijack::Hijack;
use crate::limits::{DOCUMENT_BYTES_MAX, DOCUMENT_TIMEOUT};
use crate::path::client_version;
use crate::query::Query;
use crate::response::Body;

/// A request that found its route.
#[derive(Debug)]
pub struct ApiRequest {
    /// The text in place of the route's `{}`. Empty if the route has none.
    pub parameter: String,
    pub query: Query,
    request: Request<Body>,
}

impl ApiRequest {
    #[must_use]
    pub fn new(parameter: String, request: Request<Body>) -> Self {
        let query = Query::parse(request.uri().query().unwrap_or_default());
        Self { parameter, query, request }
    }

    #[must_use]
    pub fn method(&self) -> &Method {
        self.request.method()
    }

    #[must_use]
    pub fn path(&self) -> &str {
        self.request.uri().path()
    }

    /// The version of the API that the client speaks, major and minor.
    #[must_use]
    pub fn version(&self) -> (u32, u32) {
        client_version(&self.request)
    }

    /// `true` for Shoal's command line.
    #[must_use]
    pub fn is_from_own_cli(&self) -> bool {
        let agent = self.request.headers().get(header::USER_AGENT);
        agent.is_some_and(|agent| agent.as_bytes().starts_with(b"shoal/"))
    }

    /// `true` if the client can read the update order `auto`. Docker's clients can't, and neither
    /// can the previous release's command line.
    #[must_use]
    pub fn knows_auto_order(&self) -> bool {
        let agent = self.request.headers().get(header::USER_AGENT);
        self.is_from_own_cli() && !agent.is_some_and(|it| it.as_bytes().starts_with(b"shoal/0.5."))
    }

    #[must_use]
    pub fn headers(&self) -> &HeaderMap {
        self.request.headers()
    }

    /// Data that the server attached to the request, such as its caller.
    #[must_use]
    pub fn extensions(&self) -> &http::Extensions {
        self.request.extensions()
    }

    /// The connection, when the client wants to write on it after the answer.
    #[must_use]
    pub fn hijack(&mut self) -> Option<Hijack> {
        Hijack::from_request(&mut self.request, false)
    }

    /// Like [`Self::hijack`], but a client that has input needn't ask for an upgrade.
    #[must_use]
    pub fn hijack_for_input(&mut self, has_input: bool) -> Option<Hijack> {
        Hijack::from_request(&mut self.request, has_input)
    }

    /// The request itself, to be passed on.
    #[must_use]
    pub fn into_request(self) -> Request<Body> {
        self.request
    }

    /// The body, as a stream.
    #[must_use]
    pub fn into_body(self) -> Body {
        self.request.into_body()
    }

    /// Decodes the body as Docker's daemon does. Fails if it has the wrong content type, or is too
    /// large, too slow or invalid.
    pub async fn json<T: DeserializeOwned + Default>(&mut self) -> Result<T, Fault> {
        Ok(decode_value(self.document().await?)?)
    }

    /// Like [`Self::json`], as an untyped value.
    ///
    /// # Errors
    /// It is of another type, too large, too slow or no JSON.
    pub async fn document(&mut self) -> Result<Value, Fault> {
        let kind = self.headers().get(header::CONTENT_TYPE).map(|kind| kind.as_bytes().to_vec());
        let bytes = self.bytes(DOCUMENT_BYTES_MAX).await?;
        let kind = kind.unwrap_or_default();
        let essence = kind.split(|byte| *byte == b';').next().unwrap_or_default();
        if !bytes.is_empty() && !essence.trim_ascii().eq_ignore_ascii_case(b"application/json") {
            let kind = String::from_utf8_lossy(&kind);
            let message =
                format!("unsupported Content-Type header ({kind}): must be 'application/json'");
            return Err(Fault::new(ErrorCode::Invalid, message));
        }
        Ok(parse_document(&bytes)?)
    }

    /// Reads the whole body.
    ///
    /// # Errors
    /// It has more than `max` bytes, or is too slow.
    pub async fn bytes(&mut self, max: usize) -> Result<Bytes, Fault> {
        let body = std::mem::take(self.request.body_mut());
        let mut chunks = Watched::new(body.into_data_stream(), DOCUMENT_TIMEOUT);
        let wrong = |message: String| Fault::new(ErrorCode::Invalid, message);
        let late = |_| wrong("timed out reading the request body".to_owned());
        let broken = |error| wrong(format!("cannot read the request body: {error}"));

        let mut bytes = BytesMut::new();
        while let Some(chunk) = chunks.try_next().await.map_err(late)? {
            bytes.extend_from_slice(&chunk.map_err(broken)?);
            if bytes.len() > max {
                return Err(wrong(format!(
                    "the request body is too large: the limit is {max} bytes"
                )));
            }
        }
        Ok(bytes.freeze())
    }
}
