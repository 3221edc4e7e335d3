//! Builds responses: JSON, text, streams and lists. Lists are serialized as they are sent, so their
//! length doesn't affect memory use.

use std::io;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Empty, Full, StreamBody};
use hyper::body::Frame;
use serde::Serialize;
use serde_json::json as object;
use types::{ErrorCode, Fault};

use crate::limits::CHUNK_BYTES;
use crate::request::ApiRequest;

/// The error of a body stream.
pub type BodyError = Box<dyn std::error::Error + Send + Sync>;
/// A body in either direction.
pub type Body = UnsyncBoxBody<Bytes, BodyError>;

/// No charset: with one, the Docker CLI prints errors as raw JSON.
pub(crate) const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// Carries a warning for the user when the response body has no field for one.
pub const WARNING_HEADER: &str = "shoal-warning";

/// Adds a warning for Shoal's CLI to a response whose body has no place for one.
#[must_use]
pub fn with_warning(mut response: Response<Body>, warning: Option<String>) -> Response<Body> {
    // Clients print only the first of several headers.
    let earlier = response.headers().get(WARNING_HEADER);
    let earlier = earlier.map(|it| format!("{} ", String::from_utf8_lossy(it.as_bytes())));
    let warning = warning.map(|text| earlier.unwrap_or_default() + &text);

    let printable = warning.map(|text| text.replace(char::is_control, " "));
    if let Some(value) =
        printable.and_then(|text| http::HeaderValue::from_bytes(text.as_bytes()).ok())
    {
        response.headers_mut().insert(WARNING_HEADER, value);
    }
    response
}

/// Boxes any body.
pub fn boxed<B>(body: B) -> Body
where
    B: hyper::body::Body<Data = Bytes, Error: Into<BodyError>> + Send + 'static,
{
    body.map_err(Into::into).boxed_unsync()
}

/// Ends a body early when `end` finishes.
pub fn until(body: Body, end: impl Future<Output = ()> + Send + 'static) -> Body {
    StreamBody::new(http_body_util::BodyStream::new(body).take_until(end)).boxed_unsync()
}

pub fn full(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

fn with_status(status: StatusCode, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response
}

pub(crate) fn json_with(status: StatusCode, value: &impl Serialize) -> Response<Body> {
    encoded(status, serde_json::to_vec(value))
}

/// The part of [`json_with`] that is not compiled again for every type.
fn encoded(status: StatusCode, json: serde_json::Result<Vec<u8>>) -> Response<Body> {
    match json {
        Ok(mut bytes) => {
            bytes.push(b'\n');
            let mut response = with_status(status, full(bytes));
            response.headers_mut().insert(header::CONTENT_TYPE, JSON);
            response
        }
        Err(error) => {
            tracing::error!(%error, "cannot encode the response");
            with_status(StatusCode::INTERNAL_SERVER_ERROR, full(""))
        }
    }
}

/// A 200 response with a JSON body.
pub fn json(value: &impl Serialize) -> Response<Body> {
    json_with(StatusCode::OK, value)
}

/// Returns the response for an object that was created, with status 201.
pub fn created(value: &impl Serialize) -> Response<Body> {
    json_with(StatusCode::CREATED, value)
}

/// A 200 response without a body.
#[must_use]
pub fn empty() -> Response<Body> {
    with_status(StatusCode::OK, full(""))
}

/// A 204 response.
#[must_use]
pub fn no_content() -> Response<Body> {
    let nothing = Empty::new().map_err(|never| match never {}).boxed_unsync();
    with_status(StatusCode::NO_CONTENT, nothing)
}

/// A plain text response.
pub fn text(text: impl Into<Bytes>) -> Response<Body> {
    let mut response = with_status(StatusCode::OK, full(text));
    let plain = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, plain);
    response
}

/// A JSON array whose items are produced while it is sent.
pub fn list<T: Serialize>(mut items: impl Iterator<Item = T> + Send + 'static) -> Response<Body> {
    list_from(Box::new(move |out| items.next().map(|item| serde_json::to_writer(out, &item))))
}

/// Appends the next item of a list to the buffer. Returns `None` when there are no more items.
type WriteNext = Box<dyn FnMut(&mut Vec<u8>) -> Option<serde_json::Result<()>> + Send>;

fn list_from(write_next: WriteNext) -> Response<Body> {
    let pieces = ListChunks { write_next, state: State::Before };
    let frames = futures::stream::iter(pieces.map(|piece| piece.map(Frame::data)));
    let mut response = with_status(StatusCode::OK, StreamBody::new(frames).boxed_unsync());
    response.headers_mut().insert(header::CONTENT_TYPE, JSON);
    response
}

/// A streaming response. The headers are sent at once.
pub fn stream<E: Into<BodyError> + 'static>(
    kind: &'static str,
    bytes: impl Stream<Item = Result<Bytes, E>> + Send + 'static,
) -> Response<Body> {
    stream_from(kind, bytes.map(|piece| piece.map_err(Into::into)).boxed())
}

fn stream_from(
    kind: &'static str,
    bytes: BoxStream<'static, Result<Bytes, BodyError>>,
) -> Response<Body> {
    let frames = bytes.map(|piece| piece.map(Frame::data));
    let mut response = with_status(StatusCode::OK, StreamBody::new(frames).boxed_unsync());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

/// A stream of JSON objects, one per line.
pub fn json_lines<T: Serialize + 'static>(
    items: impl Stream<Item = T> + Send + 'static,
) -> Response<Body> {
    json_lines_as("application/json", items)
}

