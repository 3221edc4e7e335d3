//! Finds the host names whose certificates can't be issued, renewed or kept from workers.

use state::Snapshot;
use web::{KeyPolicy, WebPlan};

use crate::{LiveFacts, Problem, ProblemKind, Subject};

pub(crate) fn find(view: &Snapshot, facts: &LiveFacts) -> Vec<Problem> {
    let policy = KeyPolicy::new(view);
    if view.web_certificates().all(|it| it.error.is_empty() && policy.outdated_holder(it).is_none())
    {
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
    let shared = |name: &String| {
        let node = policy.outdated_holder(view.web_certificate(name)?)?.hostname();
        Some(Problem::new(
            ProblemKind::CertificateFailed,
            Subject::named("certificate", name),
            format!("worker {node} has the key of {name}, which is valid for the API's name"),
            format!("upgrade Shoal on {node}, so that the key can be replaced"),
        ))
    };
    plan.certificates.keys().filter_map(|name| problem(name).or_else(|| shared(name))).collect()
}
