//! Validates the form of the cluster's external CAs. The manager checks their certificates.

use super::validate_labels;
use crate::limits::EXTERNAL_CAS_MAX;
use crate::{ExternalCa, Fault};

const FIELD: &str = "--external-ca";
const URL_BYTES_MAX: usize = 2_048;
const CERTIFICATE_BYTES_MAX: usize = 32 * 1024;

pub(super) fn validate(all: &[ExternalCa]) -> Result<(), Fault> {
    if all.len() > EXTERNAL_CAS_MAX {
        return Err(Fault::invalid(FIELD, format!("use at most {EXTERNAL_CAS_MAX} external CAs")));
    }

    for ca in all {
        if !ca.protocol.eq_ignore_ascii_case(ExternalCa::CFSSL) {
            return Err(Fault::invalid(FIELD, "the protocol must be cfssl"));
        }
        if ca.ca_certificate.len() > CERTIFICATE_BYTES_MAX {
            return Err(Fault::invalid(FIELD, "cacert must be a single certificate"));
        }
        validate_url(&ca.url)?;
        validate_labels(FIELD, &ca.options)?;
    }
    Ok(())
}

fn validate_url(url: &str) -> Result<(), Fault> {
    let host = url.strip_prefix("https://").and_then(|rest| rest.split(['/', '?', '#']).next());
    let is_plain = url.len() <= URL_BYTES_MAX && url.bytes().all(|byte| byte.is_ascii_graphic());

    let message = match host.filter(|host| !host.is_empty() && is_plain) {
        None => "the URL must look like https://ca.example.com:8888/api/v1/cfssl/sign",
        // Every caller who may read the cluster's settings sees the URL.
        Some(host) if host.contains('@') => "the URL must not contain a user name or password",
        Some(_) => return Ok(()),
    };
    Err(Fault::invalid(FIELD, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_https_urls_without_credentials_are_accepted() {
        let ca = |url: &str| ExternalCa {
            protocol: "cfssl".into(),
            url: url.into(),
            ..ExternalCa::default()
        };
        let good = ca("https://[::1]:8888/sign?a=b@c");
        let is_valid = |all: &[ExternalCa]| validate(all).is_ok();

        assert!(is_valid(&vec![good.clone(); EXTERNAL_CAS_MAX]));
        assert!(!is_valid(&vec![good.clone(); EXTERNAL_CAS_MAX + 1]));
        assert!(!is_valid(&[ExternalCa { protocol: "acme".into(), ..good.clone() }]));
        for url in ["", "http://ca", "https://", "https:///a", "https://a:b@ca", "https://ca/\n"] {
            assert!(!is_valid(&[ca(url)]), "{url}");
        }
    }
}
