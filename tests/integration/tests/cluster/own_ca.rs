//! Tests rotations to and from a CA whose certificate and key a user supplies.

use integration::steps::cli::{run, save_as_windows};
use integration::steps::own_ca::{
    KeyPair, P256_PKCS8, P384_SEC1, RSA_PKCS1, openssl, wait_for_rotation,
};
use integration::{Host, LONG, Lab, booted, eventually, joined};

fn phase(manager: &Host) -> anyhow::Result<String> {
    let swarm = manager.shoal(&["info", "--format", "{{json .Swarm.Cluster}}"])?.json()?;
    anyhow::ensure!(swarm.is_object(), "no cluster");
    Ok(swarm["RootRotationPhase"].as_str().unwrap_or_default().to_owned())
}

fn one_node() -> Lab {
    let lab = booted(1).unwrap();
    run(lab.host(1), &format!("swarm init --advertise-addr {}", lab.host(1).address()));
    lab
}

#[test]
fn a_ca_that_cannot_work_is_rejected_and_changes_nothing() {
    let lab = one_node();
    let manager = lab.host(1);
    let dir = lab.folder();
    let before = run(manager, "swarm ca");

    let good = KeyPair::ca(&dir.join("good"), P256_PKCS8, None).unwrap();
    let create = |name: &str, key: &str, options: &str| {
        KeyPair::create(&dir.join(name), key, options, None).unwrap()
    };
    let is_ca = "-addext basicConstraints=critical,CA:TRUE";
    let leaf = create("leaf", P256_PKCS8, "-days 365");
    let brief = create("brief", P256_PKCS8, &format!("-days 29 {is_ca}"));
    let weak = create("weak", "ecparam -genkey -name secp256k1", &format!("-days 365 {is_ca}"));
    let names = "-addext nameConstraints=critical,permitted;DNS:corp.test";
    let narrow = create("narrow", P256_PKCS8, &format!("-days 365 {is_ca} {names}"));

    let dir = dir.display();
    let KeyPair { certificate, key } = &good;
    openssl(&format!("pkey -in {key} -aes128 -passout pass:word -out {dir}/new.key")).unwrap();
    openssl(&format!("ec -in {key} -aes128 -passout pass:word -out {dir}/old.key")).unwrap();
    let read = |path: &str| std::fs::read_to_string(path).unwrap();
    std::fs::write(format!("{dir}/chain"), read(certificate) + &read(&brief.certificate)).unwrap();

    for (options, expected) in [
        (leaf.options(), "not a certificate authority"),
        (brief.options(), "at least 30 more days"),
        (weak.options(), "must be a P-256, P-384"),
        (narrow.options(), "nodes would reject"),
        (format!("--ca-cert {certificate}"), "also pass --ca-key"),
        (format!("--ca-cert {certificate} --ca-key {}", brief.key), "does not match"),
        (format!("--ca-cert {certificate} --ca-key {certificate}"), "exactly one private key"),
        (format!("--ca-cert {certificate} --ca-key {dir}/new.key"), "is encrypted"),
        (format!("--ca-cert {certificate} --ca-key {dir}/old.key"), "is encrypted"),
        (format!("--ca-cert {dir}/chain --ca-key {key}"), "without the CAs above it"),
        (format!("--ca-cert /dev/null --ca-key {key}"), "is empty"),
    ] {
        let error = manager.attempt(&format!("swarm ca --rotate {options}")).unwrap().failure();
        let error = error.unwrap();
        assert!(error.contains(expected), "{options}: {error}");
    }
    assert_eq!((run(manager, "swarm ca"), phase(manager).unwrap()), (before, String::new()));
}

