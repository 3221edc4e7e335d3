//! Reads the parts of Traefik's dynamic configuration file that affect services' routes.

use std::collections::BTreeMap;

use super::config::{Config, Options};
use super::middlewares::{self, MiddlewareDefinition};
use super::reader::Reader;
use crate::Labels;
use crate::web::{WebRoute, WebSpec};

#[derive(Clone, Debug, Default)]
pub struct TraefikFile {
    /// `false` if the cluster has no such file.
    pub is_loaded: bool,
    /// The names end with `@file`.
    pub middlewares: BTreeMap<String, MiddlewareDefinition>,
    /// By name in lower case. An error says why Shoal can't enforce the options.
    pub tls_options: BTreeMap<String, Result<TlsOptions, String>>,
    /// Blocked routes, which keep the requests of the file's routers from reaching other routers.
    pub routes: Vec<WebRoute>,
}

#[derive(Clone, Debug, Default)]
pub struct TlsOptions {
    pub requires_tls13: bool,
    /// In PEM format.
    pub client_ca: Option<String>,
}

impl TraefikFile {
    /// Ends each item of a list, so that items can contain commas.
    pub const ITEM_END: char = '\0';

    /// Takes the file's values under the keys that they would have as labels.
    #[must_use]
    pub fn from_labels(labels: &Labels) -> Self {
        let mut spec = WebSpec::default();
        let config = Config::read(labels, &mut spec);
        super::add_routers(&config, &mut spec);
        spec.block_all();
        spec.routes.append(&mut spec.hostless);

        let all: Options<'_> =
            labels.iter().map(|(key, value)| (key.to_ascii_lowercase(), value.as_str())).collect();
        let tls = Reader::new(&all, "traefik.tls.options").unread;
        let mut tls_options = BTreeMap::new();
        for name in tls.keys().filter_map(|key| key.split('.').next()) {
            tls_options.entry(name.to_owned()).or_insert_with(|| read_tls(Reader::new(&tls, name)));
        }
        Self {
            is_loaded: true,
            middlewares: middlewares::read_all(&config, "@file"),
            tls_options,
            routes: spec.routes,
        }
    }
}

fn read_tls(mut options: Reader<'_>) -> Result<TlsOptions, String> {
    let requires_tls13 = options.text("minversion") == Some("VersionTLS13");
    let cas = options.list("clientauth.cafiles");
    let is_inline = !cas.is_empty() && cas.iter().all(|it| it.contains("BEGIN CERTIFICATE"));
    let client_ca = match options.text("clientauth.clientauthtype") {
        None | Some("NoClientCert") if cas.is_empty() => None,
        None | Some("RequireAndVerifyClientCert") if is_inline => Some(cas.join("\n")),
        _ => {
            let fix = "use RequireAndVerifyClientCert, with the certificates' text in caFiles";
            return Err(format!("this clientAuth is not supported: {fix}"));
        }
    };

    let is_harmless = |key: &str| super::harmless::is_listed(super::harmless::TLS_OPTIONS, key);
    match options.unread.keys().find(|key| !is_harmless(key)) {
        Some(key) => Err(format!("{key} is not supported")),
        None => Ok(TlsOptions { requires_tls13, client_ca }),
    }
}
