//! Creates CAs with OpenSSL, as a company would, and serves them with cfssl.

use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Result, ensure};
use serde_json::json;

use crate::command::tool;
use crate::{Host, LONG, SHORT, eventually};

/// The commands that write a key, in each format that a CA's key comes in.
pub const RSA_PKCS1: &str = "genrsa -traditional";
pub const P384_SEC1: &str = "ecparam -genkey -name secp384r1";
pub const P256_PKCS8: &str = "genpkey -algorithm ec -pkeyopt ec_paramgen_curve:P-256";

/// The usages that a node's certificate needs, in cfssl's terms.
pub const NODE_USAGES: &[&str] = &["digital signature", "server auth", "client auth"];

const CA_EXTENSIONS: &str =
    "-addext basicConstraints=critical,CA:TRUE -addext keyUsage=critical,keyCertSign";

/// The paths of a certificate and its key.
pub struct KeyPair {
    pub certificate: String,
    pub key: String,
}

impl KeyPair {
    /// Creates a CA that is valid for a year. Without a `parent`, it is a root.
    pub fn ca(path: &Path, key_command: &str, parent: Option<&Self>) -> Result<Self> {
        Self::create(path, key_command, &format!("-days 365 {CA_EXTENSIONS}"), parent)
    }

    pub fn create(
        path: &Path,
        key_command: &str,
        options: &str,
        parent: Option<&Self>,
    ) -> Result<Self> {
        let name = path.file_name().unwrap().display();
        let certificate = format!("{}.pem", path.display());
        let key = format!("{}.key", path.display());
        let signer = parent.map(|it| format!("-CA {} -CAkey {}", it.certificate, it.key));

        openssl(&format!("{key_command} -out {key}"))?;
        // Active Directory's CAs repeat an attribute in their names.
        openssl(&format!(
            "req -x509 -config /dev/null -key {key} -out {certificate} \
             -subj /DC=test/DC=corp/CN={name} {options} {}",
            signer.unwrap_or_default()
        ))?;
        Ok(Self { certificate, key })
    }

    /// Returns the options of `swarm ca --rotate` that give this CA to the managers.
    pub fn options(&self) -> String {
        format!("--ca-cert {} --ca-key {}", self.certificate, self.key)
    }

    /// Fails unless OpenSSL finds the host's certificate to be from this CA, and the host trusts no
    /// other.
    pub fn check_node(&self, host: &Host) -> Result<()> {
        let dir = host.data_dir().join("swarm/certificates");
        let dir = dir.display();
        openssl(&format!("verify -partial_chain -CAfile {} {dir}/node.crt", self.certificate))?;

        let trusted = std::fs::read_to_string(format!("{dir}/ca.crt"))?;
        let own = std::fs::read_to_string(&self.certificate)?;
        ensure!(
            trusted.split_whitespace().eq(own.split_whitespace()),
            "{} trusts {trusted}",
            host.name()
        );
        Ok(())
    }
}

pub fn openssl(line: &str) -> Result<String> {
    tool("openssl", &line.split_whitespace().collect::<Vec<_>>())
}

/// Waits until the rotation is over, and `count` nodes are ready.
pub fn wait_for_rotation(manager: &Host, count: usize) {
    eventually("the end of the CA rotation", LONG, || {
        let rotates = manager.run("info --format {{.Swarm.Cluster.RootRotationInProgress}}")?;
        let nodes = manager.run("node ls --format {{.Status}}/{{.TLSStatus}}")?;
        let ready = nodes.lines().filter(|line| *line == "Ready/Ready").count();
        ensure!(rotates.trim() == "false" && ready == count, "{rotates}{nodes}");
        Ok(true)
    })
    .unwrap();
}

/// A cfssl server, which stops when this is dropped.
pub struct Cfssl {
    process: Child,
    /// The value for `--external-ca`.
    pub spec: String,
}

impl Cfssl {
    /// Signs for 24 hours with these usages. `options` are added to `cfssl serve`.
    pub fn start(host: &Host, ca: &KeyPair, usages: &[&str], options: &[&str]) -> Result<Self> {
        let address = host.address();
        let names = format!("-days 2 -addext subjectAltName=IP:{address}");
        let server = KeyPair::create(&host.folder().join("cfssl"), P256_PKCS8, &names, Some(ca))?;
        let config = host.folder().join("cfssl.json");
        let profile = json!({ "signing": { "default": { "expiry": "24h", "usages": usages } } });
        std::fs::write(&config, profile.to_string())?;

        // cfssl can't read a key that starts with its curve's parameters.
        let key = format!("{}.pkcs8", ca.key);
        openssl(&format!("pkey -in {} -out {key}", ca.key))?;

        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", host.netns().display()));
        command
            .args([testkit::servers::CFSSL, "serve", "-address", address, "-config"])
            .arg(config);
        command.args(["-ca", &ca.certificate, "-ca-key", &key]).args(options);
        command.args(["-tls-cert", &server.certificate, "-tls-key", &server.key]);
        let process = command.stdin(Stdio::null()).stderr(Stdio::null()).spawn()?;

        let spec = format!("protocol=cfssl,url=https://{address}:8888/api/v1/cfssl/sign");
        let started = Self { process, spec };
        eventually("cfssl", SHORT, || Ok(host.inside("ss", &["-Hltn"])?.ok()?.contains(":8888")))?;
        Ok(started)
    }
}

impl Drop for Cfssl {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}
