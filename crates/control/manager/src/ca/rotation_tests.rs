//! Tests which rotation a request starts, and what becomes of the external CAs.

use base::Id;

use super::*;

const NOW: Timestamp = Timestamp(1_795_000_000_000);

fn cluster() -> Cluster {
    let root = RootCa::generate(NOW).unwrap();
    let known = Cluster::clone(testkit::fixture("node a ready").view.cluster().unwrap());
    Cluster { ca_certificate: root.certificate_pem(), ca_key: root.key_pem().into(), ..known }
}

fn company_ca() -> SuppliedCa {
    let (certificate, key) = pki::web::generate_ca("company", NOW).unwrap();
    SuppliedCa { certificate, key: RedactedString(key) }
}

fn without_key(certificate: &str) -> SuppliedCa {
    SuppliedCa { certificate: certificate.to_owned(), ..SuppliedCa::default() }
}

fn server(url: &str, certificate: &str) -> ExternalCa {
    ExternalCa { url: url.into(), ca_certificate: certificate.into(), ..ExternalCa::default() }
}

/// Returns `false` if no rotation was needed. Without `supplied`, the new CA is generated.
fn rotate(
    cluster: &mut Cluster,
    supplied: Option<&SuppliedCa>,
    external_cas: &[ExternalCa],
) -> Result<bool, Fault> {
    let spec = ClusterSpec { external_cas: external_cas.to_vec(), ..cluster.spec.clone() };
    let target = match supplied {
        Some(supplied) => supplied_target(cluster, &spec, supplied, NOW)?,
        None => generated_target(NOW)?,
    };
    let change = target.begin_rotation(cluster, Id::from_u128(1).unwrap(), NOW)?;

    cluster.spec = spec;
    let Some(Change::BeginCaRotation(next)) = change else { return Ok(false) };
    cluster.ca_rotation = Some(next);
    Ok(true)
}

fn finish(cluster: &mut Cluster) {
    while cluster.ca_rotation.is_some() {
        cluster.advance_ca_rotation();
    }
}

fn signing_urls(cluster: &Cluster) -> Vec<String> {
    SigningCa::from_cluster(cluster).unwrap().urls
}

#[test]
fn only_a_rotation_between_generated_cas_is_cross_signed() {
    let mut cluster = cluster();
    let company = company_ca();

    for (supplied, is_staged) in
        [(None, false), (Some(&company), true), (None, true), (None, false)]
    {
        assert!(rotate(&mut cluster, supplied, &[]).unwrap());
        assert_eq!(cluster.ca_phase().is_some(), is_staged);
        assert_eq!(cluster.ca_rotation.as_ref().unwrap().cross_signed.is_empty(), is_staged);
        finish(&mut cluster);
    }
}

#[test]
fn repeating_a_request_starts_no_rotation() {
    let mut cluster = cluster();
    let company = company_ca();

    assert!(rotate(&mut cluster, Some(&company), &[]).unwrap());
    assert!(!rotate(&mut cluster, Some(&company), &[]).unwrap());
    finish(&mut cluster);
    assert!(!rotate(&mut cluster, Some(&company), &[]).unwrap());
}

#[test]
fn a_rotation_can_return_to_a_generated_ca_until_nodes_drop_it() {
    for phases in 0..3 {
        let mut cluster = cluster();
        let before = cluster.clone();
        rotate(&mut cluster, Some(&company_ca()), &[]).unwrap();
        (0..phases).for_each(|_| cluster.advance_ca_rotation());

        let returned = rotate(&mut cluster, Some(&without_key(&before.ca_certificate)), &[]);
        assert_eq!(returned.is_ok(), phases < 2);
        if returned.is_ok() {
            assert_eq!(cluster.trusted_cas().matches("BEGIN").count(), 2);
            finish(&mut cluster);
            assert_eq!(cluster.trusted_cas(), before.ca_certificate);
            assert_eq!(cluster.ca_key, before.ca_key);
        }
    }
}

#[test]
fn unfinished_rotations_stay_trusted_up_to_a_limit() {
    let mut cluster = cluster();
    rotate(&mut cluster, None, &[]).unwrap();

    for count in 3..=TRUSTED_CAS_MAX {
        rotate(&mut cluster, Some(&company_ca()), &[]).unwrap();
        assert_eq!(cluster.trusted_cas().matches("BEGIN").count(), count);
    }
    assert!(rotate(&mut cluster, None, &[]).is_err());
}

#[test]
fn an_external_ca_keeps_signing_until_every_node_trusts_the_next() {
    let mut cluster = cluster();
    let [old, new] = [company_ca(), company_ca()].map(|it| without_key(&it.certificate));
    rotate(&mut cluster, Some(&old), &[server("old", &old.certificate)]).unwrap();
    assert!(signing_urls(&cluster).is_empty());
    finish(&mut cluster);
    assert_eq!(cluster.ca_key, "");

    rotate(&mut cluster, Some(&new), &[server("new", &new.certificate)]).unwrap();
    assert_eq!(signing_urls(&cluster), ["old"]);
    cluster.advance_ca_rotation();
    assert_eq!(signing_urls(&cluster), ["new"]);
}

#[test]
fn a_restore_can_use_the_previous_key_only_while_nodes_renew() {
    let mut cluster = cluster();
    let key = cluster.ca_key.clone();
    let new = without_key(&company_ca().certificate);
    rotate(&mut cluster, Some(&new), &[server("new", "")]).unwrap();

    for expected in [None, Some(key), None] {
        assert_eq!(SigningCa::fallback(&cluster).map(|it| it.key.0), expected);
        cluster.advance_ca_rotation();
    }
}

#[test]
fn an_update_cannot_leave_the_cluster_without_a_signer() {
    let mut cluster = cluster();
    let own = [server("own", &cluster.ca_certificate)];
    assert!(decide_external_cas(&cluster, own.to_vec()).unwrap().1.is_some());

    let company = without_key(&company_ca().certificate);
    let used = vec![server("used", &company.certificate)];
    rotate(&mut cluster, Some(&company), &used).unwrap();
    for _ in 0..2 {
        assert_eq!(decide_external_cas(&cluster, Vec::new()).unwrap(), (used.clone(), None));
        assert_eq!(decide_external_cas(&cluster, own.to_vec()).unwrap_err().field, "--external-ca");
        assert_eq!(decide_external_cas(&cluster, vec![server("moved", "")]).unwrap().1, None);
        finish(&mut cluster);
    }
}

#[test]
fn the_key_of_a_lost_external_ca_signs_at_once() {
    let mut cluster = cluster();
    let company = company_ca();
    let external = without_key(&company.certificate);
    rotate(&mut cluster, Some(&external), &[server("lost", &company.certificate)]).unwrap();
    finish(&mut cluster);

    assert!(rotate(&mut cluster, Some(&company), &[]).unwrap());
    assert!(!SigningCa::from_cluster(&cluster).unwrap().is_external());
}
