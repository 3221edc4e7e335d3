//! Imports the certificates in Traefik's `acme.json`.
//!
//! Each name gets its own record, which is kept and renewed like one that Shoal has ordered.

use std::collections::BTreeMap;
use std::sync::Arc;

use ::web::certificates::{self, WantedCertificate};
use ::web::{AcmeFileEntry, WebPlan};
use base::Timestamp;
use pki::web::WebCertificateError;
use state::{Change, Snapshot};
use types::web::{ImportOutcome, ImportedName, parse_host};
use types::{Fault, IssuedPair, Record, RedactedString, WebCertificate};

use super::ClusterRequest;
use super::web::RECORDS_PER_WRITE;

impl ClusterRequest {
    /// An import that is interrupted can be repeated.
    pub async fn import_certificates(
        &self,
        file: &str,
        is_dry_run: bool,
    ) -> Result<Vec<ImportedName>, Fault> {
        let entries = ::web::parse_acme_file(file).map_err(|it| Fault::invalid("acme.json", it))?;

        let _writing = self.api.lock_certificates().await;
        let view = self.api.snapshot();
        let (report, changes) =
            plan_import(&view, &self.api.web_plan(&view), &entries, self.api.now());
        if changes.len() > view.web_routes_max() {
            let message =
                format!("it has more than {} names: remove unused ones", view.web_routes_max());
            return Err(Fault::invalid("acme.json", message));
        }

        if !is_dry_run {
            for batch in changes.chunks(RECORDS_PER_WRITE) {
                self.write(batch.to_vec()).await?;
            }
        }
        Ok(report)
    }
}

fn plan_import(
    view: &Snapshot,
    plan: &WebPlan,
    entries: &[AcmeFileEntry],
    now: Timestamp,
) -> (Vec<ImportedName>, Vec<Change>) {
    let mut report = Vec::new();
    let mut pairs = Vec::new();
    for entry in entries {
        match verify(entry, now) {
            Ok(pair) => pairs.push(pair),
            Err((outcome, detail)) => {
                report.push(ImportedName { name: entry.domain.clone(), outcome, detail });
            }
        }
    }

    // Of several certificates for a name, the one that expires last wins.
    pairs.sort_by_key(|pair| pair.not_after);
    let mut best = BTreeMap::new();
    for pair in &pairs {
        best.extend(pair.names.iter().filter_map(|name| Some((parse_host(name).ok()?, pair))));
    }

    let policy = plan.key_policy(view);
    let mut changes = Vec::new();
    for (name, pair) in best {
        if let Some(detail) = reason_to_keep(view, plan, &name, pair, now) {
            report.push(ImportedName { name, outcome: ImportOutcome::Kept, detail });
            continue;
        }

        let request = WantedCertificate::Acme.request(&view.web_settings());
        let blank = WebCertificate { name: name.clone(), request, ..WebCertificate::default() };
        let mut record = certificates::succeeded(&blank, policy.admit(&name, pair.clone()), now);
        // Traefik may have run on a worker, so a key for the API's name is replaced soon.
        if record.current.is_confined || record.due >= pair.not_after {
            record.due = Timestamp::ZERO;
        }
        changes.push(Change::SetRecord(Arc::new(Record::Certificate(record))));

        let detail = format!("valid until {}", pair.not_after);
        report.push(ImportedName { name, outcome: ImportOutcome::Imported, detail });
    }
    (report, changes)
}

fn reason_to_keep(
    view: &Snapshot,
    plan: &WebPlan,
    name: &str,
    new: &IssuedPair,
    now: Timestamp,
) -> Option<String> {
    let record = view.web_certificate(name)?;
    let known = &record.current;
    let has_other_source =
        plan.certificates.get(name).is_some_and(|it| *it != WantedCertificate::Acme);
    if has_other_source || known.issuer == IssuedPair::SECRET {
        return Some("it uses a secret or the cluster's CA".to_owned());
    }

    // Nothing shows that clients trust the file's CA, so a longer lifetime isn't worth the risk.
    let is_healthy = view.web_settings().acme_urls.contains(&known.issuer)
        && record.failures == 0
        && record.due > now;
    // A newer certificate with a shorter lifetime may have been ordered to replace this key.
    let is_better = known.not_after >= new.not_after
        || known.issuer != IssuedPair::IMPORTED && known.not_before >= new.not_before;
    (known.is_from_acme() && (is_healthy || is_better))
        .then(|| format!("its current certificate is valid until {}", known.not_after))
}

