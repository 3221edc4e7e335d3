//! Expands Compose's short syntax, such as `8080:80`, into the long syntax. Values in the long
//! syntax are left alone.

use std::net::IpAddr;

use types::{PortRange, split_port_mapping};

use crate::node::MemoryBudget;
use crate::{ComposeError, YamlNode, YamlValue};

type Outcome = Result<(), ComposeError>;

fn list_of(node: &YamlNode, words: impl IntoIterator<Item = String>) -> YamlValue {
    YamlValue::List(words.into_iter().map(|word| node.with_value(word)).collect())
}

/// Splits a command line into words.
pub(crate) fn command(node: &mut YamlNode) -> Outcome {
    if let YamlValue::Text(line) = &node.value {
        node.value = list_of(node, split_words(line).map_err(|reason| node.error(reason))?);
    }
    Ok(())
}

/// Splits a line as Compose does: by a shell's quotes, up to the first operator such as `&&`.
///
/// # Errors
/// A quote is not closed.
pub fn split_words(line: &str) -> Result<Vec<String>, &'static str> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;
    let mut chars = line.chars();
    let mut substitution = None;
    while let Some(next) = chars.next() {
        let is_bare = quote.is_none() && substitution.is_none();
        let letter = match next {
            '\\' if quote != Some('\'') => match chars.next().ok_or("the line ends with a \\")? {
                'n' => Some('\n'),
                't' => Some('\t'),
                other => Some(other),
            },
            '"' | '\'' if substitution != Some(')') && quote.is_none_or(|open| open == next) => {
                quote = quote.xor(Some(next));
                None
            }
            ' ' | '\t' | '\r' | '\n' if is_bare => {
                words.extend(word.take());
                continue;
            }
            ';' | '&' | '|' | '<' | '>' if is_bare => {
                word.take_if(|word| next == '>' && word.starts_with(|c: char| c.is_ascii_digit()));
                break;
            }
            '(' if is_bare && !word.as_ref().is_some_and(|word| word.ends_with('$')) => {
                return Err("invalid shell syntax: put the ( in quotes");
            }
            '(' | '`' if is_bare => {
                substitution = Some(if next == '(' { ')' } else { '`' });
                Some(next)
            }
            _ => {
                substitution.take_if(|end| *end == next && quote.is_none());
                Some(next)
            }
        };
        word.get_or_insert_default().extend(letter);
    }
    words.extend(word);
    if quote.or(substitution).is_some() { Err("a quote is not closed") } else { Ok(words) }
}

pub(crate) fn health_test(node: &mut YamlNode) -> Outcome {
    if let YamlValue::Text(line) = &node.value {
        node.value = list_of(node, ["CMD-SHELL".to_owned(), line.clone()]);
    }
    Ok(())
}

/// Wraps a single value in a list.
pub(crate) fn one_or_more(node: &mut YamlNode) -> Outcome {
    if node.scalar().is_some() {
        node.value = YamlValue::List(vec![node.with_value(node.value.clone())]);
    }
    Ok(())
}

/// A list becomes a map; `entry` makes the key and value of an item's text.
fn keyed(node: &mut YamlNode, entry: impl Fn(&YamlNode, &str) -> (String, YamlNode)) -> Outcome {
    let YamlValue::List(items) = &node.value else { return Ok(()) };
    let entries = items.iter().filter(|item| item.tag.is_none()).map(|item| {
        let wrong = || match item.entries().next() {
            Some((key, _)) if !key.contains('=') => {
                item.error(format!("write `- {key}=VALUE`, or `{key}: VALUE` without the dash"))
            }
            _ => item.error("this item must be a string: quote it"),
        };
        let text = item.scalar().ok_or_else(wrong)?;
        Ok(entry(item, &text))
    });
    node.value = YamlValue::Map(entries.collect::<Result<_, ComposeError>>()?);
    Ok(())
}

