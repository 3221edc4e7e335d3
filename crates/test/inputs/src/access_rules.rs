//! The fuzz target for the texts that say who has access: lists of sources, and sign-in claims.

use types::port_access::{is_within, parse_sources};
use types::sign_in::{Claims, Provider, ProviderKind, SignInRule};
use types::{Grants, RedactedString};

pub(crate) const SEEDS: [&str; 4] = [
    "10.0.0.0/8, 2001:db8::/32, 192.0.2.7",
    "email=*@example.com\nemail=Ann@example.com",
    "groups=dev*\ngroups=developers\nsub=7",
    "90d",
];

/// The first line is a rule's claim, and the others are a caller's claims.
pub(crate) fn run(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let _ = types::audit::parse_retention(&text);
    if let Ok(sources) = parse_sources(&text) {
        let list = Vec::from_iter(sources.iter().map(ToString::to_string)).join(",");
        assert_eq!(parse_sources(&list), Ok(sources));
        assert!(is_within(&text, &list) && is_within(&text, "anyone"));
    }

    let pairs = text.lines().filter_map(|line| line.split_once('='));
    let mut pairs = pairs.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let rule = SignInRule {
        name: "rule".to_owned(),
        provider: "corp".to_owned(),
        claims: pairs.next().into_iter().collect(),
        grants: Grants::admin(),
    };
    let claims: Claims = pairs.map(|(name, value)| (name, vec![value])).collect();
    let provider = Provider {
        name: rule.provider.clone(),
        kind: ProviderKind::Oidc,
        issuer: String::new(),
        client_id: String::new(),
        client_secret: RedactedString::default(),
        scopes: std::collections::BTreeSet::new(),
        session_lifetime: base::Millis(0),
    };

    let name = access::person_name(&provider, &claims);
    assert!(!name.contains(|c: char| c == '#' || c.is_control() || c.is_whitespace()));
    if access::check_claims(&rule, provider.kind).is_ok() {
        let admits = |claims: &Claims| {
            access::matching_rules([&rule].into_iter(), &provider, claims).is_ok()
        };
        assert!(!admits(&Claims::new()));
        assert!(!admits(&claims) || rule.claims.keys().all(|name| claims.contains_key(name)));
    }
}
