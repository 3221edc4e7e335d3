//! Checks that clients over TCP need a certificate from the administrator's CA.

use std::fs;
use std::path::Path;

use integration::{Lab, booted, program};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

/// Creates a CA and a certificate for `name` with the subject `ann`, in the files that Docker uses.
pub(crate) fn create_certificates(dir: &Path, name: &str) {
    fs::create_dir_all(dir).unwrap();
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    fs::write(dir.join("ca.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
    let ca = Issuer::new(params, key);
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, "ann");
    let certificate = params.signed_by(&key, &ca).unwrap();
    fs::write(dir.join("cert.pem"), certificate.pem()).unwrap();
    fs::write(dir.join("key.pem"), key.serialize_pem()).unwrap();
}

fn ask(lab: &Lab, program: &str, certificates: &Path, args: &[&str]) -> integration::CommandOutput {
    let dir = format!("DOCKER_CERT_PATH={}", certificates.display());
    lab.host(1).inside("env", &[&[dir.as_str(), program], args].concat()).unwrap()
}

#[test]
fn clients_over_tcp_need_a_certificate_from_the_administrators_ca() {
    let lab = booted(1).unwrap();
    let host = lab.host(1);
    let ours = lab.folder().join("ours");
    let theirs = lab.folder().join("theirs");
    create_certificates(&ours, host.address());
    create_certificates(&theirs, host.address());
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
    host.set_daemon_options(&["--config", config.to_str().unwrap()]);
    host.start().unwrap();

    let url = format!("tcp://{}:2376", host.address());
    let shoal = program("shoal", "SHOAL_BIN", false).unwrap().display().to_string();
    let version = ["-H", &url, "version"];
    let responded = ask(&lab, &shoal, &ours, &version).ok().unwrap();
    assert!(responded.contains("Server: Shoal"), "{responded}");
    let create = ["-H", &url, "volume", "create", "data"];
    ask(&lab, &shoal, &ours, &create).ok().unwrap();
    let requested = r#"caller="ann" via="tls" call="POST /volumes/create" object="data""#;
    assert!(host.log().contains(requested), "{}", host.log_tail(20));
    let rejected = ask(&lab, &shoal, &theirs, &version).failure().unwrap();
    assert!(rejected.contains(&url), "{rejected}");
    let missing = ask(&lab, &shoal, &lab.folder().join("none"), &version).failure().unwrap();
    assert!(missing.contains("ca.pem") && missing.contains("DOCKER_CERT_PATH"), "{missing}");
    // Plaintext requests get no response.
    let clear = ["-sS", "--max-time", "5", &format!("http://{}:2376/_ping", host.address())];
    assert!(host.inside("curl", &clear).unwrap().failure().is_ok());
}
