//! Finds the host names whose certificates can't be issued or renewed.

use state::Snapshot;
use web::WebPlan;

use crate::remedy::Command;
use crate::{LiveFacts, Problem, ProblemKind, Subject};

pub(crate) fn find(view: &Snapshot, facts: &LiveFacts) -> Vec<Problem> {
    if view.web_certificates().all(|it| it.error.is_empty()) {
        return Vec::new();
    }
    let plan = facts.web_plan.clone().unwrap_or_else(|| WebPlan::new(view));
    let problem = |name: &String| {
        let record = view.web_certificate(name)?;
        let subject = Subject::named("certificate", name);
        let message = plan.certificate_problem(view, name)?;
        let problem = |hint| Problem::new(ProblemKind::CertificateFailed, subject, message, hint);
        if record.ca_waits.iter().any(|(_, end)| *end == record.due) {
            return Some(problem(
                "wait for the next attempt, or add another CA to --acme-url".into(),
            ));
        }

        let renew = Command::new(&format!("web renew {name}"));
        Some(problem(format!("fix the cause, then run {renew}")).cleared_by(renew))
    };
    plan.certificates.keys().filter_map(problem).collect()
}