#[test]
fn nodes_follow_an_intermediate_and_reject_the_cas_above_it() {
    let lab = booted(3).unwrap();
    let [manager, worker, late] = [1, 2, 3].map(|number| lab.host(number));
    run(manager, &format!("swarm init --advertise-addr {}", manager.address()));
    worker.join(manager, "worker").unwrap();
    let root = KeyPair::ca(&lab.folder().join("root"), P384_SEC1, None).unwrap();
    let ca = KeyPair::ca(&lab.folder().join("issuing"), RSA_PKCS1, Some(&root)).unwrap();
    let token = || run(manager, "swarm join-token -q worker");
    let before = (token(), run(manager, "swarm ca"));

    // Nothing signs with the new CA while a node that doesn't trust it is down.
    worker.kill().unwrap();
    run(manager, &format!("swarm ca --rotate -d {}", ca.options()));
    late.join(manager, "worker").unwrap();
    assert_eq!(phase(manager).unwrap(), "trust");
    assert_eq!((token(), run(manager, "swarm ca")), before);

    worker.start().unwrap();
    wait_for_rotation(manager, 3);
    assert_ne!(token(), before.0);
    let supplied = std::fs::read_to_string(&ca.certificate).unwrap();
    assert_eq!(manager.run("swarm ca").unwrap(), supplied);
    for host in lab.hosts() {
        ca.check_node(host).unwrap();
    }

    // Docker's CLI can repeat the request, which changes nothing.
    let current = token();
    let line = format!("swarm ca --rotate {}", ca.options());
    manager.docker(lab.folder(), &line.split(' ').collect::<Vec<_>>()).unwrap().ok().unwrap();
    assert_eq!(token(), current);

    // The root signs the same name and key as the node's own certificate has.
    late.stop().unwrap();
    let own = format!("{}/swarm/certificates/node", late.data_dir().display());
    let subject = openssl(&format!("x509 -in {own}.crt -noout -subject -nameopt compat")).unwrap();
    let subject = subject.trim_start_matches("subject=");
    let KeyPair { certificate, key } = root;
    openssl(&format!(
        "req -x509 -config /dev/null -key {own}.key -subj {subject} -CA {certificate} -CAkey {key} \
         -addext subjectAltName=DNS:swarm-worker -out {own}.crt"
    ))
    .unwrap();
    late.start().unwrap();
    eventually("the manager's refusal", LONG, || Ok(late.log().contains("UnknownCA"))).unwrap();
}

#[test]
fn rotations_lose_no_node_if_the_leader_dies_in_each_phase() {
    if std::env::var_os("SHOAL_LONG_TESTS").is_none() {
        return testkit::skip("it only runs with SHOAL_LONG_TESTS");
    }
    let lab = joined(3, 2).unwrap();
    let dir = lab.folder();
    let rsa = KeyPair::ca(&dir.join("rsa"), RSA_PKCS1, None).unwrap();
    let p384 = KeyPair::ca(&dir.join("p384"), P384_SEC1, None).unwrap();
    let intermediate = KeyPair::ca(&dir.join("intermediate"), P256_PKCS8, Some(&rsa)).unwrap();
    let [first, one, other] = [1, 4, 5].map(|number| lab.host(number));
    save_as_windows(p384.key.as_ref());

    for ca in [Some(&rsa), Some(&p384), Some(&intermediate), None] {
        one.kill().unwrap();
        let options = ca.map(KeyPair::options).unwrap_or_default();
        first.run(&format!("swarm ca --rotate -d {options}")).unwrap();

        // The workers take turns at being down, so that each phase waits.
        for (name, down, up) in
            [("trust", one, other), ("renew", other, one), ("retire", one, other)]
        {
            eventually(name, LONG, || {
                let status = first
                    .run(&format!("node ls --format {{{{.TLSStatus}}}} -f name={}", up.name()))?;
                Ok(phase(first)? == name && status.trim() == "Ready")
            })
            .unwrap();
            restart_leader(&lab);
            assert_eq!(phase(first).unwrap(), name);
            up.kill().unwrap();
            down.start().unwrap();
        }

        other.start().unwrap();
        wait_for_rotation(first, 5);
        for host in lab.hosts() {
            ca.map_or(Ok(()), |ca| ca.check_node(host)).unwrap();
        }
    }
}

fn restart_leader(lab: &Lab) {
    let first = lab.host(1);
    // A manager answers reads even without a leader.
    let can_write = || first.run("node update --label-add a=b h1").map(|_| true);
    eventually("a leader", LONG, can_write).unwrap();

    let name = first.leader().unwrap();
    let leader = lab.hosts().iter().find(|host| host.name() == name).unwrap();
    leader.kill().unwrap();
    leader.start().unwrap();
    eventually("the next leader", LONG, can_write).unwrap();
}
