//! Manages routing rules that send the packets of one source address to their own routing table.
//!
//! Shoal recognizes its rules by their two priorities.

use std::io;
use std::net::IpAddr;

use ipnet::IpNet;

use crate::netlink::{CREATE, EXCLUSIVE, Message, attribute};
use crate::route::{
    FR_ACT_TO_TABLE, FRA_PRIORITY, FRA_TABLE, RouteSocket, family_of, number, octets, parse_ip,
    rule_header,
};

/// Routes the packets from one address by a separate table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SourceRule {
    pub source: IpAddr,
    pub table: u32,
    pub order: RulePriority,
}

/// When a rule is consulted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RulePriority {
    /// Looked up before the main table.
    Before = 10_000,
    /// Only for destinations that the main table has no route for.
    After = 40_000,
}

impl RouteSocket {
    /// Lists the subnets that anyone's rules select as a source.
    pub fn rule_sources(&mut self, family: u8) -> io::Result<Vec<IpNet>> {
        let header = rule_header(family, 0);
        let answers = self.dump_family(family, Message::new(libc::RTM_GETRULE, 0, &header))?;
        let source = |response: &[u8]| {
            IpNet::new(parse_ip(attribute(response.get(12..)?, FRA_SRC)?)?, *response.get(2)?).ok()
        };
        Ok(answers.iter().filter_map(|response| source(response)).collect())
    }

    /// Lists Shoal's source rules for one family.
    pub fn source_rules(&mut self, family: u8) -> io::Result<Vec<SourceRule>> {
        let header = rule_header(family, 0);
        let answers = self.dump_family(family, Message::new(libc::RTM_GETRULE, 0, &header))?;
        Ok(answers.iter().filter_map(|response| parse_source_rule(response)).collect())
    }
}

pub fn add_source_rule(rule: &SourceRule) -> Message {
    source_rule(libc::RTM_NEWRULE, CREATE | EXCLUSIVE, rule)
}

pub fn delete_source_rule(rule: &SourceRule) -> Message {
    source_rule(libc::RTM_DELRULE, 0, rule)
}

fn source_rule(kind: u16, flags: u16, rule: &SourceRule) -> Message {
    let bytes = octets(rule.source);
    let mut header = rule_header(family_of(rule.source), FR_ACT_TO_TABLE);
    header[2] = (bytes.len() * 8) as u8;
    Message::new(kind, flags, &header)
        .bytes(FRA_SRC, &bytes)
        .number(FRA_TABLE, rule.table)
        .number(FRA_PRIORITY, rule.order as u32)
}

fn parse_source_rule(response: &[u8]) -> Option<SourceRule> {
    let rest = response.get(12..)?;
    let part = |kind| number(attribute(rest, kind));
    let priority = part(FRA_PRIORITY)?;
    let order =
        [RulePriority::Before, RulePriority::After].into_iter().find(|o| *o as u32 == priority)?;
    Some(SourceRule {
        source: parse_ip(attribute(rest, FRA_SRC)?)?,
        table: part(FRA_TABLE)?,
        order,
    })
}

const FRA_SRC: u16 = 2;
