//! Finds the host names and path prefixes under which the proxy lists a rule.

use std::collections::BTreeSet;

use crate::web::names::{check_path, host_matches, parse_host};
use crate::web::{ANY_HOST, Matcher, ROUTES_PER_SERVICE_MAX, compile_pattern};

/// Host names with path prefixes. Together, they include every request that a rule matches.
type Scopes = BTreeSet<(String, String)>;

/// Returns `None` if there are too many.
pub(super) fn find(matcher: &Matcher) -> Option<Scopes> {
    let anywhere = |path: &str| Scopes::from([(ANY_HOST.to_owned(), path.to_owned())]);
    let bounded = |all: Scopes| (all.len() <= ROUTES_PER_SERVICE_MAX).then_some(all);
    match matcher {
        Matcher::Host(host) if parse_host(host).is_ok() => {
            Some(Scopes::from([(host.clone(), String::new())]))
        }
        Matcher::HostRegexp(pattern) => {
            let named = names_in(pattern).into_iter().map(|host| (host, String::new()));
            bounded(named.chain(anywhere("")).collect())
        }
        Matcher::Path(path) | Matcher::PathPrefix(path)
            if path != "/" && check_path(path).is_ok() =>
        {
            Some(anywhere(path))
        }
        Matcher::Any(parts) => parts.iter().try_fold(Scopes::new(), |mut all, part| {
            all.extend(find(part)?);
            bounded(all)
        }),
        Matcher::All(parts) => parts.iter().try_fold(anywhere(""), |all, part| {
            let others = find(part)?;
            let both = all.iter().flat_map(|a| others.iter().filter_map(move |b| intersect(a, b)));
            bounded(both.collect())
        }),
        _ => Some(anywhere("")),
    }
}

/// Returns `true` if the rule matches every request in its scopes.
pub(super) fn are_exact(matcher: &Matcher) -> bool {
    match matcher {
        Matcher::Host(host) => parse_host(host).is_ok(),
        Matcher::PathPrefix(path) => check_path(path).is_ok(),
        Matcher::All(parts) | Matcher::Any(parts) => parts.iter().all(are_exact),
        _ => false,
    }
}

fn intersect(a: &(String, String), b: &(String, String)) -> Option<(String, String)> {
    let orders = [(a, b), (b, a)];
    let (_, host) =
        orders.iter().find(|(wide, it)| wide.0 == ANY_HOST || host_matches(&wide.0, &it.0))?;
    let (_, path) = orders.iter().find(|(wide, it)| it.1.starts_with(&wide.1))?;
    Some((host.0.clone(), path.1.clone()))
}

/// Recognizes the usual patterns, whose names need certificates: a domain with a choice of
/// subdomains, as in `(www\.)?a\.com`, or with any subdomain, as in `.+\.a\.com`.
fn names_in(pattern: &str) -> Vec<String> {
    let text = pattern.replace("(?i)", "").replace("(?:", "(").replace("\\.", ".");
    let text = text.trim_matches(['^', '$']);
    let is_literal = |it: char| it.is_ascii_alphanumeric() || it == '-' || it == '.';
    let (head, tail) = text.split_at(text.trim_end_matches(is_literal).len());
    let Ok(regex) = compile_pattern(pattern) else { return Vec::new() };

    let is_list = head.chars().all(|it| is_literal(it) || "()|?".contains(it));
    let choices = head.split(['(', ')', '|', '?']).filter(|_| is_list).chain([""]);
    let names = choices.map(|choice| format!("{choice}{tail}"));
    let mut names: Vec<_> = names.filter(|name| regex.is_match(name)).collect();
    if !is_list {
        let domain = match head.ends_with(".)?") {
            true => Some(tail),
            false => tail.split_once('.').map(|(_, domain)| domain),
        };
        names.extend(domain.filter(|it| it.contains('.')).map(|domain| format!("*.{domain}")));
    }
    names.iter().filter_map(|name| parse_host(name).ok()).collect()
}
