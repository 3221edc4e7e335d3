//! Traces a packet through another firewall's table, to find out whether and where it is dropped by
//! default.
//!
//! A rule that only may match decides nothing, and whatever cannot be read is assumed to let the
//! packet pass.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::Rc;
use std::sync::Arc;

use super::evaluate::{Packet, PacketDetail, RuleMatch, SetContents, Verdict, evaluate};
use super::foreign::{ChainName, ForeignRule};
use super::hook;
use super::table::{BaseChain, NftSocket};

/// What one table does with a packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TraceResult {
    Passes,
    /// No rule matched, and the chain drops what is left.
    DroppedByDefault(RulePosition),
    /// A rule that matches it explicitly drops it.
    DroppedByRule {
        chain: String,
    },
}

/// Where a rule can be inserted before a chain's final drop.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RulePosition {
    pub chain: ChainName,
    /// The rule that decides, or `None` if the chain's policy does.
    pub before: Option<u64>,
}

/// Traces packets through one table, and caches what it has read.
pub struct Tracer<'a> {
    socket: &'a mut NftSocket,
    /// Rules with this comment are skipped.
    ignored_comment: &'a str,
    chains: BTreeMap<ChainName, Rc<[ForeignRule]>>,
    sets: BTreeMap<(ChainName, String), Option<Arc<SetContents>>>,
    rules_left: usize,
    /// The most that a drop rule may match on and still count as the chain's default drop.
    default_drop_detail: PacketDetail,
}

/// How the walk through one chain ends.
enum ChainResult {
    /// The packet returns to the calling chain.
    Returned,
    Decided(TraceResult),
}

impl<'a> Tracer<'a> {
    pub fn new(socket: &'a mut NftSocket, ignored_comment: &'a str) -> Self {
        let chains = BTreeMap::new();
        let sets = BTreeMap::new();
        Self {
            socket,
            ignored_comment,
            chains,
            sets,
            rules_left: RULES_MAX,
            default_drop_detail: PacketDetail::Nothing,
        }
    }

    pub fn trace(&mut self, base: &BaseChain, packet: &Packet) -> io::Result<TraceResult> {
        self.rules_left = RULES_MAX;
        // Input may be dropped per interface. Forwarded traffic is identified as ours by its links.
        self.default_drop_detail =
            if base.hook == hook::INPUT { PacketDetail::Links } else { PacketDetail::Nothing };
        let chain = base.chain_name();
        Ok(match self.walk(&chain, packet, 0)? {
            ChainResult::Decided(fate) => fate,
            ChainResult::Returned if base.drops => {
                TraceResult::DroppedByDefault(RulePosition { chain, before: None })
            }
            ChainResult::Returned => TraceResult::Passes,
        })
    }

    /// Returns `true` if a rule singles out the packet's port and accepts it from some senders.
    pub fn may_accept_port(&mut self, base: &BaseChain, packet: &Packet) -> io::Result<bool> {
        // A rule that could also match port 0 isn't about any particular port.
        let service = packet.service.map(|(protocol, _)| (protocol, 0));
        let other = Packet { service, ..packet.clone() };

        let mut seen = BTreeSet::new();
        let mut pending = vec![(base.chain_name(), false)];
        while let Some((chain, is_for_port)) = pending.pop() {
            if !seen.insert((chain.name.clone(), is_for_port)) {
                continue;
            }

            let rules = self.rules(&chain)?;
            for rule in rules.iter().take(RULES_MAX) {
                let (matched, verdict) = self.evaluate(&chain, rule, packet);
                if matched == RuleMatch::No {
                    continue;
                }

                let is_for_port =
                    is_for_port || self.evaluate(&chain, rule, &other).0 == RuleMatch::No;
                match verdict {
                    Verdict::Accept if is_for_port => return Ok(true),
                    Verdict::Jump(name) | Verdict::Goto(name) => {
                        pending.push((ChainName { name, ..chain.clone() }, is_for_port));
                    }
                    _ => {}
                }
            }
        }
        Ok(false)
    }

    /// Returns the chains that packets reached, with all their rules.
    pub fn visited(self) -> BTreeMap<ChainName, Rc<[ForeignRule]>> {
        self.chains
    }

