//! gRPC over an existing connection, in either direction.
//!
//! The methods are called by path instead of through generated code, because one of them carries
//! two kinds of message.

use std::convert::Infallible;
use std::io;
use std::task::{Context, Poll};

use base::percent::{percent_decode, percent_encode};
use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, Stream, StreamExt};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, HeaderValue, Uri};
use hyper::body::Incoming;
use hyper::client::conn::http2::SendRequest;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;

use crate::proto::Data;

pub(crate) type Call = http::Request<Incoming>;
pub(crate) type Reply = http::Response<Body>;
pub(crate) type Services =
    Box<dyn Fn(Call) -> BoxFuture<'static, Result<Reply, Status>> + Send + Sync>;
pub(crate) type Replies<T> = BoxStream<'static, Result<T, Status>>;

pub trait Connection: AsyncRead + AsyncWrite + Unpin + Send + 'static {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send + 'static> Connection for T {}

pub(crate) trait Message: prost::Message + Default + 'static {}
impl<T: prost::Message + Default + 'static> Message for T {}

/// The client end of a connection.
#[derive(Clone, Debug)]
pub(crate) struct Channel(SendRequest<Body>);

impl Channel {
    /// The returned future drives the connection until it closes.
    pub(crate) async fn open(
        stream: Box<dyn Connection>,
    ) -> Result<(Self, BoxFuture<'static, ()>), Status> {
        let (sender, connection) = hyper::client::conn::http2::Builder::new(TokioExecutor::new())
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_header_list_size(HEADER_BYTES_MAX)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        Ok((Self(sender), connection.map(drop).boxed()))
    }

    pub(crate) async fn stream<Q: Message, R: Message>(
        &self,
        path: &'static str,
        metadata: HeaderMap,
        messages: BoxStream<'static, Q>,
    ) -> Result<Streaming<R>, Status> {
        let mut grpc =
            tonic::client::Grpc::with_origin(self.clone(), Uri::from_static("http://localhost"))
                .max_decoding_message_size(MESSAGE_BYTES_MAX);
        let request = tonic::Request::from_parts(
            MetadataMap::from_headers(metadata),
            <_>::default(),
            messages,
        );
        let path = PathAndQuery::from_static(path);
        let call: BoxFuture<'_, _> = Box::pin(grpc.streaming(request, path, ProstCodec::default()));
        Ok(call.await?.into_inner())
    }

    /// Forwards a call without decoding it.
    pub(crate) async fn forward(mut self, call: Call) -> Result<Reply, Status> {
        let reply = self.0.send_request(call.map(Body::new)).await;
        Ok(reply.map_err(|error| Status::unavailable(error.to_string()))?.map(Body::new))
    }

    pub(crate) async fn unary<Q: Message, R: Message>(
        &self,
        path: &'static str,
        message: Q,
    ) -> Result<R, Status> {
        let mut replies =
            self.stream(path, HeaderMap::new(), futures::stream::iter([message]).boxed()).await?;
        let reply = only(&mut replies).await?;
        replies.trailers().await?;
        Ok(reply)
    }
}

impl tower::Service<http::Request<Body>> for Channel {
    type Response = http::Response<Incoming>;
    type Error = hyper::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        self.0.send_request(request).boxed()
    }
}

/// Serves calls until the connection closes.
pub(crate) async fn serve(stream: Box<dyn Connection>, response: Services) {
    let service = hyper::service::service_fn(move |call| {
        response(call).map(|reply| Ok::<_, Infallible>(reply.unwrap_or_else(Status::into_http)))
    });
    let served = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_concurrent_streams(CALLS_MAX)
        .serve_connection(TokioIo::new(stream), service);
    // Clients also connect just to test that they can.
    if let Err(error) = served.await {
        tracing::debug!(%error, "build connection closed");
    }
}

pub(crate) fn requests<Q: Message>(call: Call) -> Streaming<Q> {
    let decoder = ProstCodec::<Q, Q>::raw_decoder(<_>::default());
    Streaming::new_request(decoder, call.into_body(), None, Some(MESSAGE_BYTES_MAX))
}

pub(crate) async fn request<Q: Message>(call: Call) -> Result<Q, Status> {
    let mut all = requests(call);
    let request = only(&mut all).await?;
    all.trailers().await?;
    Ok(request)
}

