//! How long conntrack remembers an idle connection, and the limits of the nftables sets that
//! packets add to, in every namespace.
//!
//! The shortest timeout or the smallest table on a path decides when a connection breaks, so they
//! all come from here. Shoal's own namespaces get the timeouts as sysctls. The sysctls of the host
//! and of a container aren't ours, so those get an nftables timeout policy.

use std::time::Duration;

/// The timeouts of one protocol.
#[derive(Clone, Copy, Debug)]
pub struct ProtocolTimeouts {
    pub name: &'static str,
    pub protocol: u8,
    pub(crate) states: &'static [StateTimeout],
}

/// The timeout of one state.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StateTimeout {
    /// The kernel's number for the state in a timeout policy.
    pub(crate) attribute: u16,
    /// The end of the name of its sysctl, if it has one.
    pub(crate) sysctl: Option<&'static str>,
    pub(crate) seconds: u32,
}

/// The limits of a set that packets add to.
#[derive(Clone, Copy, Debug)]
pub struct SetLimits {
    pub elements_max: u32,
    /// How long an element lasts after its last packet.
    pub timeout: Duration,
}

/// Established connections last for days, whatever the host's own settings are. Closed ones expire
/// quickly.
pub const TIMEOUTS: [ProtocolTimeouts; 3] = [
    ProtocolTimeouts { name: "tcp", protocol: libc::IPPROTO_TCP as u8, states: TCP },
    ProtocolTimeouts { name: "udp", protocol: libc::IPPROTO_UDP as u8, states: UDP },
    ProtocolTimeouts { name: "sctp", protocol: libc::IPPROTO_SCTP as u8, states: SCTP },
];

/// Replaces any longer timeout while data is unacknowledged, or the receiver's window is closed.
pub(crate) const UNACKNOWLEDGED_SECONDS: u32 = 300;

const TCP: &[StateTimeout] = &[
    state(1, "timeout_syn_sent", 120),
    state(2, "timeout_syn_recv", 60),
    state(3, "timeout_established", ESTABLISHED_SECONDS),
    state(4, "timeout_fin_wait", 120),
    state(5, "timeout_close_wait", HALF_CLOSED_SECONDS),
    state(6, "timeout_last_ack", 30),
    state(7, "timeout_time_wait", 30),
    state(8, "timeout_close", 10),
    // Both sides open the connection at once.
    StateTimeout { attribute: 9, sysctl: None, seconds: 120 },
    state(10, "timeout_max_retrans", UNACKNOWLEDGED_SECONDS),
    state(11, "timeout_unacknowledged", UNACKNOWLEDGED_SECONDS),
];

const UDP: &[StateTimeout] =
    &[state(1, "timeout", 30), state(2, "timeout_stream", UDP_STREAM_SECONDS)];

const SCTP: &[StateTimeout] = &[
    state(1, "timeout_closed", 10),
    state(2, "timeout_cookie_wait", 3),
    state(3, "timeout_cookie_echoed", 3),
    state(4, "timeout_established", ESTABLISHED_SECONDS),
    state(5, "timeout_shutdown_sent", 3),
    state(6, "timeout_shutdown_recd", 3),
    state(7, "timeout_shutdown_ack_sent", 3),
    state(8, "timeout_heartbeat_sent", 30),
];

const ESTABLISHED_SECONDS: u32 = 432_000;
const UDP_STREAM_SECONDS: u32 = 180;

/// One side has closed its half of the connection, and the other may take long to reply.
pub(crate) const HALF_CLOSED_SECONDS: u32 = 3_600;

/// A drain doesn't wait for a half-closed connection that has been idle for this long, because a
/// process that forgets to close its socket would hold it up.
pub(crate) const HALF_CLOSED_DRAIN_SECONDS: u32 = 60;

/// The least that conntrack must be able to hold. Each entry takes 320 bytes when it is used.
pub(crate) const TRACKED_CONNECTIONS: u32 = 1 << 20;

/// For a set that traffic depends on. Its elements outlive the UDP flows that have added them.
pub const FLOW_SET: SetLimits = SetLimits {
    elements_max: TRACKED_CONNECTIONS,
    timeout: Duration::from_secs(UDP_STREAM_SECONDS as u64 + 10),
};

/// For a set of examples, for diagnostics. It is small, because more would say nothing new.
pub const SAMPLE_SET: SetLimits = SetLimits { elements_max: 256, timeout: Duration::from_secs(60) };

/// Expired elements count towards a set's size until they are collected. By default, the kernel
/// would look for them every second, in every set of every namespace.
pub(crate) const SET_COLLECTION_PERIOD: Duration = Duration::from_secs(10);

/// The kernel allocates buckets up front for the lowest 16 bits of a set's size
/// (`rhashtable_params.nelem_hint`). A set whose size is a multiple of this starts small.
const SET_SIZE_STEP: u32 = 1 << 16;
const _: () = assert!(TRACKED_CONNECTIONS.is_multiple_of(SET_SIZE_STEP));

/// For a set with an element for each flow. It grows with the host's conntrack table.
#[must_use]
pub fn client_set() -> SetLimits {
    let tracked = crate::sysctl::tracked_connections_max().unwrap_or_default();
    let rounded = tracked.checked_next_multiple_of(SET_SIZE_STEP).unwrap_or_default();
    SetLimits { elements_max: rounded.max(FLOW_SET.elements_max), ..FLOW_SET }
}

const fn state(attribute: u16, sysctl: &'static str, seconds: u32) -> StateTimeout {
    StateTimeout { attribute, sysctl: Some(sysctl), seconds }
}
