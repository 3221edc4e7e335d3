//! An HTTP/1 client connection, for the CLI and for managers that forward requests.
//!
//! A request that was not sent at all is handed back, so that it can be retried elsewhere.

use std::io;

use futures::future::BoxFuture;
use http::{HeaderValue, Request, Response, StatusCode, Version, header};
use http_body_util::BodyExt;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional};

use crate::hijack::HijackedStream;
use crate::response::Body;

/// One connection that handles requests one at a time.
#[derive(Debug)]
pub struct HttpConnection {
    sender: SendRequest<Body>,
    /// These are added to every request.
    headers: http::HeaderMap,
}

/// A request that got no response.
#[derive(Debug)]
pub struct SendError {
    /// The request, if none of it was sent.
    pub request: Option<Box<Request<Body>>>,
    pub error: hyper::Error,
}

/// A byte stream that HTTP runs over.
pub trait Transport: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Transport for S {}

impl HttpConnection {
    /// Starts HTTP/1 on `stream`. The connection closes when its last user is dropped.
    ///
    /// # Errors
    /// It is broken already.
    pub async fn open<S>(stream: S) -> io::Result<Self>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        Self::handshake(Box::new(stream)).await
    }

    /// Takes and returns boxes, so that hyper's client is compiled only here and only once.
    fn handshake(stream: Box<dyn Transport>) -> BoxFuture<'static, io::Result<Self>> {
        Box::pin(async move {
            let (sender, connection) =
                http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
            tokio::spawn(async move {
                if let Err(error) = connection.with_upgrades().await {
                    tracing::debug!(%error, "API client connection closed");
                }
            });
            Ok(Self { sender, headers: http::HeaderMap::new() })
        })
    }

    /// Sets these headers on every request.
    #[must_use]
    pub fn with_headers(self, headers: http::HeaderMap) -> Self {
        Self { headers, ..self }
    }

    /// `true` if another request may be sent now.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.sender.is_ready()
    }

    /// `true` if the connection is closed, so that no request will ever be answered again.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Waits until another request can be sent. Returns `false` if the connection is closed.
    pub async fn ready(&mut self) -> bool {
        self.sender.ready().await.is_ok()
    }

    /// Sends a request that upgrades the connection, and returns the content type and the raw
    /// stream. If the server doesn't upgrade, returns its response instead.
    ///
    /// # Errors
    /// The answer, when it is another one; a connection that broke.
    pub async fn hijack(
        &mut self,
        mut request: Request<Body>,
    ) -> Result<Result<(String, HijackedStream), Response<Body>>, SendError> {
        let headers = request.headers_mut();
        headers.extend(self.headers.clone());
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(header::UPGRADE, HeaderValue::from_static("tcp"));
        headers.entry(header::HOST).or_insert(HeaderValue::from_static("shoal"));
        let unsent = |error| SendError { request: None, error };
        let mut response = self.sender.send_request(request).await.map_err(unsent)?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Ok(Err(response.map(|body| body.map_err(Into::into).boxed_unsync())));
        }
        let kind = response.headers().get(header::CONTENT_TYPE);
        let kind = kind.and_then(|kind| kind.to_str().ok()).unwrap_or_default().to_owned();
        let taken = hyper::upgrade::on(&mut response).await.map_err(unsent)?;
        Ok(Ok((kind, TokioIo::new(taken))))
    }

    /// Sends a request. If the response upgrades the connection, it is spliced with the request's
    /// own connection.
    ///
    /// # Errors
    /// With the request, when nothing of it was sent.
    pub async fn send(&mut self, mut request: Request<Body>) -> Result<Response<Body>, SendError> {
        let requested = hyper::upgrade::on(&mut request);
        *request.version_mut() = Version::HTTP_11;
        request.headers_mut().extend(self.headers.clone());
        request.headers_mut().entry(header::HOST).or_insert(HeaderValue::from_static("shoal"));
        let responded = self.sender.try_send_request(request).await;
        let mut response = responded.map_err(|mut error| SendError {
            request: error.take_message().map(Box::new),
            error: error.into_error(),
        })?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let answers = hyper::upgrade::on(&mut response);
            tokio::spawn(async move {
                let (Ok(near), Ok(far)) = tokio::join!(requested, answers) else { return };
                // Either end may close at any time.
                let _ = copy_bidirectional(&mut TokioIo::new(near), &mut TokioIo::new(far)).await;
            });
        }
        Ok(response.map(|body| body.map_err(Into::into).boxed_unsync()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn one_connection_answers_several_requests() {
        let (near, far) = tokio::io::duplex(64 * 1024);
        tokio::spawn(crate::serve(far, |request: Request<Body>| async move {
            crate::text(request.uri().path().to_owned())
        }));
        let mut line = HttpConnection::open(near).await.unwrap();
        for path in ["/a", "/b"] {
            assert!(line.ready().await);
            let request = Request::get(path).body(Body::default()).unwrap();
            let body = line.send(request).await.unwrap().into_body();
            assert_eq!(body.collect().await.unwrap().to_bytes(), path);
        }
    }
}
