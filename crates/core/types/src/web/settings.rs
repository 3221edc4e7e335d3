//! The cluster's settings for the proxy and for certificates. They are labels on the cluster.

use super::{LabelDialect, RouteStep, parse_host};
use crate::{ClusterSpec, Fault, limits};

/// The host name under which the managers serve the API to callers with a token.
pub const API_NAME: &str = "shoal.api-name";
/// `on`: the managers serve the dashboard at the API's host name.
pub const DASHBOARD: &str = "shoal.dashboard";
/// `on`: services' Traefik labels are read.
pub const TRAEFIK_LABELS: &str = "shoal.traefik-labels";
/// The `LABEL=VALUE` pairs, separated by commas, that mark the services of the public Traefik.
pub const TRAEFIK_CONSTRAINT: &str = "shoal.traefik-constraint";
/// The config with Traefik's dynamic configuration, to which `@file` refers.
pub const TRAEFIK_FILE: &str = "shoal.traefik-file";
/// The middlewares that come first on every Traefik router, like those of an entry point.
pub const TRAEFIK_MIDDLEWARES: &str = "shoal.traefik-middlewares";
/// ACME directory URLs, separated by commas.
pub const ACME_URL: &str = "shoal.acme-url";
/// The contact address of the ACME account.
pub const ACME_EMAIL: &str = "shoal.acme-email";
/// The secrets with the keys for external account binding, as a [`PerCa`] list.
pub const ACME_EAB: &str = "shoal.acme-eab";
/// The certificate profiles to ask for, as a [`PerCa`] list.
pub const ACME_PROFILE: &str = "shoal.acme-profile";

const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WebSettings {
    pub api_name: Option<String>,
    pub has_dashboard: bool,
    /// In the order in which they are tried. There is always at least one.
    pub acme_urls: Vec<String>,
    pub acme_email: Option<String>,
    pub acme_eab: PerCa,
    pub acme_profile: PerCa,
    pub traefik_constraints: Vec<(String, String)>,
    pub traefik_file: Option<String>,
    pub traefik_middlewares: Vec<RouteStep>,
}

/// Entries of the form `[CA=]VALUE`, separated by commas. A CA is given by its directory's URL or
/// host, and an entry without one applies to all other CAs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PerCa(pub String);

impl PerCa {
    pub fn entries(&self) -> impl Iterator<Item = (&str, &str)> {
        let entries = self.0.split(',').map(str::trim).filter(|it| !it.is_empty());
        entries.map(|entry| entry.rsplit_once('=').unwrap_or(("", entry)))
    }

    #[must_use]
    pub fn get(&self, directory: &str) -> Option<&str> {
        let own = self.entries().find(|(ca, _)| is_same_ca(ca, directory));
        own.or_else(|| self.entries().find(|(ca, _)| ca.is_empty())).map(|(_, value)| value)
    }

    /// The message doesn't quote the value, in case someone has passed the key itself.
    fn problem(&self, urls: &[String]) -> Option<String> {
        let is_valid = self.entries().all(|(ca, value)| {
            !value.is_empty() && (ca.is_empty() || urls.iter().any(|url| is_same_ca(ca, url)))
        });
        (!is_valid).then(|| "use NAME or CA=NAME, where CA is a host in --acme-url".to_owned())
    }
}

fn is_same_ca(ca: &str, directory: &str) -> bool {
    let authority = directory.split('/').nth(2).unwrap_or(directory);
    ca == directory || ca == authority || authority.split(':').next() == Some(ca)
}

