//! Caches the responses of upstream DNS servers.
//!
//! The cache is bounded in entries and in bytes. A response is kept no longer than its shortest
//! TTL, and is served with the remaining TTL.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

use crate::query::{
    FLAG_AUTHENTIC_DATA, FLAG_CHECKING_DISABLED, FLAG_RECURSION_DESIRED, FLAG_TRUNCATED,
    HEADER_BYTES, Query, TYPE_OPT, TYPE_SOA, record_at, skip_name,
};

/// Identifies a query to a particular set of servers.
pub(crate) type CacheKey = Vec<u8>;

#[derive(Debug, Default)]
pub(crate) struct DnsCache {
    entries: HashMap<CacheKey, Entry>,
    /// Every key once, oldest first.
    order: VecDeque<CacheKey>,
    bytes: usize,
}

#[derive(Debug)]
struct Entry {
    response: Box<[u8]>,
    /// The offsets of the TTL fields, which count down.
    ttls: Box<[u16]>,
    since: Instant,
    ttl_secs: u32,
}

/// Builds the cache key from everything that tells answers apart: servers, flags, name, type and
/// class.
pub(crate) fn key(servers: u64, query: &Query<'_>) -> CacheKey {
    let mut key = Vec::with_capacity(query.question.len() + 12);
    key.extend(servers.to_le_bytes());
    // These flags and the DNSSEC bit change what a server responds, so they are part of the key.
    let flags = FLAG_RECURSION_DESIRED | FLAG_CHECKING_DISABLED | FLAG_AUTHENTIC_DATA;
    key.extend((query.flags & flags).to_le_bytes());
    key.push(query.edns.map_or(0, |edns| 1 + u8::from(edns.dnssec)));
    key.extend_from_slice(query.key());
    // Type and class.
    key.extend_from_slice(&query.question[query.question.len() - 4..]);
    key
}

impl DnsCache {
    /// Writes a cached response to `out`, with the ID and the letter case of `query`.
    pub(crate) fn find(
        &self,
        key: &CacheKey,
        query: &Query<'_>,
        now: Instant,
        out: &mut Vec<u8>,
    ) -> bool {
        let Some(entry) = self.entries.get(key) else { return false };
        let age = now.saturating_duration_since(entry.since).as_secs() as u32;
        if age >= entry.ttl_secs {
            return false;
        }
        out.clear();
        out.extend_from_slice(&entry.response);
        out[..2].copy_from_slice(&query.id.to_be_bytes());
        // Echo the question as this client wrote it: some randomize its letter case and check it.
        out[HEADER_BYTES..HEADER_BYTES + query.question.len()].copy_from_slice(query.question);
        for at in &entry.ttls {
            let at = usize::from(*at);
            if let Some(slot) = out.get_mut(at..).and_then(|rest| rest.first_chunk_mut::<4>()) {
                *slot = u32::from_be_bytes(*slot).saturating_sub(age).to_be_bytes();
            }
        }
        true
    }

    /// Caches a response if that is allowed. Its question must match the key.
    pub(crate) fn insert(&mut self, key: CacheKey, answer: &[u8], now: Instant) {
        if answer.len() > ANSWER_BYTES_MAX {
            return;
        }
        let Some((ttl_secs, ttls)) = lifetime(answer) else { return };
        let size = key.len() + answer.len();
        while self.entries.len() >= ENTRIES_MAX || self.bytes + size > BYTES_MAX {
            self.drop_oldest();
        }
        let entry = Entry { response: answer.into(), ttls: ttls.into(), since: now, ttl_secs };
        self.bytes += size;
        match self.entries.insert(key.clone(), entry) {
            Some(old) => self.bytes -= key.len() + old.response.len(),
            None => self.order.push_back(key),
        }
    }

    fn drop_oldest(&mut self) {
        let Some(key) = self.order.pop_front() else { return };
        if let Some(entry) = self.entries.remove(&key) {
            self.bytes -= key.len() + entry.response.len();
        }
    }
}

/// Returns for how many seconds a response may be cached, and the offsets of its TTLs.
fn lifetime(answer: &[u8]) -> Option<(u32, Vec<u16>)> {
    let header: &[u8; HEADER_BYTES] = answer.first_chunk()?;
    let word = |at: usize| u16::from_be_bytes([header[at], header[at + 1]]);
    let flags = word(2);
    let questions = word(4);
    let answers = word(6);
    let authorities = word(8);
    let additional = word(10);
    let code = flags & 0xf;
    let total = usize::from(answers) + usize::from(authorities) + usize::from(additional);
    // Only complete NOERROR (0) and NXDOMAIN (3) responses are cached.
    if flags & FLAG_TRUNCATED != 0 || ![0, 3].contains(&code) || questions != 1 {
        return None;
    }
    if total > RECORDS_MAX {
        return None;
    }
    let mut at = skip_name(answer, HEADER_BYTES)? + 4;
    let mut ttls = Vec::new();
    let mut shortest = u32::MAX;
    let mut negative = None;
    for index in 0..total {
        let record = record_at(answer, at)?;
        at = record.end;
        // The TTL field of an OPT record holds flags, not a time.
        if record.kind == TYPE_OPT {
            continue;
        }
        ttls.push(u16::try_from(record.ttl_at).ok()?);
        shortest = shortest.min(record.ttl);
        let is_authority = (usize::from(answers)..usize::from(answers) + usize::from(authorities))
            .contains(&index);
        if is_authority && record.kind == TYPE_SOA {
            // The SOA record's last field (RFC 2308, 4).
            let minimum = answer.get(record.end - 4..record.end)?.first_chunk::<4>()?;
            negative = Some(u32::from_be_bytes(*minimum).min(record.ttl));
        }
    }
    let is_negative = answers == 0 || code == 3;
    // A negative response without an SOA record is not cached (RFC 2308, 5).
    let ttl = if is_negative {
        negative?.min(shortest).min(NEGATIVE_SECS_MAX)
    } else {
        shortest.min(POSITIVE_SECS_MAX)
    };
    // The sign bit means zero (RFC 2181, 8).
    (ttl > 0 && ttl < 1 << 31).then_some((ttl, ttls))
}

/// Enough for the names that applications use. A miss only costs one query.
const ENTRIES_MAX: usize = 4_096;
const BYTES_MAX: usize = 2 * 1024 * 1024;
const ANSWER_BYTES_MAX: usize = 4_096;
/// More records would make serving a response slow.
const RECORDS_MAX: usize = 512;
const POSITIVE_SECS_MAX: u32 = Duration::from_secs(3_600).as_secs() as u32;
/// Short, so that a newly created name is seen soon.
const NEGATIVE_SECS_MAX: u32 = 60;
