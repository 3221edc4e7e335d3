//! The fuzz target for the certificates and keys of CAs, and the certificates that they return.

use base::{Id, Millis, Timestamp};
use pki::{CaCertificate, CertificateRole, CertificateSubject, NodeKey, RootCa};

const NOW: Timestamp = Timestamp(1_795_000_000_000);

/// The input is a certificate and a key in DER, after one byte that says where they meet. Mutations
/// of PEM text would rarely get past its decoder.
pub(crate) fn supplied(bytes: &[u8]) {
    let Some((length, rest)) = bytes.split_first() else { return };
    let (certificate, key) = rest.split_at(rest.len().saturating_sub(usize::from(*length)));
    let certificate = pem::encode(&pem::Pem::new("CERTIFICATE", certificate));
    let key = pem::encode(&pem::Pem::new("PRIVATE KEY", key));

    let Ok(parsed) = CaCertificate::from_pem(&certificate) else { return };
    assert_eq!(CaCertificate::from_pem(&parsed.pem()).ok().as_ref(), Some(&parsed));
    let Ok(root) = RootCa::from_pem(&certificate, &key) else { return };

    let id = Id::from_u128(1).expect("a small number is an ID");
    let subject = CertificateSubject { node: id, role: CertificateRole::Worker, cluster: id };
    let request = NodeKey::generate().and_then(|key| key.signing_request());
    let request = request.expect("the system has entropy");
    if let Ok(issued) = root.issue(&request, &subject, Millis::from_secs(7_200), NOW) {
        drop(parsed.check_issued(&issued.chain_pem, &request, &subject, NOW));
    }
    assert!(parsed.check_issued(&certificate, &request, &subject, NOW).is_err());
}

pub(crate) fn seed() -> Vec<u8> {
    let root = RootCa::generate(NOW).expect("the system has entropy");
    let der = |text: &str| pem::parse(text).expect("a generated CA is PEM").into_contents();
    let key = der(root.key_pem());
    let length = u8::try_from(key.len()).expect("a P-256 key is short");
    [vec![length], der(&root.certificate_pem()), key].concat()
}
