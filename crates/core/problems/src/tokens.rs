//! Warns about API tokens that are about to expire, and about providers that are down.

use base::{Millis, Timestamp};
use types::ApiToken;

use crate::remedy::Command;
use crate::{Problem, ProblemKind, Subject};

const NOTICE_MAX: Millis = Millis::from_secs(14 * 24 * 60 * 60);

/// The problem lasts as long after the expiry as before it. An all-clear at the moment that a
/// pipeline breaks would mislead, but a token that was meant to lapse must not be reported forever.
pub(crate) fn expiry(token: &ApiToken, now: Timestamp) -> Option<Problem> {
    let ApiToken { name, created, expires, .. } = token;
    let notice = Millis(expires.since(*created).0 / 3).min(NOTICE_MAX);
    if now + notice < *expires || now >= *expires + notice {
        return None;
    }

    let verb = if now < *expires { "expires" } else { "expired" };
    let remove = Command::new(&format!("token rm {name}"));
    Some(
        Problem::new(
            ProblemKind::TokenExpiring,
            Subject::named("token", name),
            format!("token {name} {verb} at {expires}"),
            format!("replace it with `shoal token create`, then run {remove}"),
        )
        .cleared_by(remove),
    )
}

pub(crate) fn failing_provider((name, error): (&String, &String)) -> Problem {
    Problem::new(
        ProblemKind::SignInFailing,
        Subject::named("provider", name),
        format!("sign-ins through provider {name} may fail: {error}"),
        "check the provider, and that the managers can reach it; open sessions, tokens and the \
         socket still work"
            .to_owned(),
    )
}
