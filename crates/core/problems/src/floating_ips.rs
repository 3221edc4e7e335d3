//! Reports the floating IPs that no node holds.

use crate::{LiveFacts, Problem, ProblemKind, Subject};

pub(crate) fn find(facts: &LiveFacts) -> impl Iterator<Item = Problem> {
    facts.floating_outages.iter().map(|(address, outage)| {
        Problem::new(
            ProblemKind::FloatingIpDown,
            Subject::named("floating-ip", &address.to_string()),
            format!("floating IP {address} is down: {}", outage.reason),
            outage.hint.clone(),
        )
    })
}
