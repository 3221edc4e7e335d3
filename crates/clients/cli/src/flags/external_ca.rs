//! Parses `--external-ca`, as Docker does.

use std::path::Path;

use types::ExternalCa;

use super::mounts::fields;
use super::spec::environment::read_text;

/// Parses `protocol=cfssl,url=URL[,cacert=FILE]`. Any other key is kept as an option.
pub(crate) fn parse_external_ca(text: &str) -> Result<ExternalCa, String> {
    let mut ca = ExternalCa::default();
    for field in fields(text)? {
        match field.split_once('=').ok_or_else(|| format!("`{field}` must be KEY=VALUE"))? {
            ("protocol", value) => ca.protocol = value.to_ascii_lowercase(),
            ("url", value) => value.clone_into(&mut ca.url),
            ("cacert", path) => {
                let text = read_text("cacert", Path::new(path)).map_err(|error| error.message)?;
                let certificate = pki::CaCertificate::from_pem(&text);
                ca.ca_certificate = certificate.map_err(|error| format!("{path}: {error}"))?.pem();
            }
            (key, value) => drop(ca.options.insert(key.to_owned(), value.to_owned())),
        }
    }

    if ca.protocol != ExternalCa::CFSSL || ca.url.is_empty() {
        return Err("use protocol=cfssl,url=URL".to_owned());
    }
    Ok(ca)
}

/// Returns the servers, with `certificate` as the CA of those that name none.
pub(crate) fn for_certificate(servers: &[ExternalCa], certificate: &str) -> Vec<ExternalCa> {
    let mut servers = servers.to_vec();
    for server in servers.iter_mut().filter(|it| it.ca_certificate.is_empty()) {
        certificate.clone_into(&mut server.ca_certificate);
    }
    servers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_protocol_and_the_url_are_required() {
        let ca = parse_external_ca(r#"protocol=CFSSL,"url=https://ca/?a=1,2",b=c"#).unwrap();
        assert_eq!((ca.url.as_str(), ca.options["b"].as_str()), ("https://ca/?a=1,2", "c"));

        for (text, expected) in [
            ("url=https://ca", "protocol=cfssl"),
            ("protocol=cfssl", "url=URL"),
            ("protocol=acme,url=https://ca", "protocol=cfssl"),
            ("https://ca", "KEY=VALUE"),
            ("protocol=cfssl,url=https://ca,cacert=/missing", "cannot read /missing"),
        ] {
            let error = parse_external_ca(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
