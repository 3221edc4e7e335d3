//! Decides whether to compress a response, and with which encoding.

use http::request::Parts;
use http::{HeaderValue, Method, Response, StatusCode, header};
use hyper::body::Body as _;
use types::web::Compression;

use super::Effect;
use super::compressed_body::{CompressedBody, Encoding};
use super::headers::add_vary;
use crate::body::{ResponseBody, announced_length};
use crate::request::tokens;

/// Returns `None` if the client accepts no compression at all.
pub(super) fn negotiate<'a>(head: &Parts, options: &'a Compression) -> Option<Effect<'a>> {
    let weight = |name: &str| {
        tokens(&head.headers, &header::ACCEPT_ENCODING).find_map(|offer| weight_of(offer, name))
    };
    let preference = |name: &str| match options.encodings.is_empty() {
        true => Some(0),
        false => options.encodings.iter().position(|it| it == name),
    };
    let best = [Encoding::Zstd, Encoding::Gzip]
        .into_iter()
        .filter_map(|it| Some((it, weight(it.name())?, preference(it.name())?)))
        .min_by(|first, second| second.1.total_cmp(&first.1).then(first.2.cmp(&second.2)));

    let varies = head.method != Method::HEAD && (best.is_some() || weight("*").is_some());
    varies.then_some(Effect::Compress(options, best.map(|it| it.0)))
}

/// Reads an offer such as `gzip;q=0.5`, if it accepts the encoding `name`.
fn weight_of(offer: &str, name: &str) -> Option<f32> {
    let (offered, parameter) = offer.split_once(';').unwrap_or((offer, "q=1"));
    let weight: f32 = parameter.split_once('=')?.1.trim().parse().ok()?;
    (weight > 0.0 && offered.trim().eq_ignore_ascii_case(name)).then_some(weight)
}

pub(super) fn finish(
    response: &mut Response<ResponseBody>,
    options: &Compression,
    encoding: Option<Encoding>,
) {
    add_vary(response.headers_mut(), "Accept-Encoding");
    let Some(encoding) = encoding.filter(|_| is_suitable(response, options)) else { return };
    let Some(body) = CompressedBody::take_over(response.body_mut(), encoding) else { return };
    *response.body_mut() = ResponseBody::compressed(body);

    let headers = response.headers_mut();
    headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static(encoding.name()));
    headers.remove(header::CONTENT_LENGTH);
    headers.remove(header::ACCEPT_RANGES);
}

fn is_suitable(response: &Response<ResponseBody>, options: &Compression) -> bool {
    let headers = response.headers();
    let body = response.body();
    let content_type = headers.get(header::CONTENT_TYPE).and_then(|it| it.to_str().ok());
    let media_type = content_type.and_then(|it| it.split(';').next()).unwrap_or_default();
    let media_type = media_type.trim().to_ascii_lowercase();
    let is_among = |types: &[String]| {
        types.iter().any(|listed| match listed.strip_suffix('*') {
            Some(prefix) => media_type.starts_with(prefix),
            None => media_type.eq_ignore_ascii_case(listed),
        })
    };

    let length = announced_length(response).or(body.size_hint().exact());
    let is_exempt = length.is_some_and(|length| length < options.bytes_min.max(1))
        || body.is_end_stream()
        || response.status() == StatusCode::PARTIAL_CONTENT
        || headers.contains_key(header::CONTENT_ENCODING)
        || tokens(headers, &header::CACHE_CONTROL).any(|it| it == "no-transform")
        || media_type == "text/event-stream"
        || media_type.starts_with("application/grpc")
        || is_among(&options.excluded_types);
    !is_exempt && (options.included_types.is_empty() || is_among(&options.included_types))
}