impl ClusterSpec {
    #[must_use]
    pub fn web_settings(&self) -> WebSettings {
        let urls = self.labels.get(ACME_URL).map_or(LETS_ENCRYPT, String::as_str);
        let constraints = self.labels.get(TRAEFIK_CONSTRAINT).and_then(|it| parse_constraints(it));
        let middlewares = self.labels.get(TRAEFIK_MIDDLEWARES).map_or("", String::as_str);
        WebSettings {
            api_name: self.labels.get(API_NAME).and_then(|name| parse_host(name).ok()),
            has_dashboard: self.labels.get(DASHBOARD).is_some_and(|value| value == "on"),
            acme_urls: urls.split(',').map(|url| url.trim().to_owned()).collect(),
            acme_email: self.labels.get(ACME_EMAIL).cloned(),
            acme_eab: PerCa(self.labels.get(ACME_EAB).cloned().unwrap_or_default()),
            acme_profile: PerCa(self.labels.get(ACME_PROFILE).cloned().unwrap_or_default()),
            traefik_constraints: constraints.unwrap_or_default(),
            traefik_file: self.labels.get(TRAEFIK_FILE).cloned(),
            traefik_middlewares: super::traefik::middlewares::references(middlewares, ""),
        }
    }

    #[must_use]
    pub fn label_dialect(&self, level: u32) -> LabelDialect {
        match self.labels.get(TRAEFIK_LABELS) {
            _ if level < limits::WEB_LEVEL => LabelDialect::None,
            Some(value) if value == "on" => LabelDialect::ShoalAndTraefik,
            _ => LabelDialect::Shoal,
        }
    }

    pub(crate) fn validate_web_settings(&self, level: u32) -> Result<(), Fault> {
        for (label, value) in &self.labels {
            let problem = match label.as_str() {
                API_NAME if value.starts_with('*') => Some("cannot be a wildcard".to_owned()),
                API_NAME => parse_host(value).err(),
                DASHBOARD if level < limits::WEB_SAFETY_LEVEL => {
                    return Err(crate::validate::needs_upgrade("--dashboard"));
                }
                DASHBOARD if value == "on" && !self.labels.contains_key(API_NAME) => {
                    Some("needs a host name: set --api-name, or use --dashboard off".to_owned())
                }
                TRAEFIK_LABELS | DASHBOARD => {
                    (value != "on" && value != "off").then(|| format!("`{value}`: use on or off"))
                }
                TRAEFIK_CONSTRAINT => parse_constraints(value).is_none().then(|| {
                    format!("`{value}`: use LABEL=VALUE, such as traefik.constraint-label=public")
                }),
                TRAEFIK_FILE | TRAEFIK_MIDDLEWARES | ACME_EAB | ACME_PROFILE
                    if level < limits::WEB_SAFETY_LEVEL =>
                {
                    return Err(crate::validate::needs_upgrade(&label.replace("shoal.", "--")));
                }
                ACME_EAB | ACME_PROFILE => {
                    PerCa(value.clone()).problem(&self.web_settings().acme_urls)
                }
                ACME_URL => (!value.split(',').all(|url| url.trim().starts_with("https://")))
                    .then(|| format!("`{value}`: use a directory URL that starts with https://")),
                ACME_EMAIL => (!value.contains('@') || value.contains([',', ' ', '?']))
                    .then(|| format!("`{value}` is not an email address")),
                _ => continue,
            };
            let flag = label.replace("shoal.", "--");
            if let Some(problem) = problem {
                return Err(Fault::invalid(&flag, problem));
            }
            if level < limits::WEB_LEVEL {
                return Err(crate::validate::needs_upgrade(&flag));
            }
        }
        Ok(())
    }
}

fn parse_constraints(list: &str) -> Option<Vec<(String, String)>> {
    let parse = |pair: &str| {
        let (label, value) = pair.trim().split_once('=')?;
        let is_valid = !label.is_empty() && !label.ends_with('!') && !value.starts_with('=');
        is_valid.then(|| (label.trim().to_owned(), value.trim().to_owned()))
    };
    list.split(',').map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_dashboard_needs_an_api_name_and_upgraded_managers() {
        let mut spec = ClusterSpec::default();
        assert!(!spec.web_settings().has_dashboard);
        spec.labels.insert(DASHBOARD.into(), "on".into());
        assert!(spec.validate_web_settings(5).is_err());

        spec.labels.insert(API_NAME.into(), "api.example.com".into());
        assert!(spec.validate_web_settings(4).is_err());
        assert!(spec.validate_web_settings(5).is_ok() && spec.web_settings().has_dashboard);
    }
}