    fn walk(
        &mut self,
        chain: &ChainName,
        packet: &Packet,
        depth: usize,
    ) -> io::Result<ChainResult> {
        let rules = self.rules(chain)?;
        let unseen = self.ignored_comment;
        let mut may_have_left = false;
        for rule in rules.iter().filter(|rule| rule.comment != unseen) {
            self.rules_left = self.rules_left.saturating_sub(1);
            if self.rules_left == 0 || depth > DEPTH_MAX {
                return Ok(ChainResult::Decided(TraceResult::Passes));
            }
            let (about, verdict) = self.evaluate(chain, rule, packet);
            let RuleMatch::Yes(requested) = about else {
                may_have_left |= about == RuleMatch::Maybe && verdict == Verdict::Return;
                continue;
            };
            let (to, returns) = match verdict {
                Verdict::None => continue,
                Verdict::Accept | Verdict::Elsewhere => {
                    return Ok(ChainResult::Decided(TraceResult::Passes));
                }
                Verdict::Return => return Ok(ChainResult::Returned),
                // This is a catch-all: allowed traffic has already left the chain.
                Verdict::Drop if may_have_left => return Ok(ChainResult::Returned),
                Verdict::Drop => {
                    return Ok(ChainResult::Decided(self.dropped(chain, rule, requested)));
                }
                Verdict::Jump(to) => (to, true),
                Verdict::Goto(to) => (to, false),
            };
            let to = ChainName { name: to, ..chain.clone() };
            if self.only_drops(&to, packet)? {
                return Ok(ChainResult::Decided(self.dropped(chain, rule, requested)));
            }
            match self.walk(&to, packet, depth + 1)? {
                ChainResult::Returned if returns => {}
                // A rule sent the packet there deliberately.
                ChainResult::Decided(TraceResult::DroppedByDefault(_))
                    if requested == PacketDetail::More =>
                {
                    return Ok(ChainResult::Decided(TraceResult::DroppedByRule { chain: to.name }));
                }
                way => return Ok(way),
            }
        }
        Ok(ChainResult::Returned)
    }

    /// Returns `true` for a chain that does nothing but drop.
    fn only_drops(&mut self, chain: &ChainName, packet: &Packet) -> io::Result<bool> {
        let rules = self.rules(chain)?;
        for rule in rules.iter() {
            match self.evaluate(chain, rule, packet) {
                (_, Verdict::None) => {}
                (RuleMatch::Yes(PacketDetail::Nothing), Verdict::Drop) => return Ok(true),
                _ => return Ok(false),
            }
        }
        Ok(false)
    }

    fn evaluate(
        &mut self,
        chain: &ChainName,
        rule: &ForeignRule,
        packet: &Packet,
    ) -> (RuleMatch, Verdict) {
        let Self { socket, sets, .. } = self;
        evaluate(&rule.expressions, packet, &mut |set| {
            let known = sets.entry((chain.clone(), set.to_owned()));
            // Shoal's rules must not come and go with a set's elements.
            let read = || match socket.is_volatile_set(chain, set) {
                Ok(false) => socket.foreign_members(chain, set).unwrap_or_default().map(Arc::new),
                Ok(true) | Err(_) => None,
            };
            known.or_insert_with(read).clone()
        })
    }

    fn dropped(
        &self,
        chain: &ChainName,
        rule: &ForeignRule,
        requested: PacketDetail,
    ) -> TraceResult {
        match requested <= self.default_drop_detail {
            true => TraceResult::DroppedByDefault(RulePosition {
                chain: chain.clone(),
                before: Some(rule.handle),
            }),
            false => TraceResult::DroppedByRule { chain: chain.name.clone() },
        }
    }

    fn rules(&mut self, chain: &ChainName) -> io::Result<Rc<[ForeignRule]>> {
        if let Some(rules) = self.chains.get(chain) {
            return Ok(Rc::clone(rules));
        }
        let rules: Rc<[ForeignRule]> = match self.socket.foreign_rules(chain) {
            // It vanished meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Rc::default(),
            rules => rules?.into(),
        };
        self.chains.insert(chain.clone(), Rc::clone(&rules));
        Ok(rules)
    }
}