/// `[A=1, B]`, and lists of names.
pub(crate) fn pairs(node: &mut YamlNode) -> Outcome {
    keyed(node, |item, text| match text.split_once('=') {
        Some((key, value)) => (key.to_owned(), item.with_value(value)),
        None => (text.to_owned(), item.with_value(YamlValue::Null)),
    })
}

/// Pairs in which a key alone has the empty value.
pub(crate) fn labels(node: &mut YamlNode) -> Outcome {
    pairs(node)?;
    node.children_mut().filter(|item| !item.is_present()).for_each(|item| item.value = "".into());
    Ok(())
}

pub(crate) fn depends_on(node: &mut YamlNode) -> Outcome {
    keyed(node, |item, name| (name.to_owned(), dependency(item)))
}

pub(crate) fn dependency(at: &YamlNode) -> YamlNode {
    let mut long = at.with_value(YamlValue::Null);
    long.set("condition", "service_started");
    long.set("required", true);
    long
}

/// `{a: 1, b: [2, 3], c: null}` becomes `[a=1, b=2, b=3, c]`.
pub(crate) fn assignments(node: &mut YamlNode, budget: &mut MemoryBudget) -> Outcome {
    let YamlValue::Map(map) = &mut node.value else { return Ok(()) };
    let mut all = Vec::new();
    for (key, values) in map {
        one_or_more(values)?;
        budget.spend(key.len().saturating_mul(values.items().len()), &values.location)?;
        all.extend((!values.is_set()).then(|| values.with_value(key.as_str())));
        all.extend(values.texts().map(|value| values.with_value(format!("{key}={value}"))));
    }
    node.value = YamlValue::List(all);
    Ok(())
}

pub(crate) fn host(node: &mut YamlNode) -> Outcome {
    let pair = node.text().split_once('=').or_else(|| node.text().split_once(':'));
    let pair = pair.filter(|(name, _)| !name.is_empty() && !name.contains(':'));
    let (name, address) = pair.ok_or_else(|| node.error("use NAME=ADDRESS"))?;
    node.value = format!("{name}={}", address.trim_matches(['[', ']'])).into();
    Ok(())
}

pub(crate) fn device(node: &mut YamlNode) -> Outcome {
    let Some(text) = node.scalar() else { return Ok(()) };
    let (source, target, permissions) = match text.split(':').collect::<Vec<_>>()[..] {
        [source] => (source, source, "rwm"),
        [source, target] => (source, target, "rwm"),
        [source, target, permissions] => (source, target, permissions),
        _ => return Err(node.error("use SOURCE[:TARGET[:PERMISSIONS]], or the long form")),
    };
    node.set("source", source);
    node.set("target", if target.is_empty() { source } else { target });
    node.set("permissions", permissions);
    Ok(())
}

pub(crate) fn gpus(node: &mut YamlNode) -> Outcome {
    if node.text() == "all" {
        node.value = YamlValue::List(vec![node.with_value(YamlValue::Map([].into()))]);
    }
    Ok(())
}

pub(crate) fn device_request(node: &mut YamlNode) -> Outcome {
    let is_open = !node["count"].is_present() && !node["device_ids"].is_present();
    if matches!(node.value, YamlValue::Map(_)) && (is_open || node["count"].text() == "all") {
        node.set("count", YamlValue::Int(-1));
    }
    if node["count"].is_present() && node["device_ids"].is_present() {
        return Err(node.error("set either `count` or `device_ids`, not both"));
    }
    Ok(())
}

/// `external: {name: x}` is the older form of `name: x` with `external: true`.
pub(crate) fn resource(node: &mut YamlNode) -> Outcome {
    if let YamlValue::Map(external) = node["external"].value.clone() {
        node.set_default("name", external.get("name").cloned().unwrap_or_default().value);
        node.set("external", true);
    }
    Ok(())
}

