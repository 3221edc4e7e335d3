//! Rules for packets: ours, and the host's own firewall beside them.
//!
//! Owns: the constant tables of our namespaces, and the rules that let our packets pass others'.
//! Does not know: how a rule reaches the kernel.
//! Invariant: a rule of somebody else is never changed or removed.

mod bypass;
pub(crate) mod egress;
pub(crate) mod foreign;
pub(crate) mod legacy;
pub(crate) mod tables;
