//! Serves one connection, detecting whether it is HTTP/1 or HTTP/2.
//!
//! A client that sends nothing, or only part of the HTTP/2 preface, is disconnected after a few
//! seconds.

use std::convert::Infallible;
use std::io;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response, Version};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use streams::{NO_PING_TIMEOUT, Watched};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::time::timeout;

use crate::client::Transport;
use crate::client_stream::ClientStream;
use crate::hijack::Takeover;
use crate::limits::{FIRST_BYTES_TIMEOUT, IDLE_MAX, KEEP_ALIVE};
use crate::response::Body;
use crate::unread_body::UnreadBody;

/// Connection preface of an HTTP/2 client (RFC 9113, section 3.4).
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Longer request lines are passed on unchanged.
const REQUEST_LINE_BYTES_MAX: usize = 8 * 1024;

/// Serves requests on `stream` until it closes. A hijacked stream lives on after this returns.
///
/// # Errors
/// The connection broke, or the caller said nothing.
pub fn serve<S, F, R>(stream: S, response: F) -> BoxFuture<'static, io::Result<()>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: Fn(Request<Body>) -> R + Send + 'static,
    R: Future<Output = Response<Body>> + Send + 'static,
{
    serve_as(Admission::Regular, stream, response)
}

/// What a connection may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    Regular,
    /// The listener already has this many. Such a connection can't stay idle or follow anything, so
    /// that it makes way for the next one.
    Spare {
        limit: usize,
    },
}

/// Like [`serve`].
///
/// # Errors
/// The connection broke, or the caller said nothing.
pub fn serve_as<S, F, R>(
    admission: Admission,
    stream: S,
    response: F,
) -> BoxFuture<'static, io::Result<()>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: Fn(Request<Body>) -> R + Send + 'static,
    R: Future<Output = Response<Body>> + Send + 'static,
{
    let handler: Handler = Box::new(move |request| match admission {
        Admission::Spare { limit } if is_endless(&request) => {
            let message = format!("the API has reached its limit of {limit} connections");
            let fault = types::Fault::new(types::ErrorCode::Unavailable, message)
                .hint("close clients that are idle, or that follow logs or events");
            Box::pin(std::future::ready(crate::error_response(&fault, crate::ErrorOrigin::Node)))
        }
        _ => Box::pin(response(request)),
    });
    serve_boxed(Box::new(stream), handler, admission)
}

fn is_endless(request: &Request<Body>) -> bool {
    let query = crate::Query::parse(request.uri().query().unwrap_or_default());
    let segments = Vec::from_iter(request.uri().path().rsplit('/'));
    match segments[..] {
        ["attach" | "wait", _, "containers", ..] | ["start", _, "exec", ..] => true,
        ["stats", _, "containers", ..] => query.get("stream").is_empty() || query.flag("stream"),
        ["events", ""] | ["events", _, ""] => query.get("until").is_empty(),
        _ => query.flag("follow"),
    }
}

type Handler = Box<dyn Fn(Request<Body>) -> BoxFuture<'static, Response<Body>> + Send>;

/// Takes and returns boxes, so that hyper's HTTP/1 and HTTP/2 servers are compiled once, here,
/// instead of once for every kind of stream and handler.
fn serve_boxed(
    stream: Box<dyn Transport>,
    response: Handler,
    admission: Admission,
) -> BoxFuture<'static, io::Result<()>> {
    Box::pin(serve_connection(stream, response, admission))
}

async fn serve_connection(
    mut stream: Box<dyn Transport>,
    answer: Handler,
    admission: Admission,
) -> io::Result<()> {
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for a request");
    let (head, is_http2) =
        timeout(FIRST_BYTES_TIMEOUT, sniff_protocol(&mut stream)).await.map_err(late)??;
    let idle_max = match admission {
        Admission::Regular => IDLE_MAX,
        // Its pings would keep it open for ever.
        Admission::Spare { .. } if is_http2 => {
            return Err(io::Error::other("too many connections"));
        }
        Admission::Spare { .. } => FIRST_BYTES_TIMEOUT,
    };
    let (stream, pending) = ClientStream::new(head, stream);
    let (takeovers, mut requested) = tokio::sync::mpsc::channel::<Takeover>(1);
    let service = service_fn(move |request: Request<Incoming>| {
        let takeovers = takeovers.clone();
        let pending = (!is_http2).then(|| pending.clone());
        // HTTP/2 can close a single stream, so it needs no draining.
        let rest = (request.version() != Version::HTTP_2).then(UnreadBody::default);
        let responded = answer(match &rest {
            Some(rest) => rest.lend(request),
            None => request.map(|body| body.map_err(Into::into).boxed_unsync()),
        });
        async move {
            let mut response = responded.await;
            if let Some(takeover) = response.extensions_mut().remove::<Takeover>() {
                let _ = takeovers.send(takeover).await;
                return std::future::pending().await;
            }
            if let Some(rest) = rest.filter(|_| response.status().as_u16() >= 200) {
                rest.drain().await;
            }
            Ok::<_, Infallible>(match pending {
                Some(pending) => response.map(|body| pending.until_sent(body)),
                None => response,
            })
        }
    });
    let served = if is_http2 {
        http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .keep_alive_interval(Some(KEEP_ALIVE))
            .keep_alive_timeout(NO_PING_TIMEOUT)
            .serve_connection(TokioIo::new(Watched::new(stream, KEEP_ALIVE * 2)), service)
            .await
    } else {
        let mut connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(idle_max)
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades();
        tokio::select! {
            biased;
            Some(takeover) = requested.recv() => {
                if let Some(parts) = connection.into_parts() {
                    takeover.hand_over(Box::new(parts.io.into_inner().unread(&parts.read_buf)));
                }
                Ok(())
            }
            served = &mut connection => served,
        }
    };
    served.map_err(io::Error::other)
}