/// `[SOURCE:]TARGET[:OPTIONS]`.
pub(crate) fn volume(node: &mut YamlNode) -> Outcome {
    let Some(text) = node.scalar() else { return Ok(()) };
    // A single letter before a colon is a drive of Windows.
    let drive = matches!(text.as_bytes(), [letter, b':', ..] if letter.is_ascii_alphabetic());
    let (drive, rest) = text.split_at(if drive { 2 } else { 0 });
    let (source, target, options) = match rest.split(':').collect::<Vec<_>>()[..] {
        [target] if !target.is_empty() => (String::new(), text.as_str(), ""),
        [source, target, ref options @ ..]
            if options.len() < 2 && rest.split(':').all(|part| !part.is_empty()) =>
        {
            (format!("{drive}{source}"), target, options.first().copied().unwrap_or_default())
        }
        _ => return Err(node.error(format!("`{text}`: use [SOURCE:]TARGET[:OPTIONS]"))),
    };
    let is_path = source.starts_with(['.', '/', '~', '\\']) || source.contains(':');
    let kind = if is_path { "bind" } else { "volume" };
    node.set("type", kind);
    node.set("source", source);
    node.set("target", target);
    node.entry(kind).map_mut();
    for option in options.split(',') {
        match option {
            "ro" | "rw" => node.set("read_only", option == "ro"),
            "nocopy" => node.entry("volume").set("nocopy", true),
            "z" | "Z" => node.entry("bind").set("selinux", option),
            "private" | "rprivate" | "shared" | "rshared" | "slave" | "rslave" => {
                node.entry("bind").set("propagation", option);
            }
            // Compose ignores other options, such as Docker Desktop's `cached`.
            _ => {}
        }
    }
    Ok(())
}

pub(crate) fn ports(node: &mut YamlNode, budget: &mut MemoryBudget) -> Outcome {
    let YamlValue::List(items) = &mut node.value else { return Ok(()) };
    for item in std::mem::take(items) {
        let Some(text) = item.scalar().filter(|_| item.tag.is_none()) else {
            items.push(item);
            continue;
        };
        let wrong = || format!("`{text}`: use [[ADDRESS:]PUBLISHED:]TARGET[/tcp|udp|sctp]");
        let first = items.len();
        for long in port(&item, &text).ok_or_else(|| item.error(wrong()))? {
            budget.spend(long.size_estimate(), &item.location)?;
            items.push(long);
        }
        // Compose sorts a range as texts, and the order is part of the hash.
        items[first..].sort_by_cached_key(|long| long["target"].scalar());
        if items.len() > PORTS_MAX {
            return Err(item.error(format!("a service can have at most {PORTS_MAX} ports")));
        }
    }
    for item in items.iter_mut().filter(|item| matches!(item.value, YamlValue::Map(_))) {
        item.set_default("mode", "ingress");
        item.set_default("protocol", "tcp");
    }
    Ok(())
}

fn port<'a>(at: &'a YamlNode, text: &'a str) -> Option<impl Iterator<Item = YamlNode> + 'a> {
    let (text, protocol) = text.split_once('/').unwrap_or((text, ""));
    let protocol = types::PortProtocol::from_name(&protocol.to_lowercase())?;
    let (address, published, targets) = split_port_mapping(text);
    let address = address.trim_matches(['[', ']']);
    if !address.is_empty() && address.parse::<IpAddr>().is_err() {
        return None;
    }
    let hosts = if published.is_empty() { None } else { Some(PortRange::parse(published).ok()?) };
    let long = move |(target, host): (u16, Option<PortRange>)| {
        // A range to choose from is kept as it was written.
        let single = host.filter(|host| host.is_single());
        let mut long = at.with_value(YamlValue::Null);
        long.set("target", YamlValue::Int(target.into()));
        long.set("published", single.map_or_else(|| published.into(), |port| port.to_string()));
        long.set("host_ip", address);
        long.set("protocol", protocol.name());
        long
    };
    Some(PortRange::parse(targets).ok()?.map_to(hosts)?.map(long))
}

const PORTS_MAX: usize = 65_535;