async fn only<T>(messages: &mut Streaming<T>) -> Result<T, Status> {
    messages.message().await?.ok_or_else(|| Status::internal("a message is missing"))
}

pub(crate) fn replies<R: Message>(messages: Replies<R>) -> Reply {
    let encoder = ProstCodec::<R, R>::raw_encoder(<_>::default());
    let body = tonic::codec::EncodeBody::new_server(encoder, messages, None, <_>::default(), None);
    let mut reply = Reply::new(Body::new(body));
    reply
        .headers_mut()
        .insert(http::header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    reply
}

pub(crate) fn reply<R: Message>(message: R) -> Reply {
    replies(futures::stream::iter([Ok(message)]).boxed())
}

/// Non-ASCII values are escaped, and flagged with `KEY-encoded`.
pub(crate) fn metadata(entries: &[(&'static str, &[String])]) -> Result<HeaderMap, Status> {
    let mut headers = HeaderMap::new();
    for (key, values) in entries {
        let wrong = || Status::invalid_argument(format!("{key} has too many values"));
        let is_plain =
            values.iter().all(|value| value.bytes().all(|byte| matches!(byte, b' '..=b'~')));
        for value in *values {
            let value =
                HeaderValue::try_from(if is_plain { value.clone() } else { percent_encode(value) });
            headers.try_append(*key, value.map_err(|_| wrong())?).map_err(|_| wrong())?;
        }
        if !is_plain && let Ok(mark) = HeaderName::try_from(format!("{key}-encoded")) {
            headers.insert(mark, HeaderValue::from_static("1"));
        }
    }
    Ok(headers)
}

pub(crate) fn values(headers: &HeaderMap, key: &str) -> Vec<String> {
    let read =
        if headers.contains_key(format!("{key}-encoded")) { percent_decode } else { str::to_owned };
    headers.get_all(key).iter().filter_map(|value| value.to_str().ok()).map(read).collect()
}

pub(crate) fn value(headers: &HeaderMap, key: &str) -> String {
    values(headers, key).pop().unwrap_or_default()
}

/// Turns a reader's data into messages.
pub(crate) fn read_data(reader: impl AsyncRead + Unpin + Send + 'static) -> Replies<Data> {
    Box::pin(futures::stream::try_unfold(reader, |mut reader| async {
        let mut piece = BytesMut::with_capacity(CHUNK_BYTES);
        let count = reader.read_buf(&mut piece).await?;
        Ok((count > 0).then(|| (Data { data: piece.freeze() }, reader)))
    }))
}

/// Stops at the first error, because a request stream can't carry one.
pub(crate) fn until_error<T: Send + 'static>(messages: Replies<T>) -> BoxStream<'static, T> {
    tokio_stream::StreamExt::map_while(messages, Result::ok).boxed()
}

/// Writes all messages, then closes the writer.
pub(crate) async fn write_data(
    mut messages: Streaming<Data>,
    mut writer: impl AsyncWrite + Unpin,
) -> Result<(), Status> {
    while let Some(Data { data }) = messages.message().await? {
        writer.write_all(&data).await?;
    }
    writer.flush().await?;
    Ok(writer.shutdown().await?)
}

/// A reply stream that ends only after `work` has finished, and includes its error.
pub(crate) fn replies_with_work<R: Message>(
    messages: Replies<R>,
    work: BoxFuture<'static, Result<(), Status>>,
) -> Reply {
    // Spawn it, because a reply stream that waits for flow control is not polled.
    let mut task = tokio::task::JoinSet::new();
    task.spawn(work);
    let end = futures::stream::once(async move { task.join_next().await?.ok()?.err().map(Err) });
    replies(messages.chain(end.filter_map(std::future::ready)).boxed())
}

pub(crate) fn bytes_of(messages: Streaming<Data>) -> impl Stream<Item = io::Result<Bytes>> + Send {
    messages.map(|item| {
        item.map(|entry| entry.data).map_err(|status| io::Error::other(status.message()))
    })
}

pub(crate) const CHUNK_BYTES: usize = 256 * 1024;
/// With these windows a context arrives as fast as the client reads it.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 32 << 20;
/// BuildKit's limit.
const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// An error carries its Dockerfile in a header.
const HEADER_BYTES_MAX: u32 = 16 << 20;
/// Bake makes four concurrent calls per target.
const CALLS_MAX: u32 = 2_000;
