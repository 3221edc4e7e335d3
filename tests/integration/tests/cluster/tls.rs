//! Checks that clients over TCP need a certificate from the administrator's CA.

use std::fs;
use std::path::Path;

use integration::{Lab, booted, program};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

/// Creates a CA and a certificate for `name` with the subject `ann`, in the files that Docker uses.
fn certify(folder: &Path, name: &str) {
    fs::create_dir_all(folder).unwrap();
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    fs::write(folder.join("ca.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
    let authority = Issuer::new(params, key);
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, "ann");
    let certificate = params.signed_by(&key, &authority).unwrap();
    fs::write(folder.join("cert.pem"), certificate.pem()).unwrap();
    fs::write(folder.join("key.pem"), key.serialize_pem()).unwrap();
}

fn ask(lab: &Lab, program: &str, certificates: &Path, args: &[&str]) -> integration::Answer {
    let folder = format!("DOCKER_CERT_PATH={}", certificates.display());
    lab.host(1).inside("env", &[&[folder.as_str(), program], args].concat()).unwrap()
}

#[test]
fn clients_over_tcp_need_a_certificate_of_the_administrators_authority() {
    let lab = booted(1).unwrap();
    let host = lab.host(1);
    let (ours, theirs) = (lab.folder().join("ours"), lab.folder().join("theirs"));
    certify(&ours, host.address());
    certify(&theirs, host.address());
    let file = |name: &str| ours.join(name).display().to_string();
    let config = lab.folder().join("shoal.toml");
    let text = format!(
        "api_addr = \"{}:2376\"\ntlscacert = {:?}\ntlscert = {:?}\ntlskey = {:?}\n",
        host.address(),
        file("ca.pem"),
        file("cert.pem"),
        file("key.pem"),
    );
    fs::write(&config, text).unwrap();
    host.stop().unwrap();
    host.start_with(&["--config", config.to_str().unwrap()]);
    host.start().unwrap();

    let url = format!("tcp://{}:2376", host.address());
    let shoal = program("shoal", "SHOAL_BIN", false).unwrap().display().to_string();
    let version = ["-H", &url, "version"];
    let answered = ask(&lab, &shoal, &ours, &version).ok().unwrap();
    assert!(answered.contains("Server: Shoal"), "{answered}");
    let create = ["-H", &url, "volume", "create", "data"];
    ask(&lab, &shoal, &ours, &create).ok().unwrap();
    let asked = r#"caller="ann" via="tls" call="POST /volumes/create" object="data""#;
    assert!(host.log().contains(asked), "{}", host.log_tail(20));
    let refused = ask(&lab, &shoal, &theirs, &version).failure().unwrap();
    assert!(refused.contains(&url), "{refused}");
    let missing = ask(&lab, &shoal, &lab.folder().join("none"), &version).failure().unwrap();
    assert!(missing.contains("ca.pem") && missing.contains("DOCKER_CERT_PATH"), "{missing}");
    // In clear nobody is answered.
    let clear = ["-sS", "--max-time", "5", &format!("http://{}:2376/_ping", host.address())];
    assert!(host.inside("curl", &clear).unwrap().failure().is_ok());
}
