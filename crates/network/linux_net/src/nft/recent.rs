//! Reads the lists of iptables' `recent` module, in which fail2ban can keep its bans.
//!
//! The offsets are those of the kernel's `include/uapi/linux/netfilter/xt_recent.h`.

use std::ffi::CStr;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;
use std::{fs, io};

use ipnet::IpNet;
use netplan::{AddressSet, address_range};
use nix::time::ClockId;

use super::expression::Family;
use crate::netns::enter;

const CHECK: u8 = 1;
const UPDATE: u8 = 4;
const SOURCE: u8 = 0;
/// The kernel's count of ticks starts this long before its lower half wraps.
const FIRST_WRAP: Duration = Duration::from_secs(300);

/// The sources that a list has seen lately.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RecentList {
    name: String,
    /// Zero means at any time.
    seconds: u32,
    /// The length of the subnet that one entry stands for, if the address has that many bits.
    prefix: u8,
}

impl RecentList {
    /// Returns `None` unless the match asks whether the source is listed. One that counts several
    /// hits is a rate limit, as in `ufw limit`.
    pub(super) fn parse(info: &[u8]) -> Option<Self> {
        let number = |at: usize| info.get(at..)?.first_chunk().copied().map(u32::from_ne_bytes);
        let is_lookup = info.get(8)? & (CHECK | UPDATE) != 0 && *info.get(210)? == SOURCE;
        let name = CStr::from_bytes_until_nul(info.get(10..210)?).ok()?.to_str().ok()?;
        let mask = info.get(212..).and_then(<[u8]>::first_chunk).copied().unwrap_or([u8::MAX; 16]);
        let prefix = u128::from_be_bytes(mask).leading_ones() as u8;
        (is_lookup && number(4)? <= 1).then_some(Self {
            name: name.into(),
            seconds: number(0)?,
            prefix,
        })
    }

    pub(super) fn read(&self, namespace: &OwnedFd, family: Family) -> io::Result<AddressSet> {
        let path = format!("/proc/thread-self/net/xt_recent/{}", self.name);
        let text = enter(namespace, || fs::read_to_string(path))?;

        // The coarse clock advances once a tick.
        let tick = Duration::from(ClockId::CLOCK_MONOTONIC_COARSE.res()?);
        let per_second = Duration::from_secs(1).div_duration_f64(tick).round();
        let uptime = Duration::from(ClockId::CLOCK_MONOTONIC.now()?);
        let ticks = |time: Duration| (time.as_secs_f64() * per_second) as u64;
        let now = (1 << 32) - ticks(FIRST_WRAP) + ticks(uptime);
        let since = match self.seconds {
            0 => 0,
            seconds => now.saturating_sub(ticks(Duration::from_secs(seconds.into()))),
        };

        let entries = text.lines().filter_map(parse_entry);
        let listed =
            entries.filter(|(address, seen)| Family::of(*address) == family && *seen >= since);
        let prefix = self.prefix.min(8 * family.bytes() as u8);
        Ok(listed.map(|(address, _)| address_range(IpNet::new_assert(address, prefix))).collect())
    }
}

/// Parses a line such as `src=192.0.2.7 ttl: 64 last_seen: 4295 oldest_pkt: 1 4295`.
fn parse_entry(line: &str) -> Option<(IpAddr, u64)> {
    let mut words = line.split(' ');
    let address = words.next()?.strip_prefix("src=")?.parse().ok()?;
    Some((address, words.nth(3)?.parse().ok()?))
}
