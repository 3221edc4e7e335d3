//! Makes the mesh's replies follow the host's source routing rules.
//!
//! The kernel undoes DNAT only after it has routed a reply, so a rule for the address that the
//! client called would never match. Restoring that source early needs neither marks nor routing
//! rules on the host, which could collide with those of other software.

use linux_net::nft::expression::{Family, Rule};
use linux_net::nft::table::Chain;
use linux_net::nft::{hook, priority};

use crate::uplink::RoutedSource;

/// Returns `None` on a host without such rules.
pub(super) fn reply_chain(gateway: &str, sources: &[RoutedSource]) -> Option<Chain> {
    let rule = |source: &RoutedSource| {
        let family = Family::of(source.subnet.addr());
        let reply = Rule::for_family(family).in_link(gateway).match_reply().match_dnat();
        // An uplink's table rarely has routes to local containers, so their replies must avoid it.
        reply.routed_through(source.default_link).restore_source_in(source.subnet)
    };

    // It runs last, because firewalld's reverse-path filter would drop the changed packet.
    let rules: Vec<Rule> = sources.iter().map(rule).collect();
    (!rules.is_empty())
        .then(|| Chain::base("uplinks", "filter", hook::PREROUTING, priority::LAST, rules))
}
