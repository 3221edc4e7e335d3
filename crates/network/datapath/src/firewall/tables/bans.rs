//! The table in which the kernel applies the bans that Shoal can't evaluate to published ports.
//!
//! Each address family has its own, because some modules of iptables need that. A ban runs before
//! the port is translated, so it sees the same packet as the input chain that it is from.

use linux_net::nft::expression::{ESTABLISHED, Family, NEW, Rule};
use linux_net::nft::table::{Chain, Table, class_chain};
use linux_net::nft::{hook, priority};
use netplan::{Ban, ElementEdit, ElementValue, PortBans};
use types::PortProtocol;

use super::access::{entrance_parts, load_entrance};
use super::classes;

/// The names of the maps, and the state of the connections that each is for.
const MAPS: [(&str, u32); 2] = [("first", NEW), ("later", ESTABLISHED)];

/// Returns the table and its elements, or `None` if no port of this family has a ban.
pub(crate) fn table(
    name: &str,
    family: Family,
    ports: &PortBans,
) -> Option<(Table, Vec<ElementEdit>)> {
    let mut lists: Vec<(PortProtocol, Vec<&Ban>)> = Vec::new();
    let mut elements = Vec::new();
    for (key, (_, protocol, bans)) in ports.iter().filter(|it| Family::of(it.1.0) == family) {
        for (set, state) in MAPS {
            let own = Vec::from_iter(bans.iter().filter(|it| it.state == state));
            if !own.is_empty() {
                let value = ElementValue::Class(position_in(&mut lists, (*protocol, own)));
                elements.push(ElementEdit::Put { set, key: *key, value });
            }
        }
    }

    let mut spared = Vec::new();
    let mut chains = Vec::new();
    for (class, (protocol, bans)) in (0..).zip(lists) {
        let mut rules = Vec::new();
        for ban in bans {
            let verdict = verdict_chain(position_in(&mut spared, (&ban.spared, &ban.exceptions)));
            let test = |tests: &Vec<u8>| Rule::new().protocol(protocol as u8).with_encoded(tests);
            rules.extend(ban.alternatives.iter().map(|tests| test(tests).jump(&verdict)));
        }
        chains.push(Chain::plain(&class_chain(class), rules));
    }
    for (number, (sources, exceptions)) in (0..).zip(spared) {
        let bytes = |address: &u128| address.to_be_bytes()[16 - family.bytes() as usize..].to_vec();
        let spare = sources.iter().map(|range| {
            let rule = Rule::new().source(family, 0);
            rule.in_range(0, &bytes(range.start()), &bytes(range.end())).return_from_chain()
        });
        let excepted = exceptions.iter().map(|it| Rule::new().with_encoded(it).return_from_chain());
        let rules = spare.chain(excepted).chain([Rule::new().drop()]).collect();
        chains.push(Chain::plain(&verdict_chain(number), rules));
    }

    let rules = MAPS.map(|(name, state)| {
        load_entrance(Rule::new().state(state).match_request(), family).verdict_map(name, 0)
    });
    chains.push(Chain::base(
        "bans",
        "filter",
        hook::PREROUTING,
        priority::DESTINATION - 1,
        rules.into(),
    ));
    let sets = MAPS.map(|(name, _)| classes(name, &entrance_parts(family))).into();
    (!elements.is_empty())
        .then(|| (Table::new(family.number(), name, sets, Vec::new(), chains), elements))
}

fn verdict_chain(number: u32) -> String {
    format!("ban{number}")
}

/// Adds the item unless the list has it.
fn position_in<T: PartialEq>(list: &mut Vec<T>, item: T) -> u32 {
    let position = list.iter().position(|known| *known == item).unwrap_or(list.len());
    if position == list.len() {
        list.push(item);
    }
    position as u32
}
