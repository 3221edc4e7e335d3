//! Decides what a change of the cluster's settings means for its CA. `types::CaRotation` describes
//! the rotations themselves.

use base::Timestamp;
use pki::{CaCertificate, JoinToken, RootCa, trust_digest};
use state::Change;
use types::limits::TRUSTED_CAS_MAX;
use types::{
    CaPhase, CaRotation, Cluster, ClusterSpec, ErrorCode, ExternalCa, Fault, OutgoingCa,
    RedactedString,
};

use super::{SigningCa, internal};

/// The CA that a user wants the cluster to have. Both fields are PEM, and empty means no change.
#[derive(Clone, Debug, Default)]
pub struct SuppliedCa {
    pub certificate: String,
    pub key: RedactedString,
}

/// Returns the CA to rotate to, if the new settings ask for one.
pub(crate) fn plan_rotation(
    cluster: &Cluster,
    (spec, supplied): (&ClusterSpec, &SuppliedCa),
    now: Timestamp,
) -> Result<Option<SigningCa>, Fault> {
    let target = if !supplied.certificate.is_empty() {
        supplied_target(cluster, spec, supplied, now)?
    } else if !supplied.key.0.is_empty() {
        return Err(Fault::invalid("--ca-key", "also pass the key's certificate with --ca-cert"));
    } else if spec.force_rotate > cluster.spec.force_rotate {
        // Programs that do not know the counter leave it at zero.
        generated_target(now)?
    } else {
        return Ok(None);
    };

    Ok(Some(target))
}

fn generated_target(now: Timestamp) -> Result<SigningCa, Fault> {
    let root = RootCa::generate(now).map_err(internal)?;
    Ok(SigningCa { is_new: true, ..SigningCa::new(&root.certificate_pem(), root.key_pem(), &[])? })
}

fn supplied_target(
    cluster: &Cluster,
    spec: &ClusterSpec,
    supplied: &SuppliedCa,
    now: Timestamp,
) -> Result<SigningCa, Fault> {
    let invalid = |field, error: pki::CaError| Fault::invalid(field, error.to_string());
    let certificate =
        CaCertificate::from_pem(&supplied.certificate).map_err(|error| match error {
            pki::CaError::Pem => invalid("--ca-cert", error)
                .hint("pass only the certificate that signs, without the CAs above it or its key"),
            _ => invalid("--ca-cert", error),
        })?;
    let pem = certificate.pem();

    let trusted = trusted_cas(cluster)?;
    let known = trusted.iter().find(|it| it.certificate == pem);
    if known.is_none() {
        certificate.check_lifetime(now).map_err(|error| invalid("--ca-cert", error))?;
    }

    if !supplied.key.0.is_empty() {
        let root = RootCa::from_pem(&pem, &supplied.key.0).map_err(|it| invalid("--ca-key", it))?;
        let target = SigningCa::new(&pem, root.key_pem(), &spec.external_cas)?;
        let mut added =
            spec.external_cas.iter().filter(|it| !cluster.spec.external_cas.contains(it));
        return match added.find(|it| !target.uses(it)) {
            Some(unused) => {
                let message = format!("{} would not be used with this key", unused.url);
                Err(Fault::invalid("--external-ca", message)
                    .hint("leave it out, or leave out --ca-key"))
            }
            None => Ok(target),
        };
    }
    let external = SigningCa::new(&pem, "", &spec.external_cas)?;
    if !external.urls.is_empty() {
        return Ok(external);
    }

    // This lets a user return to a generated CA, whose key only the cluster has.
    match known.filter(|it| !it.key.0.is_empty()) {
        Some(known) => SigningCa::new(&pem, &known.key.0, &[]),
        None => {
            Err(Fault::invalid("--ca-cert", "also pass --ca-key, or --external-ca for this CA"))
        }
    }
}

/// Returns every CA from which a node may have its certificate, with the one that signs first.
fn trusted_cas(cluster: &Cluster) -> Result<Vec<OutgoingCa>, Fault> {
    let external = &cluster.spec.external_cas;
    let mut candidates = vec![
        SigningCa::from_cluster(cluster)?.to_outgoing(),
        SigningCa::new(&cluster.ca_certificate, &cluster.ca_key, external)?.to_outgoing(),
    ];
    if let Some(next) = &cluster.ca_rotation {
        candidates.push(SigningCa::new(&next.certificate, &next.key, external)?.to_outgoing());
        candidates.extend(next.outgoing.iter().cloned());
    }

    let mut all: Vec<OutgoingCa> = Vec::new();
    for ca in candidates {
        if all.iter().all(|it| it.certificate != ca.certificate) {
            all.push(ca);
        }
    }
    Ok(all)
}

