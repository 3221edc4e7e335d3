//! Looks up unknown single-label names in the container's search domains.
//!
//! Shoal sets `ndots:0` so that service names are queried as they are. With that, musl skips the
//! search list (see its `name_from_dns_search`), and glibc tries it only after the plain name, so
//! the resolver searches for them. The response answers the original question, with a CNAME to the
//! name that was found.

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::rdata::CNAME;
use hickory_proto::rr::{Name, RData, Record};

use crate::query::{HEADER_BYTES, Query};

/// Returns the same query for the name inside `domain`, or `None` if the name is not searched for.
pub(crate) fn with_domain(query: &Query<'_>, domain: &str) -> Option<Vec<u8>> {
    let (label, fixed) = query.question.split_at(query.question.len().checked_sub(5)?);
    let is_one = label.first().is_some_and(|length| usize::from(*length) + 1 == label.len());
    if !is_one || query.is_signed {
        return None;
    }
    let mut bytes = query.bytes[..HEADER_BYTES + label.len()].to_vec();
    for part in domain.trim_matches('.').split('.') {
        bytes.push(u8::try_from(part.len()).ok()?);
        bytes.extend_from_slice(part.as_bytes());
    }
    // The end of the name, the type and class, and the client's EDNS record.
    bytes.extend_from_slice(fixed);
    bytes.extend_from_slice(&query.bytes[HEADER_BYTES + query.question.len()..]);
    Some(bytes)
}

/// Turns the response for the longer name into one for the plain name, with a CNAME record. Returns
/// `None` if nothing was found.
pub(crate) fn as_alias(query: &Query<'_>, found: &[u8]) -> Option<Vec<u8>> {
    let mut message = Message::from_vec(found).ok()?;
    if message.metadata.response_code != ResponseCode::NoError {
        return None;
    }
    let requested = Message::from_vec(query.bytes).ok()?.queries.into_iter().next()?;
    let target: Name = message.queries.first()?.name().clone();
    let ttl = message.answers.iter().map(|record| record.ttl).min()?;
    let alias = Record::from_rdata(requested.name().clone(), ttl, RData::CNAME(CNAME(target)));
    message.answers.insert(0, alias);
    message.queries = vec![requested];
    // The alias is not signed.
    message.metadata.authentic_data = false;
    message.to_vec().ok()
}
