//! Decides which rules admit a person or a job, from the claims that its provider has signed.
//!
//! A rule needs all of its claims, and the grants of several rules add up. For example, with rules
//! for `groups=dev` and for `email=*@example.com`, a developer at example.com gets both.

use types::sign_in::{Claims, Provider, ProviderKind, SignInRule};
use types::{ErrorCode, Fault};

const CLAIMS_MAX: usize = 16;
const TEXT_BYTES_MAX: usize = 200;

/// Refuses a rule that would admit strangers.
///
/// # Errors
/// Names the claim, and states what it needs.
pub fn check_claims(rule: &SignInRule, kind: ProviderKind) -> Result<(), Fault> {
    let invalid = |problem: String| Err(Fault::invalid("--claim", problem));
    if !(1..=CLAIMS_MAX).contains(&rule.claims.len()) {
        return invalid(format!("use 1 to {CLAIMS_MAX} claims, such as groups=developers"));
    }

    for (name, value) in &rule.claims {
        let fixed = value.strip_prefix('*').or(value.strip_suffix('*')).unwrap_or(value);
        if name.is_empty() || fixed.is_empty() || fixed.contains('*') {
            return invalid(format!("{name}: use a value, which may begin or end with one *"));
        }
        if name.len().max(value.len()) > TEXT_BYTES_MAX {
            return invalid(format!("use names and values of at most {TEXT_BYTES_MAX} bytes"));
        }
        // `*example.com` would match `badexample.com`, and `ann@*` any domain.
        if name == "email" && fixed != value && !value.starts_with("*@") {
            return invalid("email: use an address, or a domain as in *@example.com".to_owned());
        }
    }

    let is_pinned =
        |claim: &str| rule.claims.get(claim).is_some_and(|it| it.parse::<u64>().is_ok());
    match kind.repository_claims() {
        Some((id, _)) if !is_pinned(id) => invalid(format!(
            "add {id}=NUMBER, because a stranger can register a repository's name again"
        )),
        _ => Ok(()),
    }
}

/// # Errors
/// If no rule matches. It names a claim of the closest rule, but not the value that this needs.
pub fn matching_rules<'a>(
    rules: impl Iterator<Item = &'a SignInRule>,
    provider: &Provider,
    claims: &Claims,
) -> Result<Vec<&'a SignInRule>, Fault> {
    let pin = provider.kind.repository_claims().map(|(id, _)| id);
    let mut matching = Vec::new();
    let mut misses = Vec::new();
    for rule in rules.filter(|rule| rule.provider == provider.name) {
        let unmet = rule.claims.iter().filter(|(name, wanted)| !has(claims, name, wanted));
        let unmet = Vec::from_iter(unmet.map(|(name, _)| name.as_str()));
        match pin.filter(|pin| unmet.contains(pin)) {
            Some(pin) => misses.push((usize::MAX, pin)),
            None if unmet.is_empty() => matching.push(rule),
            None => misses.push((unmet.len(), unmet[0])),
        }
    }
    if !matching.is_empty() {
        return Ok(matching);
    }

    let reason = match misses.into_iter().min().map(|(_, name)| (name, claims.get(name))) {
        Some((name, Some(values))) => format!("the claim {name} is `{}`", values.join(", ")),
        Some(("email", None)) => "the claim email is missing, or isn't verified".to_owned(),
        Some((name, None)) => format!("the claim {name} is missing"),
        None => format!("provider {} has no rules", provider.name),
    };
    let message = format!("no rule admits {}: {reason}", person_name(provider, claims));
    let hint = "an administrator can add one with `shoal auth rule create`";
    Err(Fault::new(ErrorCode::PermissionDenied, message).hint(hint))
}

fn has(claims: &Claims, name: &str, wanted: &str) -> bool {
    // Providers keep the case in which an address was typed.
    let fold = |text: &str| if name == "email" { text.to_ascii_lowercase() } else { text.into() };
    let wanted = fold(wanted);
    claims.get(name).into_iter().flatten().map(|value| fold(value)).any(|value| {
        match (wanted.strip_prefix('*'), wanted.strip_suffix('*')) {
            (Some(end), _) => value.ends_with(end),
            (_, Some(start)) => value.starts_with(start),
            _ => value == wanted,
        }
    })
}

