//! Removes and adds EDNS records (RFC 6891) when a query is forwarded.
//!
//! EDNS is hop by hop (RFC 6891, 6.1.1). Buffer sizes, cookies and client subnets are therefore
//! never passed on, and never cached.

use crate::query::{
    FLAG_AUTHENTIC_DATA, FLAG_CHECKING_DISABLED, FLAG_RECURSION_DESIRED, HEADER_BYTES, Query,
    TYPE_OPT, put_opt, record_at, skip_name,
};

/// Builds the query for an upstream server, with a new ID. A signed query is passed on unchanged.
pub(crate) fn upstream_query(query: &Query<'_>, id: u16) -> Vec<u8> {
    if query.is_signed {
        let mut bytes = query.bytes.to_vec();
        bytes[..2].copy_from_slice(&id.to_be_bytes());
        return bytes;
    }
    let flags =
        query.flags & (FLAG_RECURSION_DESIRED | FLAG_CHECKING_DISABLED | FLAG_AUTHENTIC_DATA);
    let mut bytes = Vec::with_capacity(query.bytes.len());
    for word in [id, flags, 1, 0, 0, 0] {
        bytes.extend(word.to_be_bytes());
    }
    bytes.extend_from_slice(query.question);
    append_opt(query, &mut bytes);
    bytes
}

/// Appends netd's own OPT record, if the client sent one.
pub(crate) fn append_opt(query: &Query<'_>, message: &mut Vec<u8>) {
    let Some(edns) = query.edns.filter(|_| !query.is_signed) else { return };
    let Some(count) = message.get(10..HEADER_BYTES).and_then(|rest| rest.first_chunk()) else {
        return;
    };
    let count = u16::from_be_bytes(*count).saturating_add(1);
    message[10..HEADER_BYTES].copy_from_slice(&count.to_be_bytes());
    put_opt(0, edns.dnssec, message);
}

/// Removes the server's OPT record and everything after it. Returns the full response code, whose
/// upper bits are in that record, or `None` if the message is malformed.
pub(crate) fn remove_opt(answer: &mut Vec<u8>) -> Option<u16> {
    let header: &[u8; HEADER_BYTES] = answer.first_chunk()?;
    let word = |at: usize| u16::from_be_bytes([header[at], header[at + 1]]);
    let code = word(2) & 0xf;
    let questions = word(4);
    let before = u32::from(word(6)) + u32::from(word(8));
    let additional = u32::from(word(10));
    let mut at = HEADER_BYTES;
    for _ in 0..questions {
        at = skip_name(answer, at)? + 4;
    }
    for number in 0..before + additional {
        let record = record_at(answer, at)?;
        if number >= before && record.kind == TYPE_OPT {
            let [upper, ..] = record.ttl.to_be_bytes();
            answer.truncate(at);
            answer[10..HEADER_BYTES].copy_from_slice(&((number - before) as u16).to_be_bytes());
            return Some(u16::from(upper) << 4 | code);
        }
        at = record.end;
    }
    Some(code)
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::{Edns, Message, MessageType, OpCode};
    use hickory_proto::rr::rdata::opt::{EdnsCode, EdnsOption};
    use hickory_proto::rr::{Name, RecordType};

    use super::*;

    fn cookie(message: &mut Message, size: u16) {
        let mut edns = Edns::new();
        edns.set_max_payload(size);
        edns.set_dnssec_ok(true);
        edns.options_mut().insert(EdnsOption::Unknown(EdnsCode::Cookie.into(), vec![7; 8]));
        message.set_edns(edns);
    }

    #[test]
    fn a_clients_edns_options_are_not_forwarded() {
        let mut question = Message::new(7, MessageType::Query, OpCode::Query);
        let name = Name::from_ascii("www.example.").unwrap();
        question.add_query(hickory_proto::op::Query::query(name, RecordType::A));
        for speaks in [false, true] {
            if speaks {
                cookie(&mut question, 4_096);
            }
            let bytes = question.to_vec().unwrap();
            let query = Query::parse(&bytes).unwrap();
            let sent = Message::from_vec(&upstream_query(&query, 9)).unwrap();
            assert_eq!((sent.metadata.id, &sent.queries), (9, &question.queries));
            let output =
                sent.edns.as_ref().map(|edns| (edns.max_payload(), edns.flags().dnssec_ok));
            assert_eq!(output, speaks.then_some((1_232, true)));
            assert!(sent.edns.is_none_or(|edns| edns.options().as_ref().is_empty()));

            // The server's options are not passed to the client either.
            let mut answer = question.clone().into_response();
            cookie(&mut answer, 512);
            let mut answer = answer.to_vec().unwrap();
            assert_eq!(remove_opt(&mut answer), Some(0));
            assert!(Message::from_vec(&answer).unwrap().edns.is_none());
            append_opt(&query, &mut answer);
            let output = Message::from_vec(&answer).unwrap().edns.map(|edns| edns.max_payload());
            assert_eq!(output, speaks.then_some(1_232));
        }
    }

    #[test]
    fn truncated_responses_are_rejected() {
        let mut whole = vec![0, 1, 0x80, 0, 0, 1, 0, 0, 0, 0, 0, 1, 0, 0, 1, 0, 1];
        whole.extend([0, 0, 41, 4, 0, 1, 0, 0, 0, 0, 0]);
        assert_eq!(remove_opt(&mut whole.clone()), Some(16), "a version that nobody has");
        for length in 0..whole.len() {
            assert_eq!(remove_opt(&mut whole[..length].to_vec()), None, "{length}");
        }
    }
}
