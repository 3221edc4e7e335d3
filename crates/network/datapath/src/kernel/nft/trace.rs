//! Traces a packet through another firewall's table, to find out whether and where it is dropped by
//! default.
//!
//! A rule that only may match decides nothing, and whatever cannot be read is assumed to let the
//! packet pass.

use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;

use super::foreign::{ChainName, ForeignRule};
use super::hook;
use super::packet::{About, Members, Packet, PacketDetail, Verdict, judge};
use super::table::{BaseChain, NftSocket};

/// What one table does with a packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    Passes,
    /// No rule matched, and the chain drops what is left.
    Left(RulePosition),
    /// A rule that matches it explicitly drops it.
    Refused {
        chain: String,
    },
}

/// Where a rule can be inserted before a chain's final drop.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RulePosition {
    pub(crate) chain: ChainName,
    /// The rule with the last word; `None`: it is what happens at the end of the chain.
    pub(crate) before: Option<u64>,
}

/// Traces packets through one table, and caches what it has read.
pub(crate) struct Walker<'a> {
    socket: &'a mut NftSocket,
    /// Rules with this comment are skipped.
    unseen: &'a str,
    chains: BTreeMap<ChainName, Rc<[ForeignRule]>>,
    sets: BTreeMap<(ChainName, String), Option<Members>>,
    rules_left: usize,
    /// Most that a dropping rule may match on and still count as a chain's last word.
    last_word: PacketDetail,
}

/// How the walk through one chain ends.
enum Way {
    /// The packet returns to the calling chain.
    Back,
    Decided(Fate),
}

impl<'a> Walker<'a> {
    pub(crate) fn new(socket: &'a mut NftSocket, unseen: &'a str) -> Self {
        let (chains, sets) = (BTreeMap::new(), BTreeMap::new());
        Self {
            socket,
            unseen,
            chains,
            sets,
            rules_left: RULES_MAX,
            last_word: PacketDetail::Nothing,
        }
    }

    pub(crate) fn fate(&mut self, base: &BaseChain, packet: &Packet) -> io::Result<Fate> {
        self.rules_left = RULES_MAX;
        // Who receives may say so link by link. What is forwarded is ours by its links.
        self.last_word =
            if base.hook == hook::INPUT { PacketDetail::Links } else { PacketDetail::Nothing };
        let chain = base.chain_name();
        Ok(match self.walk(&chain, packet, 0)? {
            Way::Decided(fate) => fate,
            Way::Back if base.drops => Fate::Left(RulePosition { chain, before: None }),
            Way::Back => Fate::Passes,
        })
    }

    /// Returns the chains that packets reached, with all their rules.
    pub(crate) fn seen(self) -> BTreeMap<ChainName, Rc<[ForeignRule]>> {
        self.chains
    }

    fn walk(&mut self, chain: &ChainName, packet: &Packet, depth: usize) -> io::Result<Way> {
        let rules = self.rules(chain)?;
        let (unseen, mut may_have_left) = (self.unseen, false);
        for rule in rules.iter().filter(|rule| rule.comment != unseen) {
            self.rules_left = self.rules_left.saturating_sub(1);
            if self.rules_left == 0 || depth > DEPTH_MAX {
                return Ok(Way::Decided(Fate::Passes));
            }
            let (about, verdict) = self.judge(chain, rule, packet);
            let About::Yes(asked) = about else {
                may_have_left |= about == About::Perhaps && verdict == Verdict::Return;
                continue;
            };
            let (to, returns) = match verdict {
                Verdict::None => continue,
                Verdict::Accept | Verdict::Elsewhere => return Ok(Way::Decided(Fate::Passes)),
                Verdict::Return => return Ok(Way::Back),
                // A guard: whoever has business here has left before.
                Verdict::Drop if may_have_left => return Ok(Way::Back),
                Verdict::Drop => return Ok(Way::Decided(self.dropped(chain, rule, asked))),
                Verdict::Jump(to) => (to, true),
                Verdict::Goto(to) => (to, false),
            };
            let to = ChainName { name: to, ..chain.clone() };
            if self.only_drops(&to, packet)? {
                return Ok(Way::Decided(self.dropped(chain, rule, asked)));
            }
            match self.walk(&to, packet, depth + 1)? {
                Way::Back if returns => {}
                // Somebody sent it there for what it is.
                Way::Decided(Fate::Left(_)) if asked == PacketDetail::More => {
                    return Ok(Way::Decided(Fate::Refused { chain: to.name }));
                }
                way => return Ok(way),
            }
        }
        Ok(Way::Back)
    }

