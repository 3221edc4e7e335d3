//! Translates a legacy table into nftables expressions, so that one evaluator serves both.
//!
//! A user-defined chain is named after the offset of its first rule, which is how jumps find it.

use linux_net::netlink::Message;
use linux_net::nft::expression::{Family, Meta, Rule};
use linux_net::nft::ruleset::Ruleset;
use linux_net::nft::table::BaseChain;

use super::{ACCEPT, DROP, Entry, LEGACY_PREFIX, LegacyTable, NAME, NAT, TABLES, TARGET_HEAD};

const RETURN: i32 = -5;
const INVERT_IN_LINK: u8 = 0x01;
const INVERT_OUT_LINK: u8 = 0x02;
const INVERT_SOURCE: u8 = 0x08;
const INVERT_DESTINATION: u8 = 0x10;
const INVERT_PROTOCOL: u8 = 0x40;
const ONLY_FRAGMENTS: u8 = 0x01;

impl LegacyTable {
    pub(crate) fn to_ruleset(&self) -> Ruleset {
        let mut ruleset = Ruleset::default();
        let mut add = |name: &str, start: usize, end: usize| {
            let entries =
                self.entries_from(start).take_while(|(at, it)| *at < end && !it.is_head());
            let rules =
                Vec::from_iter(entries.filter_map(|(at, it)| it.translate(self.family, at)));
            ruleset.add_chain(name, rules.iter().map(Rule::as_bytes));
        };
        for (at, head) in self.entries_from(0).filter(|(_, entry)| entry.is_head()) {
            let start = at + head.length().unwrap_or_default();
            add(&start.to_string(), start, usize::MAX);
            // The firewall's front end is recognized by the names of its chains.
            add(&head.chain_name().unwrap_or_default(), start, usize::MAX);
        }

        let own = TABLES.iter().filter(|(name, _)| *name == self.name);
        let built_in = Vec::from_iter(own.flat_map(|(_, chains)| *chains));
        for chain in &built_in {
            add(chain.name(), self.hooks[chain.hook()], self.underflows[chain.hook()]);
        }
        ruleset.base_chains.extend(built_in.into_iter().map(|chain| BaseChain {
            family: self.family.number(),
            table: format!("{LEGACY_PREFIX}{}", self.name),
            name: chain.name().to_owned(),
            hook: chain.hook() as u32,
            is_after_dnat: self.name == NAT,
            drops: self.entry(self.underflows[chain.hook()]).and_then(|it| it.verdict())
                == Some(DROP),
        }));
        ruleset
    }
}

impl Entry<'_> {
    fn target_name(&self) -> Option<&str> {
        text(self.bytes.get(self.target()? + 2..)?)
    }

    /// Such an entry starts a user-defined chain, or ends the table.
    fn is_head(&self) -> bool {
        self.target_name() == Some("ERROR")
    }

    fn chain_name(&self) -> Option<String> {
        text(self.bytes.get(self.target()? + TARGET_HEAD..)?).map(str::to_owned)
    }

    /// Returns `None` for a rule that decides nothing about the first packet of a connection.
    fn translate(&self, family: Family, at: usize) -> Option<Rule> {
        let flags = *self.bytes.get(self.layout.flags)?;
        if family == Family::V4 && flags & ONLY_FRAGMENTS != 0 {
            return None;
        }

        let mut rule = self.selector(family)?;
        let mut modules = self.bytes.get(self.layout.matches..self.target()?)?;
        while let Some(length) = modules.first_chunk().copied().map(u16::from_ne_bytes) {
            let (module, rest) = modules.split_at_checked(length.into())?;
            let (head, info) = module.split_at_checked(TARGET_HEAD)?;
            rule = rule.legacy_match(text(&head[2..])?, head[TARGET_HEAD - 1].into(), info);
            modules = rest;
        }

        match self.verdict() {
            None => match self.target_name()? {
                "REJECT" => Some(rule.drop()),
                name @ ("MARK" | "CONNMARK") => Some(
                    rule.with_expression("target", Message::fragment().text(1, name).as_bytes()),
                ),
                _ => None,
            },
            Some(ACCEPT) => Some(rule.accept()),
            Some(DROP) => Some(rule.drop()),
            Some(RETURN) => Some(rule.return_from_chain()),
            // A rule without a target continues with the next one.
            Some(to) if usize::try_from(to).ok()? == at + self.length()? => None,
            Some(to) if flags & self.layout.goto_flag != 0 => Some(rule.goto(&to.to_string())),
            Some(to) => Some(rule.jump(&to.to_string())),
        }
    }

    /// Translates the addresses, the links and the protocol.
    fn selector(&self, family: Family) -> Option<Rule> {
        let inverted = *self.bytes.get(self.layout.flags + 1)?;
        let size = family.bytes() as usize;
        let address = |at: usize| self.bytes.get(at * size..)?.get(..size);
        let link = |at: usize| self.bytes.get(self.layout.in_link + at * NAME..)?.get(..NAME);
        let protocol = self.protocol()? as u8;
        let protocol_mask = if protocol == 0 { 0 } else { u8::MAX };

        let compare =
            |rule: Rule, load: &dyn Fn(Rule) -> Rule, [value, mask]: [&[u8]; 2], flag: u8| {
                if mask.iter().all(|byte| *byte == 0) {
                    return rule;
                }
                let rule = load(rule).mask(0, 0, mask);
                let value =
                    Vec::from_iter(value.iter().zip(mask).map(|(value, mask)| value & mask));
                if inverted & flag == 0 { rule.equals(0, &value) } else { rule.differs(0, &value) }
            };
        let mut rule = Rule::new();
        rule = compare(rule, &|it| it.source(family, 0), [address(0)?, address(2)?], INVERT_SOURCE);
        rule = compare(
            rule,
            &|it| it.destination(family, 0),
            [address(1)?, address(3)?],
            INVERT_DESTINATION,
        );
        rule = compare(rule, &|it| it.meta(Meta::InLink, 0), [link(0)?, link(2)?], INVERT_IN_LINK);
        rule =
            compare(rule, &|it| it.meta(Meta::OutLink, 0), [link(1)?, link(3)?], INVERT_OUT_LINK);
        Some(compare(
            rule,
            &|it| it.meta(Meta::Protocol, 0),
            [&[protocol], &[protocol_mask]],
            INVERT_PROTOCOL,
        ))
    }
}

fn text(bytes: &[u8]) -> Option<&str> {
    std::ffi::CStr::from_bytes_until_nul(bytes).ok()?.to_str().ok()
}
