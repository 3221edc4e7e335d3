//! Tests a cluster whose certificates come from cfssl.

use std::path::Path;

use integration::steps::backups::{backup, restore};
use integration::steps::cli::run;
use integration::steps::own_ca::{Cfssl, KeyPair, NODE_USAGES, P384_SEC1, wait_for_rotation};
use integration::{Host, LONG, Lab, booted, eventually};

/// A manager, a worker, a host in no cluster, and a client for cfssl.
fn lab() -> Option<(Lab, KeyPair)> {
    if !Path::new(testkit::servers::CFSSL).exists() {
        testkit::skip(testkit::servers::MISSING);
        return None;
    }

    let mut lab = booted(3).unwrap();
    lab.add_client().unwrap();
    run(lab.host(1), &format!("swarm init --advertise-addr {}", lab.host(1).address()));
    lab.host(2).join(lab.host(1), "worker").unwrap();
    let ca = KeyPair::ca(&lab.folder().join("company"), P384_SEC1, None).unwrap();
    Some((lab, ca))
}

fn rotation(ca: &KeyPair, server: &Cfssl) -> String {
    format!("swarm ca --rotate -q --ca-cert {} --external-ca {}", ca.certificate, server.spec)
}

fn failure(host: &Host, line: &str) -> String {
    host.attempt(line).unwrap().failure().unwrap()
}

#[test]
fn nodes_join_through_cfssl_and_the_cluster_leaves_it_while_it_is_down() {
    let Some((lab, ca)) = lab() else { return };
    let [manager, _, late] = [1, 2, 3].map(|number| lab.host(number));
    let generated = run(manager, "swarm ca");

    let wrong =
        Cfssl::start(lab.client(), &ca, &["digital signature", "server auth"], &[]).unwrap();
    assert!(failure(manager, &rotation(&ca, &wrong)).contains("client auth"));
    assert_eq!(run(manager, "swarm ca"), generated);
    drop(wrong);

    // This server only accepts nodes of the cluster. The first URL is dead.
    let clients = lab.folder().join("clients.pem");
    let company = std::fs::read_to_string(&ca.certificate).unwrap();
    std::fs::write(&clients, format!("{generated}\n{company}")).unwrap();
    let options = ["-mutual-tls-ca", clients.to_str().unwrap()];
    let server = Cfssl::start(lab.client(), &ca, NODE_USAGES, &options).unwrap();
    let dead = format!("--external-ca {} --external-ca", server.spec.replace("8888", "1"));
    let line = rotation(&ca, &server).replace("--external-ca", &dead);
    manager.docker(lab.folder(), &line.split(' ').collect::<Vec<_>>()).unwrap().ok().unwrap();

    run(manager, &format!("swarm update --external-ca {}", server.spec));
    run(manager, "swarm update --task-history-limit 3");
    late.join(manager, "worker").unwrap();
    for host in lab.hosts() {
        ca.check_node(host).unwrap();
    }
    assert!(!manager.attempt("status").unwrap().out.contains("certificate"));
    run(late, "swarm leave");
    run(manager, "node rm --force h3");

    drop(server);
    let refused = late.join(manager, "worker").unwrap_err().to_string();
    assert!(refused.contains("the external CA at https://"), "{refused}");
    assert!(failure(manager, "node promote h2").contains("the external CA at https://"));
    assert_eq!(run(manager, "node ls -q --filter role=worker").lines().count(), 1);
    let status = manager.attempt("status").unwrap().out;
    assert!(status.contains("the first certificate to expire"), "{status}");

    run(manager, "swarm ca --rotate -q");
    late.join(manager, "worker").unwrap();
    wait_for_rotation(manager, 3);
    assert!(!manager.attempt("status").unwrap().out.contains("external CA"));
}

#[test]
fn certificates_are_renewed_and_a_backup_is_restored_with_cfssl() {
    let Some((lab, ca)) = lab() else { return };
    let [manager, worker, spare] = [1, 2, 3].map(|number| lab.host(number));
    let server = Cfssl::start(lab.client(), &ca, NODE_USAGES, &[]).unwrap();
    run(manager, &rotation(&ca, &server));

    // cfssl's certificates last a day, whatever the cluster's settings say.
    let expires = run(manager, "node inspect --format {{.CertificateExpiresAt}} h2");
    assert!(expires < (pki::wall_now() + base::Millis::from_secs(86_400)).to_string(), "{expires}");
    worker.stop().unwrap();
    worker.set_clock_offset("+22h");
    let certificate = || std::fs::read(worker.data_dir().join("swarm/certificates/node.crt"));
    let old = certificate().unwrap();
    worker.start().unwrap();
    eventually("a new certificate", LONG, || Ok(certificate()? != old)).unwrap();

    backup(&lab, manager);
    manager.kill().unwrap();
    restore(&lab, spare).ok().unwrap();
    ca.check_node(spare).unwrap();
    run(spare, "swarm leave --force");

    drop(server);
    assert!(restore(&lab, spare).failure().unwrap().contains("--ca-key"));
    assert_eq!(run(spare, "info --format {{.Swarm.LocalNodeState}}"), "inactive");
    let dir = lab.folder().display();
    let line = format!(
        "swarm restore --advertise-addr {} --key-file {dir}/key {dir}/file",
        spare.address()
    );
    run(spare, &format!("{line} --rehearsal"));
    run(spare, "swarm leave --force");
    run(spare, &format!("{line} --ca-key {}", ca.key));
    run(worker, &format!("swarm rejoin {}", spare.address()));
}
