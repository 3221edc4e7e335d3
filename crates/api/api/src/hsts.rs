//! Decides whether the shared dashboard sends `Strict-Transport-Security`.
//!
//! A browser that has seen this header no longer lets its user accept an unknown certificate, so it
//! is only sent with a certificate that every browser trusts. The node's CA store can't tell which
//! those are, because administrators add their private CAs to it. The issuer decides instead.

use http::HeaderValue;
use manager::ClusterApi;

/// 180 days. It leaves out subdomains, which may belong to services without HTTPS.
const POLICY: HeaderValue = HeaderValue::from_static("max-age=15552000");

/// The production ACME servers of public CAs. Their staging servers issue untrusted certificates.
const PUBLIC_ACME_HOSTS: [&str; 5] = [
    "acme-v02.api.letsencrypt.org",
    "acme.zerossl.com",
    "dv.acme-v02.api.pki.goog",
    "acme.ssl.com",
    "acme-api.actalis.com",
];

/// Returns the header's value for the certificate that the proxy serves at the API's host name.
pub(crate) fn policy(cluster: &ClusterApi) -> Option<HeaderValue> {
    let view = cluster.snapshot();
    let name = view.web_settings().api_name?;
    let served = cluster.web_plan(&view).served_certificate(&view, &name)?;
    is_publicly_trusted(&served.current.issuer).then_some(POLICY)
}

/// `issuer` is that of an [`types::IssuedPair`].
fn is_publicly_trusted(issuer: &str) -> bool {
    let url = issuer.parse::<http::Uri>().ok().filter(|url| url.scheme_str() == Some("https"));
    let host = url.as_ref().and_then(http::Uri::authority).map(http::uri::Authority::as_str);
    host.is_some_and(|host| PUBLIC_ACME_HOSTS.iter().any(|it| it.eq_ignore_ascii_case(host)))
}

#[cfg(test)]
mod tests {
    use types::{ClusterSpec, IssuedPair};

    use super::*;

    #[test]
    fn the_default_ca_is_publicly_trusted() {
        let urls = ClusterSpec::default().web_settings().acme_urls;
        assert!(is_publicly_trusted(&urls[0]));
        assert!(is_publicly_trusted("https://acme.zerossl.com/v2/DV90"));
    }

    #[test]
    fn private_and_staging_cas_are_not_publicly_trusted() {
        for issuer in [
            "",
            IssuedPair::CLUSTER,
            IssuedPair::SECRET,
            IssuedPair::IMPORTED,
            "https://acme-staging-v02.api.letsencrypt.org/directory",
            "https://ca.internal/acme-v02.api.letsencrypt.org/directory",
            "https://acme-v02.api.letsencrypt.org.ca.internal/directory",
            "https://acme-v02.api.letsencrypt.org@ca.internal/directory",
        ] {
            assert!(!is_publicly_trusted(issuer), "{issuer}");
        }
    }
}
