//! Finds the host names whose certificates can't be issued or renewed.

use state::Snapshot;
use web::WebPlan;

use crate::{LiveFacts, Problem, ProblemKind, Subject};

pub(crate) fn find(view: &Snapshot, facts: &LiveFacts) -> Vec<Problem> {
    if view.web_certificates().all(|it| it.error.is_empty()) {
        return Vec::new();
    }
    let plan = facts.web_plan.clone().unwrap_or_else(|| WebPlan::new(view));
    let problem = |name: &String| {
        let record = view.web_certificate(name)?;
        let hint = match record.ca_waits.iter().any(|(_, end)| *end == record.due) {
            true => "wait for the next attempt, or add another CA to --acme-url".to_owned(),
            false => format!("fix the cause, then run `shoal web renew {name}`"),
        };
        Some(Problem::new(
            ProblemKind::CertificateFailed,
            Subject::named("certificate", name),
            plan.certificate_problem(view, name)?,
            hint,
        ))
    };
    plan.certificates.keys().filter_map(problem).collect()
}