fn verify(entry: &AcmeFileEntry, now: Timestamp) -> Result<IssuedPair, (ImportOutcome, String)> {
    if entry.is_staging {
        return Err((ImportOutcome::Skipped, "it comes from a staging CA".to_owned()));
    }

    let names = pki::web::certified_names(&entry.pem);
    let checked = pki::web::check(&entry.pem, names.first().unwrap_or(&entry.domain), now);
    let pair = checked.map_err(|error| match error {
        WebCertificateError::WrongTime(..) => (ImportOutcome::Skipped, error.to_string()),
        _ => (ImportOutcome::Invalid, error.to_string()),
    })?;
    Ok(IssuedPair {
        issuer: IssuedPair::IMPORTED.to_owned(),
        chain: pair.chain,
        key: RedactedString(pair.key),
        not_before: pair.not_before,
        not_after: pair.not_after,
        names,
        is_confined: false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Traefik 3.7.1 wrote this with Pebble as its CA. It has an RSA key and an EC key.
    const FILE: &str = include_str!("../../tests/data/traefik-acme.json");
    const NOW: Timestamp = Timestamp(1_798_700_000_000);

    fn import(view: &mut Snapshot, file: &str, now: Timestamp) -> Vec<ImportOutcome> {
        let (report, changes) =
            plan_import(view, &WebPlan::new(view), &::web::parse_acme_file(file).unwrap(), now);
        for change in changes {
            testkit::apply(view, state::ChangeAuthor::Cluster, change);
        }
        report.iter().map(|it| it.outcome).collect()
    }

    #[test]
    fn every_name_is_imported_once_and_kept_without_a_route() {
        let mut view = testkit::fixture("node a ready").view;
        assert_eq!(import(&mut view, FILE, NOW), [ImportOutcome::Imported; 3]);
        assert_eq!(import(&mut view, FILE, NOW), [ImportOutcome::Kept; 3]);

        let policy = ::web::KeyPolicy::new(&view);
        for name in ["*.apps.example.com", "blog.example.com", "www.example.com"] {
            let record = view.web_certificate(name).unwrap();
            let due = policy.due(Some(record), "acme https://another");
            assert!(NOW < due && due < policy.removal_time(record));
        }
    }

    #[test]
    fn an_ordered_certificate_is_only_replaced_if_it_needs_renewal() {
        for (failures, expected) in [(0, ImportOutcome::Kept), (1, ImportOutcome::Imported)] {
            let mut view = testkit::fixture("node a ready").view;
            let current = IssuedPair {
                issuer: view.web_settings().acme_urls[0].clone(),
                not_after: Timestamp(NOW.0 + 2),
                ..IssuedPair::default()
            };
            let record = WebCertificate {
                name: "blog.example.com".into(),
                current,
                failures,
                due: Timestamp(NOW.0 + 1),
                ..WebCertificate::default()
            };
            let change = Change::SetRecord(Arc::new(Record::Certificate(record)));
            testkit::apply(&mut view, state::ChangeAuthor::Cluster, change);

            assert_eq!(import(&mut view, FILE, NOW)[1], expected);
        }
    }

    #[test]
    fn expired_staging_and_damaged_certificates_are_left_out() {
        let mut view = testkit::fixture("node a ready").view;
        let staging = FILE.replace("127.0.0.1:14000", "acme-staging-v02.api.letsencrypt.org");
        let damaged = FILE.replace(r#""key": ""#, r#""key": "?"#);

        assert_eq!(import(&mut view, FILE, Timestamp(2 * NOW.0)), [ImportOutcome::Skipped; 2]);
        assert_eq!(import(&mut view, &staging, NOW), [ImportOutcome::Skipped; 2]);
        assert_eq!(import(&mut view, &damaged, NOW), [ImportOutcome::Invalid; 2]);
        assert_eq!(view.web_certificates().count(), 0);
    }
}