    /// Returns `true` for a chain that does nothing but drop.
    fn only_drops(&mut self, chain: &ChainName, packet: &Packet) -> io::Result<bool> {
        let rules = self.rules(chain)?;
        for rule in rules.iter() {
            match self.judge(chain, rule, packet) {
                (_, Verdict::None) => {}
                (About::Yes(PacketDetail::Nothing), Verdict::Drop) => return Ok(true),
                _ => return Ok(false),
            }
        }
        Ok(false)
    }

    fn judge(
        &mut self,
        chain: &ChainName,
        rule: &ForeignRule,
        packet: &Packet,
    ) -> (About, Verdict) {
        let Self { socket, sets, .. } = self;
        judge(&rule.expressions, packet, &mut |set| {
            let known = sets.entry((chain.clone(), set.to_owned()));
            known.or_insert_with(|| socket.foreign_members(chain, set).unwrap_or_default()).clone()
        })
    }

    fn dropped(&self, chain: &ChainName, rule: &ForeignRule, asked: PacketDetail) -> Fate {
        match asked <= self.last_word {
            true => Fate::Left(RulePosition { chain: chain.clone(), before: Some(rule.handle) }),
            false => Fate::Refused { chain: chain.name.clone() },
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
    use crate::kernel::nft::INET;
    use crate::kernel::nft::expression::{Base, ESTABLISHED, Family, NEW, Rule};
    use crate::kernel::nft::packet::Link;
    use crate::kernel::nft::table::{Chain, Table};
    use crate::namespace::persistent::in_new;

    fn port(port: u16) -> Rule {
        Rule::new().protocol(17).load(Base::Transport, 2, 2, 0).is(0, &port.to_be_bytes())
    }

    /// Matches on a property of the packet that is unknown.
    fn from_somebody() -> Rule {
        Rule::of(Family::V4).source(Family::V4, 0).is(0, &[192, 0, 2, 7])
    }

    /// Traces a new datagram to port 4789 from `eth0`, and also returns the chain that drops it.
    fn fate(input: Vec<Rule>, others: Vec<(&'static str, Vec<Rule>)>) -> String {
        let link = Link { name: "eth0".into(), index: 2 };
        let packet = Packet {
            family: Family::V4,
            into: Some(link),
            out: None,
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
            Walker::new(&mut socket, "ours").fate(&base, &packet)
        });
        match fate.unwrap() {
            Fate::Passes => "passes".to_owned(),
            Fate::Left(place) => format!("left to {}", place.chain.name),
            Fate::Refused { chain } => format!("refused by {chain}"),
        }
    }

    #[test]
    fn a_last_word_is_told_from_an_explicit_one() {
        let (drop, accept) = (|| Rule::new().drop(), || Rule::new().accept());
        let jump = |chain| Rule::new().jump(chain);
        assert_eq!(fate(vec![], vec![]), "passes");
        assert_eq!(fate(vec![port(22).accept(), drop()], vec![]), "left to input");
        assert_eq!(fate(vec![port(4789).accept(), drop()], vec![]), "passes");
        assert_eq!(fate(vec![port(4789).drop(), accept()], vec![]), "refused by input");
        // Nobody knows whether it is from them.
        assert_eq!(fate(vec![from_somebody().drop(), accept()], vec![]), "passes");
        assert_eq!(fate(vec![from_somebody().accept(), drop()], vec![]), "left to input");
        let known = Rule::new().state(ESTABLISHED).accept();
        assert_eq!(fate(vec![known, Rule::new().reject()], vec![]), "left to input");
        // Link by link.
        let by = |name: &str| Rule::new().in_link(name);
        assert_eq!(fate(vec![by("lo").drop(), by("eth0").drop()], vec![]), "left to input");

        // A chain that only drops is a word of whoever leads there.
        let log = || vec![("log", vec![drop()])];
        assert_eq!(fate(vec![jump("log")], log()), "left to input");
        assert_eq!(fate(vec![port(4789).jump("log")], log()), "refused by input");
        // One with words of its own has the last one itself.
        let zone = || vec![("zone", vec![port(22).accept(), drop()])];
        assert_eq!(fate(vec![by("eth0").jump("zone"), accept()], zone()), "left to zone");
        assert_eq!(fate(vec![port(4789).jump("zone"), accept()], zone()), "refused by zone");
        // A guard drops what nobody let go before.
        let guard = vec![("guard", vec![from_somebody().leave(), drop()])];
        assert_eq!(fate(vec![jump("guard"), accept()], guard), "passes");
    }
}
