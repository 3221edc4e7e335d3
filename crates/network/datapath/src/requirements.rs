//! Checks that the kernel has the features that the data path needs.
//!
//! Each feature is tried in a temporary namespace. The only effect on the host is that the kernel
//! may load modules.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use linux_net::devices::{Device, add_device};
use linux_net::netns::{in_new, own_namespace};
use linux_net::nft::expression::{Family, NEW, Rule};
use linux_net::nft::table::{Chain, NftSocket, Table};
use linux_net::nft::{INET, hook, priority};
use linux_net::route::{RouteSocket, TargetDevice, Vxlan, add_vxlan};
use netplan::link;

use crate::firewall::egress;
use crate::namespace::handle::{NamespaceHandle, Ownership};
use crate::namespace::veth::{VethEnd, add_pair};

/// Returns the features that this kernel lacks, each with its usual module and the error. Blocks
/// for a few milliseconds.
#[must_use]
pub fn missing_features() -> Vec<String> {
    // A daemon asks repeatedly, and the modules that a successful trial has loaded stay loaded.
    static HAS_ALL: AtomicBool = AtomicBool::new(false);
    if HAS_ALL.load(Ordering::Relaxed) {
        return Vec::new();
    }

    let tried = in_new(|| {
        let mut all = Vec::new();
        for (name, module, trial) in WHOLE {
            note(&mut all, name, module, trial());
        }
        for (name, module, make) in RULES {
            note(&mut all, name, module, try_rule(make()));
        }
        Ok(all)
    });
    HAS_ALL.store(tried.as_ref().is_ok_and(Vec::is_empty), Ordering::Relaxed);
    tried.unwrap_or_else(|error| vec![format!("network namespaces: {error}")])
}

fn note(all: &mut Vec<String>, name: &str, module: &str, tried: io::Result<()>) {
    if let Err(error) = tried {
        all.push(format!("{name} (module {module}): {error}"));
    }
}

fn try_rule((kind, number, rule): BaseChain) -> io::Result<()> {
    let order = if number == hook::POSTROUTING { priority::SOURCE } else { priority::DESTINATION };
    let chain = Chain::base("try", kind, number, order, vec![rule]);
    let table = Table::new(INET, "try", Vec::new(), Vec::new(), vec![chain]);
    NftSocket::open()?.install(&table, &[]).map(drop)
}

/// A chain's type and hook, and its rule.
type BaseChain = (&'static str, u32, Rule);

/// A feature's name, its module, and how to try it.
type Feature<T> = (&'static str, &'static str, T);

type Trial = fn() -> io::Result<()>;

const WHOLE: [Feature<Trial>; 5] = [
    ("veth pairs", "veth", || {
        let end =
            |name, last| VethEnd { name, mac: [2, 0, 0, 0, 0, last], mtu: 1500, namespace: None };
        RouteSocket::open()?.request(add_pair(&end("a", 1), &end("b", 2)))
    }),
    ("VXLAN devices", "vxlan", || {
        let namespace = own_namespace()?;
        let device = TargetDevice { name: "x", mtu: 1500, namespace: &namespace };
        let vxlan = Vxlan { vni: 1, port: 4789, local: None };
        RouteSocket::open()?.request(add_vxlan(&device, &vxlan, [2, 0, 0, 0, 0, 3], true))
    }),
    ("bridges", "bridge", || {
        RouteSocket::open()?.request(add_device("c", Device::Bridge([2, 0, 0, 0, 0, 4])))
    }),
    ("routing replies back to other nodes", "cls_bpf, sch_ingress", || {
        if linux_net::netns::is_in_user_namespace() || egress::has_hook() {
            return Ok(());
        }
        let mut space = NamespaceHandle::open(Ownership::Own)?;
        let loopback = space.index(link::LOOPBACK)?;
        loopback.map_or(Ok(()), |loopback| egress::ensure(&mut space, loopback, netplan::MARK))
    }),
    ("nftables counters", "nft_counter, nft_objref", || {
        let rules = vec![Rule::new().count("try")];
        let chain = Chain::base("try", "filter", hook::INPUT, priority::FILTER, rules);
        let table = Table::new(INET, "count", Vec::new(), Vec::new(), vec![chain]);
        NftSocket::open()?.install(&table.with_counters(&["try"]), &[]).map(drop)
    }),
];

const RULES: [Feature<fn() -> BaseChain>; 7] = [
    ("nftables", "nf_tables", || ("filter", hook::PREROUTING, Rule::new().accept())),
    ("nftables ct", "nft_ct", || ("filter", hook::PREROUTING, Rule::new().state(NEW))),
    ("nftables fib", "nft_fib_inet", || {
        ("filter", hook::PREROUTING, Rule::new().match_local_destination())
    }),
    ("nftables numgen", "nft_numgen", || ("filter", hook::PREROUTING, Rule::new().random(2, 0))),
    ("nftables reject", "nft_reject_inet", || ("filter", hook::INPUT, Rule::new().reject())),
    ("nftables nat", "nft_nat, nft_chain_nat", || {
        let rule = Rule::for_family(Family::V4).value(0, &[127, 0, 0, 1]).dnat(Family::V4, 0, None);
        ("nat", hook::PREROUTING, rule)
    }),
    ("nftables masquerade", "nft_masq", || ("nat", hook::POSTROUTING, Rule::new().masquerade())),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_kernel_has_all_features_and_missing_ones_are_named() {
        assert_eq!(missing_features(), Vec::<String>::new());
        let mut all = Vec::new();
        note(&mut all, "VXLAN devices", "vxlan", Err(io::Error::from_raw_os_error(95)));
        assert!(all[0].starts_with("VXLAN devices (module vxlan): Operation not supported"));
    }
}