/// For example, `corp/ann@example.com` or `github/acme/shop`. People may choose their own user
/// name, so that only appears together with the subject.
#[must_use]
pub fn person_name(provider: &Provider, claims: &Claims) -> String {
    let first = |name: &str| claims.get(name)?.first().cloned();
    let subject = first("sub").unwrap_or_default();
    let name = match provider.kind.repository_claims() {
        Some((_, name)) => first(name),
        None => first("email")
            .map(|address| address.to_ascii_lowercase())
            .or_else(|| Some(format!("{subject}+{}", first("preferred_username")?))),
    };

    let is_unfit = |c: char| c.is_control() || c.is_whitespace() || c == '#';
    let mut name = name.unwrap_or(subject).replace(is_unfit, "_");
    name.truncate(name.floor_char_boundary(TEXT_BYTES_MAX));
    format!("{}/{name}", provider.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(text: &str) -> impl Iterator<Item = (String, &str)> {
        text.split_whitespace().filter_map(|it| it.split_once('=')).map(|(a, b)| (a.into(), b))
    }

    fn rule(claims: &str) -> SignInRule {
        let claims = pairs(claims).map(|(name, value)| (name, value.into())).collect();
        SignInRule { name: "r".into(), provider: "p".into(), claims, grants: Default::default() }
    }

    #[test]
    fn a_rule_needs_all_of_its_claims_and_a_refusal_names_the_closest_miss() {
        let rules = [
            rule("repository_id=1 ref=refs/tags/* environment=prod"),
            rule("repository_id=2"),
            rule("repository_id=3 email=*@Example.com groups=dev"),
            SignInRule { provider: "other".into(), ..rule("repository_id=9") },
        ];
        let provider = Provider {
            name: "p".into(),
            kind: ProviderKind::Github,
            issuer: String::new(),
            client_id: String::new(),
            client_secret: Default::default(),
            scopes: Default::default(),
            session_lifetime: Default::default(),
        };
        for (claims, refusal) in [
            ("repository_id=1 ref=refs/tags/v1 environment=prod", ""),
            ("repository_id=1 ref=refs/heads/tags environment=prod", "ref is `refs/heads/tags`"),
            ("repository_id=1 ref=refs/heads/main", "environment is missing"),
            ("repository_id=9 ref=refs/tags/v1 environment=prod", "repository_id is `9`"),
            ("repository_id=3 email=ann@example.COM groups=ops,dev", ""),
            ("repository_id=3 email=ann@badexample.com groups=dev", "email is `ann@bad"),
            ("repository_id=3 email=ann@example.com groups=developers", "groups is `developers`"),
        ] {
            let values = |list: &str| list.split(',').map(str::to_owned).collect();
            let claims = pairs(claims).map(|(name, list)| (name, values(list))).collect();
            let found = matching_rules(rules.iter(), &provider, &claims).err();
            let message = found.map(|fault| fault.message).unwrap_or_default();
            assert!(message.contains(refusal), "{claims:?}: {message}");
            assert_eq!(message.is_empty(), refusal.is_empty(), "{claims:?}: {message}");
        }
    }

    #[test]
    fn a_rule_that_would_admit_strangers_is_refused() {
        use ProviderKind::{Github, Gitlab, Oidc};
        for (kind, claims, is_valid) in [
            (Oidc, "groups=dev email=*@example.com", true),
            (Oidc, "", false),
            (Oidc, "sub=*", false),
            (Oidc, "groups=*dev*", false),
            (Oidc, "email=*example.com", false),
            (Oidc, "email=ann@*", false),
            (Github, "repository=acme/shop", false),
            (Github, "repository_id=1*", false),
            (Gitlab, "repository_id=1", false),
            (Gitlab, "project_id=1 ref=v*", true),
        ] {
            assert_eq!(check_claims(&rule(claims), kind).is_ok(), is_valid, "{claims}");
        }
    }
}
