//! Merges one tree over another, for multiple files, `extends` and `include`, including `!reset`
//! and `!override`.
//!
//! An item that replaces another takes its position, because the order affects the hash.

use std::collections::BTreeMap;

use crate::fields::{Form, Merge};
use crate::node::Tag;
use crate::{Node, Value};

/// Tags stay in the result: those of a service act on its base, and then on earlier files.
pub(crate) fn merge(base: &mut Node, over: Node, form: &Form, rule: Merge) {
    let replaces = match rule {
        Merge::Replace => true,
        Merge::IfSame(key) => {
            base[key].is_given() && over[key].is_given() && base[key].text() != over[key].text()
        }
        _ => false,
    };
    if replaces || over.tag.is_some() {
        *base = over;
        return;
    }
    match (&mut base.value, over.value) {
        (Value::Map(old), Value::Map(new)) => {
            for (key, one) in new {
                let (form, rule) = below(form, &key);
                merge(old.entry(key).or_insert_with(|| one.with(Value::Null)), one, form, rule);
            }
        }
        (Value::List(old), Value::List(new)) => {
            old.extend(new);
            remove_repeats(base, rule);
        }
        (_, Value::Null) => {}
        (_, value) => (base.value, base.place) = (value, over.place),
    }
}

fn below<'a>(form: &'a Form, key: &str) -> (&'a Form, Merge) {
    match form.long() {
        // `A:` over `A: 1` asks for the caller's variable.
        Form::Map(inner @ Form::Text) => (inner, Merge::Replace),
        Form::Map(inner) => (inner, Merge::Deep),
        form => form.field(key).map_or((&Form::Text, Merge::Deep), |one| (&one.form, one.merge)),
    }
}

pub(crate) fn remove_repeats(node: &mut Node, rule: Merge) {
    let (Value::List(items), Merge::Unique(key) | Merge::Join(key)) = (&mut node.value, rule)
    else {
        return;
    };
    let mut positions = BTreeMap::new();
    for item in std::mem::take(items) {
        let at = *positions.entry(key(&item)).or_insert(items.len());
        match (items.get_mut(at), rule) {
            (Some(old), Merge::Join(_)) => merge(old, item, &Form::Text, Merge::Deep),
            (Some(old), _) => *old = item,
            (None, _) => items.push(item),
        }
    }
}

/// Removes the tags, and the values that `!reset` cleared.
pub(crate) fn settle(node: &mut Node) {
    node.tag = None;
    if let Value::Map(map) = &mut node.value {
        map.retain(|_, one| one.tag != Some(Tag::Reset));
    }
    node.children_mut().for_each(settle);
}

pub(crate) fn by_text(item: &Node) -> String {
    item.text().to_owned()
}

/// The part before `=`.
pub(crate) fn by_name(item: &Node) -> String {
    item.text().split('=').next().unwrap_or_default().to_owned()
}

/// A secret or config without a target gets one from its name.
pub(crate) fn by_target(item: &Node, folder: &str) -> String {
    item["target"].scalar().unwrap_or_else(|| format!("{folder}/{}", item["source"].text()))
}

pub(crate) fn by_port(port: &Node) -> String {
    let address = if port["host_ip"].is_set() { port["host_ip"].text() } else { "0.0.0.0" };
    let (published, protocol) = (port["published"].text(), port["protocol"].text());
    format!("{address}:{published}:{}/{protocol}", port["target"].int())
}