/// Reads just enough bytes to tell HTTP/2 from HTTP/1.
async fn sniff_protocol(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<(Bytes, bool)> {
    let mut head = Vec::with_capacity(HTTP2_PREFACE.len());
    while head.len() < HTTP2_PREFACE.len() {
        let mut rest = [0; HTTP2_PREFACE.len()];
        let missing = HTTP2_PREFACE.len() - head.len();
        let count = stream.read(&mut rest[..missing]).await?;
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        head.extend_from_slice(&rest[..count]);
        if !HTTP2_PREFACE.starts_with(&head) {
            return Ok((escape_request_line(head, stream).await?, false));
        }
    }
    Ok((head.into(), true))
}

/// Percent-encodes the characters in a connection's first request line that dockerd accepts and
/// hyper doesn't. They come from commands such as `curl -g '…?filters={"name":["web"]}'`.
async fn escape_request_line(
    mut head: Vec<u8>,
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<Bytes> {
    let line_end = |head: &[u8]| head.iter().position(u8::is_ascii_control);
    while line_end(&head).is_none() && head.len() < REQUEST_LINE_BYTES_MAX {
        head.reserve(1024);
        if stream.read_buf(&mut head).await? == 0 {
            break;
        }
    }

    let (line, rest) = head.split_at(line_end(&head).unwrap_or(0));
    let mut escaped = Vec::with_capacity(head.len());
    for byte in line {
        match byte {
            b'"' | b'<' | b'>' => escaped.extend(format!("%{byte:02X}").bytes()),
            _ => escaped.push(*byte),
        }
    }
    escaped.extend(rest);
    Ok(escaped.into())
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;
    use tokio::time::Instant;

    use super::*;

    async fn echo(request: Request<Body>) -> Response<Body> {
        crate::text(request.uri().path().to_owned())
    }

    /// Docker's daemon does so, and its clients take a connection that breaks for a daemon that is
    /// gone.
    #[tokio::test]
    async fn an_error_arrives_although_the_body_was_not_read() {
        for bytes in [100_000, 3_000_000] {
            let (near, far) = tokio::io::duplex(1024);
            tokio::spawn(serve(far, echo));
            let (mut from, mut into) = tokio::io::split(near);
            let written = tokio::spawn(async move {
                let head =
                    format!("POST /a HTTP/1.1\r\nhost: x\r\ncontent-length: {bytes}\r\n\r\n");
                into.write_all(head.as_bytes()).await?;
                into.write_all(&vec![b'x'; bytes]).await?;
                io::Result::Ok(into)
            });
            let mut response = vec![0; 12];
            from.read_exact(&mut response).await.unwrap();
            assert_eq!(response, b"HTTP/1.1 200");
            assert!(written.await.unwrap().is_ok(), "{bytes} bytes could not be written");
        }
    }

    #[tokio::test]
    async fn http1_is_answered_though_it_comes_in_pieces() {
        let (mut near, far) = tokio::io::duplex(1024);
        tokio::spawn(serve(far, echo));
        for piece in ["P", "UT /a", " HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n"] {
            near.write_all(piece.as_bytes()).await.unwrap();
            tokio::task::yield_now().await;
        }
        let mut response = String::new();
        near.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 200 OK") && response.ends_with("/a"), "{response}");
    }

    #[tokio::test]
    async fn a_query_may_contain_quotes() {
        let (mut near, far) = tokio::io::duplex(1024);
        tokio::spawn(serve(far, async |request: Request<Body>| {
            crate::text(request.uri().to_string())
        }));
        let request = "GET /tasks?filters={\"service\":[\"web\"]} HTTP/1.0\r\n\r\n";
        near.write_all(request.as_bytes()).await.unwrap();

        let mut response = String::new();
        near.read_to_string(&mut response).await.unwrap();
        assert!(response.ends_with("{%22service%22:[%22web%22]}"), "{response}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_partial_preface_times_out() {
        let (mut near, far) = tokio::io::duplex(1024);
        near.write_all(b"PRI * HTTP/2.0\r\n").await.unwrap();
        let started = Instant::now();
        let ended = serve(far, echo).await.unwrap_err();
        assert_eq!(ended.kind(), io::ErrorKind::TimedOut);
        assert_eq!(started.elapsed(), FIRST_BYTES_TIMEOUT);
    }
}
