//! Keeps providers, rules and sessions consistent. A session has exactly the grants of its rules,
//! and neither it nor a rule outlives what it came from.

use types::sign_in::{Provider, Session, SignInRule, SpentIdToken};
use types::{ApiToken, ErrorCode, Fault, Grants, Record, RecordKind, limits};

use crate::{ApplyError, Snapshot, StateEvent};

impl Snapshot {
    pub fn providers(&self) -> impl Iterator<Item = &Provider> {
        self.records_of(RecordKind::Provider).filter_map(|record| match record {
            Record::Provider(provider) => Some(provider),
            _ => None,
        })
    }

    #[must_use]
    pub fn provider(&self, name: &str) -> Option<&Provider> {
        self.providers().find(|provider| provider.name == name)
    }

    pub fn sign_in_rules(&self) -> impl Iterator<Item = &SignInRule> {
        self.records_of(RecordKind::SignInRule).filter_map(|record| match record {
            Record::SignInRule(rule) => Some(rule),
            _ => None,
        })
    }

    #[must_use]
    pub fn sign_in_rule(&self, name: &str) -> Option<&SignInRule> {
        self.sign_in_rules().find(|rule| rule.name == name)
    }

    /// Includes those that have just expired.
    pub fn sessions(&self) -> impl Iterator<Item = (&ApiToken, &Session)> {
        self.tokens().filter_map(|token| Some((token, token.session.as_ref()?)))
    }

    pub fn spent_id_tokens(&self) -> impl Iterator<Item = &SpentIdToken> {
        self.records_of(RecordKind::SpentIdToken).filter_map(|record| match record {
            Record::SpentIdToken(token) => Some(token),
            _ => None,
        })
    }

    /// The grants that anybody has, or could get by signing in.
    pub fn all_grants(&self) -> impl Iterator<Item = &Grants> {
        let of_rules = self.sign_in_rules().map(|rule| &rule.grants);
        self.created_tokens().map(|token| &token.grants).chain(of_rules)
    }

    pub(crate) fn check_provider(&self, new: &Provider) -> Result<(), ApplyError> {
        let name = &new.name;
        let is_twin = |it: &&Provider| {
            it.name != *name && it.issuer == new.issuer && it.client_id == new.client_id
        };
        if let Some(twin) = self.providers().find(is_twin) {
            let message = format!("provider {} has the same issuer", twin.name);
            return Err(conflict(message, "add your rules to that provider"));
        }

        match self.provider(name) {
            // Its rules would admit the people of another issuer.
            Some(old) if (old.kind, &old.issuer) != (new.kind, &new.issuer) => Err(conflict(
                format!("provider {name} has another type or issuer"),
                &format!("to replace it and its rules, first run `shoal auth provider rm {name}`"),
            )),
            Some(_) => Ok(()),
            None => check_room("providers", self.providers().count(), limits::PROVIDERS_MAX),
        }
    }

    pub(crate) fn check_sign_in_rule(&self, rule: &SignInRule) -> Result<(), ApplyError> {
        let SignInRule { name, provider, .. } = rule;
        if self.sign_in_rule(name).is_some() {
            let hint = format!("to replace it, first run `shoal auth rule rm {name}`");
            return Err(conflict(format!("rule {name} already exists"), &hint));
        }
        if self.provider(provider).is_none() {
            let message = format!("provider {provider} has been removed");
            return Err(conflict(message, "run `shoal auth provider set` first"));
        }
        check_room("sign-in rules", self.sign_in_rules().count(), limits::SIGN_IN_RULES_MAX)
    }

    pub(crate) fn check_session(
        &self,
        token: &ApiToken,
        session: &Session,
    ) -> Result<(), ApplyError> {
        let rules = self.sign_in_rules().filter(|rule| session.rules.contains(&rule.name));
        let grants = Vec::from_iter(rules.map(|rule| &rule.grants));
        if grants.len() != session.rules.len() || token.grants != grants.into_iter().sum() {
            return Err(conflict("the rules have just changed".to_owned(), "sign in again"));
        }
        check_room("sessions", self.sessions().count(), limits::SESSIONS_MAX)
    }

    pub(crate) fn check_unspent(&self, token: &SpentIdToken) -> Result<(), ApplyError> {
        if self.record(RecordKind::SpentIdToken, &token.digest).is_some() {
            let message = "this ID token has already been exchanged";
            let fault = Fault::new(ErrorCode::Unauthenticated, message);
            return Err(ApplyError::Invalid(fault.hint("keep the result of the first exchange")));
        }
        let count = self.spent_id_tokens().count();
        check_room("unexpired ID tokens", count, limits::SPENT_ID_TOKENS_MAX)
    }

    pub(crate) fn remove_rules_of(&mut self, provider: &str, events: &mut Vec<StateEvent>) {
        let rules = self.sign_in_rules().filter(|rule| rule.provider == provider);
        for name in Vec::from_iter(rules.map(|rule| rule.name.clone())) {
            self.remove_record(&(RecordKind::SignInRule, name), events);
        }
    }

    pub(crate) fn end_sessions_of(&mut self, rule: &str) {
        let ended = self.sessions().filter(|(_, session)| session.rules.contains(rule));
        for name in Vec::from_iter(ended.map(|(token, _)| token.name.clone())) {
            self.records.remove(&(RecordKind::Token, name));
        }
    }
}

fn conflict(message: String, hint: &str) -> ApplyError {
    ApplyError::Invalid(Fault::new(ErrorCode::Conflict, message).hint(hint))
}

fn check_room(what: &'static str, count: usize, max: usize) -> Result<(), ApplyError> {
    if count < max { Ok(()) } else { Err(ApplyError::Full { what, max }) }
}