/// Like [`json_lines`], with the given content type.
pub fn json_lines_as<T: Serialize + 'static>(
    kind: &'static str,
    items: impl Stream<Item = T> + Send + 'static,
) -> Response<Body> {
    let line = move |item: T| -> Result<Bytes, serde_json::Error> {
        let mut line = Vec::from_iter((kind == JSON_SEQUENCE).then_some(RECORD_SEPARATOR));
        serde_json::to_writer(&mut line, &item)?;
        line.push(b'\n');
        Ok(line.into())
    };
    stream(kind, items.map(line))
}

/// In this format, each line starts with a record separator (RFC 7464).
const JSON_SEQUENCE: &str = "application/json-seq";
const RECORD_SEPARATOR: u8 = 0x1e;

/// Picks the content type for JSON lines from the `Accept` header.
#[must_use]
pub fn json_lines_content_type(headers: &HeaderMap) -> &'static str {
    let wanted = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
    let wanted = wanted.unwrap_or_default();
    let kinds = ["application/jsonl", "application/x-ndjson", JSON_SEQUENCE];
    kinds.into_iter().find(|kind| wanted.contains(kind)).unwrap_or("application/json")
}

/// Returns the response that reports removed objects. A recent client may ask for lines, of which
/// the last is the report.
pub fn pruned(
    requested: &ApiRequest,
    removed: &[String],
    report: &impl Serialize,
) -> Response<Body> {
    if requested.version() < (1, 56) || !requested.query.flag("stream") {
        return json(report);
    }
    let line = |id: &String| object!({ "id": id, "status": "Deleted" });
    let lines = removed.iter().map(line).chain([object!({ "aux": report })]);
    json_lines_as("application/jsonl", futures::stream::iter(lines.collect::<Vec<_>>()))
}

/// Reads the whole body of another daemon's response.
///
/// # Errors
/// It breaks off.
pub async fn read_body(body: Body) -> Result<Bytes, Fault> {
    read_body_limited(body, BODY_BYTES_MAX).await
}

/// Like [`read_body`], with a lower limit for a body from a worker.
///
/// # Errors
/// When it breaks off, or is longer than `bytes_max`.
pub async fn read_body_limited(mut body: Body, bytes_max: usize) -> Result<Bytes, Fault> {
    let failed = |message: String| Fault::new(ErrorCode::Unavailable, message);
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| failed(format!("cannot read the response: {error}")))?;
        let Some(piece) = frame.data_ref() else { continue };
        if piece.len() > bytes_max - bytes.len() {
            return Err(failed(format!("the response is larger than {bytes_max} bytes")));
        }
        bytes.extend_from_slice(piece);
    }
    Ok(bytes.into())
}

/// More than the list of a million tasks.
const BODY_BYTES_MAX: usize = u32::MAX as usize;

/// Serializes a list in chunks.
struct ListChunks {
    write_next: WriteNext,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Before,
    Inside,
    Ended,
}

impl Iterator for ListChunks {
    type Item = Result<Bytes, BodyError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.state == State::Ended {
            return None;
        }
        let mut piece = Vec::with_capacity(CHUNK_BYTES + CHUNK_BYTES / 4);
        while piece.len() < CHUNK_BYTES {
            piece.push(if self.state == State::Before { b'[' } else { b',' });
            match (self.write_next)(&mut piece) {
                Some(Ok(())) => self.state = State::Inside,
                Some(Err(error)) => {
                    self.state = State::Ended;
                    return Some(Err(io::Error::from(error).into()));
                }
                None => {
                    // No item follows the comma that was just written.
                    piece.pop_if(|byte| *byte == b',');
                    piece.extend_from_slice(b"]\n");
                    self.state = State::Ended;
                    break;
                }
            }
        }
        Some(Ok(piece.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_keeps_the_letters_of_any_language() {
        let response = with_warning(Response::default(), Some("/srv/bücher\nis empty".into()));
        assert_eq!(
            response.headers()[WARNING_HEADER].as_bytes(),
            "/srv/bücher is empty".as_bytes()
        );
    }

    async fn written(response: Response<Body>) -> String {
        let bytes = response.into_body().collect().await.unwrap().to_bytes();
        String::from_utf8(bytes.to_vec()).unwrap()
    }

    #[tokio::test]
    async fn a_body_without_an_end_is_read_only_up_to_the_limit() {
        let endless = futures::stream::repeat_with(|| io::Result::Ok(Bytes::from_static(b"1234")));
        let fault =
            read_body_limited(stream("text/plain", endless).into_body(), 8).await.unwrap_err();
        assert_eq!(fault.message, "the response is larger than 8 bytes");
        assert_eq!(read_body_limited(full("12345678"), 8).await.unwrap(), "12345678");
    }

    #[tokio::test]
    async fn lists_are_json_of_any_length() {
        for length in [0, 1, 2, 100_000_usize] {
            let text = written(list(0..length)).await;
            let numbers: Vec<usize> = serde_json::from_str(&text).unwrap();
            assert_eq!(numbers, (0..length).collect::<Vec<_>>());
        }
    }
}
