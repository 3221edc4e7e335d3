//! The stored form of providers, their rules, and grants.

use base::Millis;
use types::sign_in::{Provider, ProviderKind, SignInRule};
use types::{Fault, Grants, Permission, RedactedString, StackScope};

use super::stored_fault;
use crate::store_v1 as form;

pub(super) fn grant_to_wire((role, stacks): (Permission, &StackScope)) -> form::GrantRecord {
    form::GrantRecord { role: role.name().to_owned(), stacks: stacks.names().cloned().collect() }
}

pub(super) fn grants_from_wire(
    grants: impl IntoIterator<Item = form::GrantRecord>,
) -> Result<Grants, Fault> {
    let grant = |form::GrantRecord { role, stacks }| {
        let role = Permission::named(&role).ok_or_else(|| stored_fault("has an unknown role"))?;
        Ok((role, StackScope::from_list(stacks)))
    };
    grants.into_iter().map(grant).collect()
}

pub(super) fn provider_to_wire(provider: Provider) -> form::ProviderRecord {
    form::ProviderRecord {
        name: provider.name,
        kind: provider.kind.name().to_owned(),
        issuer: provider.issuer,
        client_id: provider.client_id,
        client_secret: provider.client_secret.0,
        scopes: provider.scopes.into_iter().collect(),
        session_lifetime_ms: provider.session_lifetime.0,
    }
}

pub(super) fn provider_from_wire(provider: form::ProviderRecord) -> Result<Provider, Fault> {
    let kind = ProviderKind::named(&provider.kind);
    Ok(Provider {
        name: provider.name,
        kind: kind.ok_or_else(|| stored_fault("has an unknown kind of provider"))?,
        issuer: provider.issuer,
        client_id: provider.client_id,
        client_secret: RedactedString(provider.client_secret),
        scopes: provider.scopes.into_iter().collect(),
        session_lifetime: Millis(provider.session_lifetime_ms),
    })
}

pub(super) fn rule_to_wire(rule: SignInRule) -> form::SignInRuleRecord {
    let SignInRule { name, provider, claims, grants } = rule;
    let grants = grants.iter().map(grant_to_wire).collect();
    form::SignInRuleRecord { name, provider, claims, grants }
}

pub(super) fn rule_from_wire(rule: form::SignInRuleRecord) -> Result<SignInRule, Fault> {
    let form::SignInRuleRecord { name, provider, claims, grants } = rule;
    Ok(SignInRule { name, provider, claims, grants: grants_from_wire(grants)? })
}