/// Cross-signing needs only one phase.
fn can_cross_sign(cluster: &Cluster, target: &SigningCa) -> Result<bool, Fault> {
    let current = SigningCa::new(&cluster.ca_certificate, &cluster.ca_key, &[])?;
    let is_generated = current.certificate.is_generated() && !current.is_external();
    Ok(target.is_new && is_generated && cluster.ca_phase().is_none())
}

impl SigningCa {
    /// Returns the change that starts a rotation to this CA, or `None` if the cluster already has
    /// it or is rotating to it. `id` must be unique.
    pub(crate) fn begin_rotation(
        &self,
        cluster: &Cluster,
        id: base::Id,
        now: Timestamp,
    ) -> Result<Option<Change>, Fault> {
        let (certificate, key) = match &cluster.ca_rotation {
            Some(next) => (&next.certificate, &next.key),
            None => (&cluster.ca_certificate, &cluster.ca_key),
        };
        let mut next = self.to_rotation()?;
        if *certificate == next.certificate && key.is_empty() == next.key.is_empty() {
            return Ok(None);
        }

        if can_cross_sign(cluster, self)? {
            let old = RootCa::from_pem(&cluster.ca_certificate, &cluster.ca_key);
            let new = RootCa::from_pem(&next.certificate, &next.key).map_err(internal)?;
            next.cross_signed = old.and_then(|old| old.cross_sign(&new, now)).map_err(internal)?;
            let both = cluster.ca_certificate.clone() + &next.certificate;
            next.trust_both = trust_digest(&both).map_err(internal)?;
        } else {
            next.phase = Some(CaPhase::Trust);
            next.trust_both = id.to_string();
            next.outgoing = trusted_cas(cluster)?;
            next.outgoing.retain(|it| it.certificate != next.certificate);
        }

        if next.outgoing.len() >= TRUSTED_CAS_MAX {
            let message =
                format!("nodes already trust {TRUSTED_CAS_MAX} CAs from unfinished rotations");
            return Err(refusal(message).hint("bring back or remove the nodes that are down"));
        }
        Ok(Some(Change::BeginCaRotation(Box::new(next))))
    }

    fn to_rotation(&self) -> Result<CaRotation, Fault> {
        let token = || -> Result<String, Fault> {
            let drawn = JoinToken::generate(self.certificate.digest());
            let drawn =
                drawn.map_err(|error| Fault::new(ErrorCode::Internal, error.to_string()))?;
            Ok(drawn.text().to_string())
        };

        let certificate = self.certificate.pem();
        Ok(CaRotation {
            key: self.key.0.clone(),
            cross_signed: String::new(),
            worker_token: token()?,
            manager_token: token()?,
            trust_both: String::new(),
            trust: trust_digest(&certificate).map_err(internal)?,
            phase: None,
            outgoing: Vec::new(),
            certificate,
        })
    }
}

/// Returns the two changes that give a cluster a generated CA at once, which locks out all its
/// nodes. The API must make the first, and the cluster decider the second.
pub fn replace_ca(now: Timestamp) -> Result<[Change; 2], Fault> {
    let next = generated_target(now)?.to_rotation()?;
    let trust = next.awaited_trust();
    Ok([Change::BeginCaRotation(Box::new(next)), Change::FinishCaRotation { trust }])
}

/// Returns the external CAs to store if `wanted` comes without a new CA, and a warning if the
/// cluster won't use one of them.
pub(crate) fn decide_external_cas(
    cluster: &Cluster,
    wanted: Vec<ExternalCa>,
) -> Result<(Vec<ExternalCa>, Option<String>), Fault> {
    let known = &cluster.spec.external_cas;
    if wanted == *known {
        return Ok((wanted, None));
    }

    let current = SigningCa::new(&cluster.ca_certificate, &cluster.ca_key, &wanted)?;
    let next = cluster.ca_rotation.as_ref();
    let next =
        next.map(|next| SigningCa::new(&next.certificate, &next.key, &wanted)).transpose()?;
    let last = next.as_ref().unwrap_or(&current);
    let is_used = |external: &ExternalCa| current.uses(external) || last.uses(external);

    // Older clients don't know this setting, and leave it out.
    if wanted.is_empty() {
        return Ok((known.iter().filter(|it| is_used(it)).cloned().collect(), None));
    }
    if last.key.0.is_empty() && last.urls.is_empty() {
        let message =
            "at least one must be for the cluster's CA, because the managers lack its key";
        let hint = match next {
            Some(_) => "during a rotation, repeat `shoal swarm ca --rotate` with the new servers",
            None => "leave out cacert",
        };
        return Err(Fault::invalid("--external-ca", message).hint(hint));
    }

    let warning = wanted.iter().find(|it| !is_used(it)).map(ExternalCa::unused_warning);
    Ok((wanted, warning))
}

fn refusal(message: String) -> Fault {
    Fault::new(ErrorCode::FailedPrecondition, message)
}

#[cfg(test)]
#[path = "rotation_tests.rs"]
mod tests;
