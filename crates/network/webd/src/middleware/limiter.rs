//! Limits each source's rate of requests, or its requests in flight, on this node.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use http::{StatusCode, header};
use ipnet::IpNet;
use parking_lot::Mutex;
use types::web::RequestSource;

use super::{Passage, Verdict};
use crate::routed::rejection_response;

/// Any further sources share one bucket, so they stay limited and can't reset the others.
const SOURCES_MAX: usize = 50_000;
const SHARED_KEY: u64 = 0;
const SECOND_NS: u64 = 1_000_000_000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Limit {
    Rate { interval_ns: u64, burst: u64 },
    InFlight(u64),
}

impl Limit {
    pub(super) fn rate(average: u64, period_ms: u64, burst: u64) -> Result<Self, String> {
        if [average, period_ms, burst].contains(&0) {
            return Err("a rate limit's average, period and burst must be positive".to_owned());
        }
        Ok(Self::Rate { interval_ns: period_ms.saturating_mul(1_000_000).div_ceil(average), burst })
    }
}

/// Keeps the counters while routes are updated.
#[derive(Default)]
pub(crate) struct Limiters(HashMap<String, Arc<Limiter>>);

impl Limiters {
    pub(super) fn share(
        &mut self,
        position: &str,
        limit: Limit,
        source: &RequestSource,
    ) -> Arc<Limiter> {
        let known = self.0.get(position).filter(|it| it.limit == limit && it.source == *source);
        let limiter = known.cloned().unwrap_or_else(|| {
            Arc::new(Limiter {
                limit,
                source: source.clone(),
                hasher: RandomState::new(),
                created: Instant::now(),
                buckets: Mutex::default(),
                in_flight: Mutex::default(),
            })
        });
        self.0.insert(position.to_owned(), Arc::clone(&limiter));
        limiter
    }

    pub(crate) fn forget_unused(&mut self) {
        self.0.retain(|_, limiter| Arc::strong_count(limiter) > 1);
    }
}

pub(crate) struct Limiter {
    limit: Limit,
    source: RequestSource,
    /// Sources are stored as hashes, since a header can be long or secret.
    hasher: RandomState,
    created: Instant,
    buckets: Mutex<Buckets>,
    /// The proxy's own limit on requests bounds this.
    in_flight: Mutex<HashMap<u64, u64>>,
}

/// All times are in nanoseconds since the limiter was created.
#[derive(Default)]
struct Buckets {
    full_at: HashMap<u64, u64>,
    next_sweep: u64,
}

impl Buckets {
    /// Takes a token, or fails with the number of seconds until there is one.
    fn take(&mut self, key: u64, now: u64, interval: u64, burst: u64) -> Result<(), u64> {
        if now >= self.next_sweep {
            self.full_at.retain(|_, full_at| *full_at > now);
            self.next_sweep = now + SECOND_NS;
        }

        let has_room = self.full_at.len() < SOURCES_MAX || self.full_at.contains_key(&key);
        let full_at = self.full_at.entry(if has_room { key } else { SHARED_KEY }).or_insert(now);
        let wait = full_at.saturating_sub(now).saturating_sub(interval.saturating_mul(burst - 1));
        if wait > 0 {
            return Err(wait.div_ceil(SECOND_NS));
        }
        *full_at = now.max(*full_at).saturating_add(interval);
        Ok(())
    }
}

/// Counts a request until it is dropped.
pub(crate) struct InFlight {
    limiter: Arc<Limiter>,
    key: u64,
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let mut counts = self.limiter.in_flight.lock();
        if let Some(count) = counts.remove(&self.key).filter(|count| *count > 1) {
            counts.insert(self.key, count - 1);
        }
    }
}

impl Passage<'_> {
    pub(super) fn check_limit(&mut self, limiter: &Arc<Limiter>) -> Verdict {
        let key = self.source_key(limiter);
        let status = StatusCode::TOO_MANY_REQUESTS;
        match limiter.limit {
            Limit::Rate { interval_ns, burst } => {
                let now = limiter.created.elapsed().as_nanos() as u64;
                let taken = limiter.buckets.lock().take(key, now, interval_ns, burst);
                let Err(seconds) = taken else { return Ok(None) };

                let rejection = (status, "the rate limit is exceeded");
                let mut response = rejection_response(rejection, self.record);
                response.headers_mut().insert(header::RETRY_AFTER, seconds.into());
                Ok(Some(response))
            }
            Limit::InFlight(amount) => {
                let mut counts = limiter.in_flight.lock();
                let count = counts.get(&key).copied().unwrap_or(0);
                if count >= amount {
                    return Err((status, "too many requests are in progress"));
                }

                counts.insert(key, count + 1);
                self.request.in_flight.push(InFlight { limiter: Arc::clone(limiter), key });
                Ok(None)
            }
        }
    }

    fn source_key(&self, limiter: &Limiter) -> u64 {
        let hasher = &limiter.hasher;
        match &limiter.source {
            RequestSource::Address { strategy, ipv6_prefix } => {
                hasher.hash_one(self.address(strategy).map(|it| network(it, *ipv6_prefix)))
            }
            RequestSource::Header(name) => {
                hasher.hash_one(self.request.head.headers.get(name.as_str()))
            }
            RequestSource::Host => hasher.hash_one(self.request.name.as_str()),
        }
    }
}

fn network(address: IpAddr, ipv6_prefix: u8) -> IpAddr {
    match IpNet::new(address, ipv6_prefix) {
        Ok(range) if address.is_ipv6() => range.network(),
        _ => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_refills_up_to_its_burst() {
        let mut buckets = Buckets::default();
        let take = |second: u64| buckets.take(1, second * SECOND_NS, 10 * SECOND_NS, 2).err();
        let waits = [0, 0, 3, 10, 10, 99, 99, 99].map(take);
        assert_eq!(waits, [None, None, Some(7), None, Some(10), None, None, Some(10)]);
    }

    #[test]
    fn a_full_table_keeps_limiting() {
        let mut buckets = Buckets::default();
        let keys = (1..SOURCES_MAX as u64 + 100).chain([1]);
        let passed = keys.filter(|key| buckets.take(*key, 0, SECOND_NS, 1).is_ok()).count();
        assert_eq!((passed, buckets.full_at.len()), (SOURCES_MAX + 1, SOURCES_MAX + 1));
    }
}
