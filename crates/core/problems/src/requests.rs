//! Reports services whose tasks look healthy, but whose HTTP requests keep failing.

use types::{ReasonCode, Service};

use crate::{LiveFacts, Problem, ProblemKind, Subject};

/// These problems already say why requests fail, so a second alert would add nothing.
const CAUSES: [ProblemKind; 3] =
    [ProblemKind::CrashLoop, ProblemKind::BelowReplicas, ProblemKind::PortNotListening];

/// `known` are the service's other problems.
pub(crate) fn failing(facts: &LiveFacts, service: &Service, known: &[Problem]) -> Option<Problem> {
    let reasons = facts.unreachable_services.get(&service.id)?;
    let reason = reasons.iter().find(|reason| reason.code == ReasonCode::RequestsFailing)?;
    if service.spec.is_stopped() || known.iter().any(|problem| CAUSES.contains(&problem.kind)) {
        return None;
    }

    let name = &service.spec.name;
    Some(Problem::new(
        ProblemKind::RequestsFailing,
        Subject::service(service),
        format!("service {name}: {}", reason.message),
        format!("read `shoal service logs {name}`, and check the services that it depends on"),
    ))
}
