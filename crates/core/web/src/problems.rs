//! Says why a service's names don't work as its labels ask.

use base::Timestamp;
use state::Snapshot;
use types::{IssuedPair, ReasonCode, ServiceId};

use crate::WebPlan;
use crate::certificates::WantedCertificate;
use crate::plan::is_listed;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WebProblem {
    pub code: ReasonCode,
    pub message: String,
}

impl WebProblem {
    pub const NOT_SERVED: ReasonCode = ReasonCode::RouteNotServed;
    pub const IGNORED: ReasonCode = ReasonCode::LabelIgnored;
    pub const CERTIFICATE: ReasonCode = ReasonCode::CertificateFailed;
}

impl WebPlan {
    /// `view` is the state that the plan was derived from.
    #[must_use]
    pub fn problems(&self, view: &Snapshot, service: ServiceId) -> Vec<WebProblem> {
        let mut problems = self.label_problems.get(&service).cloned().unwrap_or_default();
        for (_, planned) in self.routes_of(service).filter(|(key, it)| is_listed(key, it)) {
            let name = self.certificate_name(&planned.route.host);
            let Some(message) = self.certificate_problem(view, name) else { continue };
            add_once(&mut problems, WebProblem { code: WebProblem::CERTIFICATE, message });
        }
        problems
    }

    /// Describes why a name's certificate can't be issued or renewed, if that is so.
    #[must_use]
    pub fn certificate_problem(&self, view: &Snapshot, name: &str) -> Option<String> {
        let record = view.web_certificate(name).filter(|record| !record.error.is_empty())?;
        let is_temporary = record.current.issuer == IssuedPair::CLUSTER
            && *self.certificates.get(name)? != WantedCertificate::ClusterCa;
        let error = &record.error;
        Some(match is_temporary {
            true => format!("cannot get a certificate for {name}: {error}"),
            false => {
                let expiry: Timestamp = record.current.not_after;
                format!("cannot renew the certificate for {name}, valid until {expiry}: {error}")
            }
        })
    }
}

pub(crate) fn add_once(problems: &mut Vec<WebProblem>, problem: WebProblem) {
    if !problems.contains(&problem) {
        problems.push(problem);
    }
}