/// The kernel's own limit is 16.
const DEPTH_MAX: usize = 16;

/// A ruleset in which a packet meets more rules is too large to analyse.
const RULES_MAX: usize = 10_000;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netns::in_new;
    use crate::nft::INET;
    use crate::nft::evaluate::Link;
    use crate::nft::expression::{ESTABLISHED, Family, NEW, PayloadBase, Rule};
    use crate::nft::table::{Chain, Table};

    fn port(port: u16) -> Rule {
        Rule::new()
            .protocol(17)
            .load(PayloadBase::Transport, 2, 2, 0)
            .equals(0, &port.to_be_bytes())
    }

    /// Matches on a property of the packet that is unknown.
    fn unknown_condition() -> Rule {
        Rule::for_family(Family::V4).source(Family::V4, 0).equals(0, &[192, 0, 2, 7])
    }

    /// Traces a new datagram to port 4789 from `eth0`, and also returns the chain that drops it.
    fn trace(input: Vec<Rule>, others: Vec<(&'static str, Vec<Rule>)>) -> String {
        let link = Link { name: "eth0".into(), index: 2 };
        let packet = Packet {
            family: Family::V4,
            input: Some(link),
            output: None,
            service: Some((17, 4789)),
            state: NEW,
            translated: false,
        };
        let fate = in_new(move || {
            let mut chains: Vec<Chain> =
                others.into_iter().map(|(name, rules)| Chain::plain(name, rules)).collect();
            chains.push(Chain::base("input", "filter", hook::INPUT, 0, input));
            let mut socket = NftSocket::open()?;
            socket.install(&Table::new(INET, "wall", Vec::new(), Vec::new(), chains), &[])?;
            let base = socket.base_chains()?.remove(0);
            Tracer::new(&mut socket, "ours").trace(&base, &packet)
        });
        match fate.unwrap() {
            TraceResult::Passes => "passes".to_owned(),
            TraceResult::DroppedByDefault(place) => format!("left to {}", place.chain.name),
            TraceResult::DroppedByRule { chain } => format!("refused by {chain}"),
        }
    }

    #[test]
    fn a_default_drop_is_told_from_an_explicit_one() {
        let drop = || Rule::new().drop();
        let accept = || Rule::new().accept();
        let jump = |chain| Rule::new().jump(chain);
        assert_eq!(trace(vec![], vec![]), "passes");
        assert_eq!(trace(vec![port(22).accept(), drop()], vec![]), "left to input");
        assert_eq!(trace(vec![port(4789).accept(), drop()], vec![]), "passes");
        assert_eq!(trace(vec![port(4789).drop(), accept()], vec![]), "refused by input");
        // It is unknown whether the packet matches the condition.
        assert_eq!(trace(vec![unknown_condition().drop(), accept()], vec![]), "passes");
        assert_eq!(trace(vec![unknown_condition().accept(), drop()], vec![]), "left to input");
        let known = Rule::new().state(ESTABLISHED).accept();
        assert_eq!(trace(vec![known, Rule::new().reject()], vec![]), "left to input");
        // Rules per interface.
        let by = |name: &str| Rule::new().in_link(name);
        assert_eq!(trace(vec![by("lo").drop(), by("eth0").drop()], vec![]), "left to input");

        // A chain that only drops counts as the decision of the rule that jumps to it.
        let log = || vec![("log", vec![drop()])];
        assert_eq!(trace(vec![jump("log")], log()), "left to input");
        assert_eq!(trace(vec![port(4789).jump("log")], log()), "refused by input");
        // A chain with its own rules makes the final decision itself.
        let zone = || vec![("zone", vec![port(22).accept(), drop()])];
        assert_eq!(trace(vec![by("eth0").jump("zone"), accept()], zone()), "left to zone");
        assert_eq!(trace(vec![port(4789).jump("zone"), accept()], zone()), "refused by zone");
        // A catch-all drops whatever no earlier rule has allowed.
        let guard = vec![("guard", vec![unknown_condition().return_from_chain(), drop()])];
        assert_eq!(trace(vec![jump("guard"), accept()], guard), "passes");
    }
}
