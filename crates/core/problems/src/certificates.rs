//! Finds the host names whose certificates can't be issued or renewed.

use state::Snapshot;
use web::WebPlan;

use crate::{Problem, ProblemKind, Subject};

pub(crate) fn find(view: &Snapshot) -> Vec<Problem> {
    if view.web_certificates().all(|record| record.error.is_empty()) {
        return Vec::new();
    }
    let plan = WebPlan::new(view);
    let problem = |name: &String| {
        Some(Problem::new(
            ProblemKind::CertificateFailed,
            Subject::named("certificate", name),
            plan.certificate_problem(view, name)?,
            format!("fix the cause, then run `shoal web renew {name}`"),
        ))
    };
    plan.certificates.keys().filter_map(problem).collect()
}
