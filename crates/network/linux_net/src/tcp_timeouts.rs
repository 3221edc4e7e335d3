//! How long conntrack remembers an idle TCP connection, in every namespace that it passes through.
//!
//! The shortest timeout on a path decides when a connection breaks, so they all use this table.

/// The timeout of one state.
pub(crate) struct StateTimeout {
    /// The kernel's number for the state in a timeout policy.
    attribute: u16,
    /// The end of the name of its sysctl, if it has one.
    pub(crate) sysctl: Option<&'static str>,
    pub(crate) seconds: u32,
}

/// One side has closed its half of the connection, and the other may take long to reply.
pub(crate) const HALF_CLOSED_SECONDS: u32 = 3_600;

/// A drain doesn't wait for a half-closed connection that has been idle for this long, because a
/// process that forgets to close its socket would hold it up.
pub(crate) const HALF_CLOSED_DRAIN_SECONDS: u32 = 60;

/// Established connections last for days, whatever the host's own settings are. Closed ones expire
/// quickly.
pub(crate) const STATES: [StateTimeout; 11] = [
    state(1, Some("syn_sent"), 120),
    state(2, Some("syn_recv"), 60),
    state(3, Some("established"), 432_000),
    state(4, Some("fin_wait"), 120),
    state(5, Some("close_wait"), HALF_CLOSED_SECONDS),
    state(6, Some("last_ack"), 30),
    state(7, Some("time_wait"), 30),
    state(8, Some("close"), 10),
    // Both sides open the connection at once.
    state(9, None, 120),
    state(10, Some("max_retrans"), 300),
    state(11, Some("unacknowledged"), 300),
];

/// The table as an nftables timeout policy, for the host's namespace, whose sysctls aren't ours.
pub const POLICY: [(u16, u32); STATES.len()] = {
    let mut policy = [(0, 0); STATES.len()];
    let mut at = 0;
    while at < STATES.len() {
        policy[at] = (STATES[at].attribute, STATES[at].seconds);
        at += 1;
    }
    policy
};

const fn state(attribute: u16, sysctl: Option<&'static str>, seconds: u32) -> StateTimeout {
    StateTimeout { attribute, sysctl, seconds }
}
