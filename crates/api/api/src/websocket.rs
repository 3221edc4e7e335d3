//! Accepts a WebSocket, and presents its messages as a plain byte stream.

use base64::Engine as _;
use bytes::BytesMut;
use docker_api::{ApiRequest, Body};
use futures::{SinkExt as _, StreamExt as _};
use http::{HeaderValue, Response, header};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream};
use tokio_websockets::{Limits, Message, ServerBuilder};
use types::Fault;

/// Appended to the client's key in the handshake (RFC 6455, section 4.2.2).
const KEY_SUFFIX: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
const BUFFER_BYTES: usize = 64 * 1024;
const MESSAGE_BYTES_MAX: usize = 4 << 20;

/// Returns the handshake's response, and a future that yields `None` if the client is gone.
pub(crate) fn accept(
    request: &mut ApiRequest,
) -> Result<(Response<Body>, impl Future<Output = Option<DuplexStream>> + Send + use<>), Fault> {
    let key = request.headers().get(header::SEC_WEBSOCKET_KEY).and_then(|key| key.to_str().ok());
    let key = key.unwrap_or_default().to_owned();
    let hijack = request.hijack().filter(|_| !key.is_empty());
    let hijack = hijack.ok_or_else(|| Fault::invalid("Upgrade", "this route needs a WebSocket"))?;
    let proof = digest(&SHA1_FOR_LEGACY_USE_ONLY, format!("{key}{KEY_SUFFIX}").as_bytes());
    let proof = HeaderValue::try_from(base64::engine::general_purpose::STANDARD.encode(proof));
    let (mut response, taken) = hijack.accept("application/vnd.docker.raw-stream");
    let headers = response.headers_mut();
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    headers.extend(proof.map(|proof| (header::SEC_WEBSOCKET_ACCEPT, proof)));
    let stream = async move {
        let client = taken.await?;
        let (near, far) = tokio::io::duplex(BUFFER_BYTES);
        tokio::spawn(relay(client, far));
        Some(near)
    };
    Ok((response, stream))
}

/// Copies in both directions until either side closes.
async fn relay(client: impl AsyncRead + AsyncWrite + Unpin, stream: DuplexStream) {
    let limits = Limits::default().max_payload_len(Some(MESSAGE_BYTES_MAX));
    let (mut sink, mut messages) = ServerBuilder::new().limits(limits).serve(client).split();
    let (mut output, mut input) = tokio::io::split(stream);
    let receiving = async {
        while let Some(Ok(message)) = messages.next().await {
            if message.is_binary() || message.is_text() {
                // The process may have exited, and its last output still has to be sent.
                let _ = input.write_all(message.as_payload()).await;
            }
        }
    };
    let sending = async {
        let mut buffer = BytesMut::with_capacity(BUFFER_BYTES);
        while let Ok(1..) = output.read_buf(&mut buffer).await {
            if sink.send(Message::binary(buffer.split().freeze())).await.is_err() {
                return;
            }
            buffer.reserve(BUFFER_BYTES);
        }
        let _ = sink.close().await;
    };
    tokio::select! {
        biased;
        () = sending => {}
        () = receiving => {}
    }
}
