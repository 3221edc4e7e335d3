//! The cluster's settings for the proxy and for certificates. They are labels on the cluster.

use super::{LabelDialect, RouteStep, parse_host};
use crate::labels::{
    ACME_EAB, ACME_EMAIL, ACME_PROFILE, ACME_URL, API_NAME, DASHBOARD, TRAEFIK_CONSTRAINT,
    TRAEFIK_FILE, TRAEFIK_LABELS, TRAEFIK_MIDDLEWARES,
};
use crate::replay::Gate;
use crate::{ClusterSpec, Fault};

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
            _ if !Gate::Web.is_in(level) => LabelDialect::None,
            Some(value) if value == "on" => LabelDialect::ShoalAndTraefik,
            _ => LabelDialect::Shoal,
        }
    }

    /// Checks the settings that depend on each other.
    pub(crate) fn validate_web_settings(&self) -> Result<(), Fault> {
        let settings = self.web_settings();
        if settings.has_dashboard && settings.api_name.is_none() {
            let message = "needs a host name: set --api-name, or use --dashboard off";
            return Err(Fault::invalid("--dashboard", message));
        }

        for (flag, list) in
            [("--acme-eab", &settings.acme_eab), ("--acme-profile", &settings.acme_profile)]
        {
            if let Some(problem) = list.problem(&settings.acme_urls) {
                return Err(Fault::invalid(flag, problem));
            }
        }
        Ok(())
    }
}

pub(crate) fn check_api_name(text: &str) -> Result<(), String> {
    match text.starts_with('*') {
        true => Err("cannot be a wildcard".to_owned()),
        false => parse_host(text).map(drop),
    }
}

pub(crate) fn check_acme_urls(text: &str) -> Result<(), String> {
    match text.split(',').all(|url| url.trim().starts_with("https://")) {
        true => Ok(()),
        false => Err(format!("`{text}`: use a directory URL that starts with https://")),
    }
}

pub(crate) fn check_email(text: &str) -> Result<(), String> {
    match text.contains('@') && !text.contains([',', ' ', '?']) {
        true => Ok(()),
        false => Err(format!("`{text}` is not an email address")),
    }
}

pub(crate) fn check_constraints(text: &str) -> Result<(), String> {
    let usage = || format!("`{text}`: use LABEL=VALUE, such as traefik.constraint-label=public");
    parse_constraints(text).map(drop).ok_or_else(usage)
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
    use crate::validate_cluster_spec;

    #[test]
    fn the_dashboard_needs_an_api_name_and_upgraded_managers() {
        let mut spec = ClusterSpec::default();
        assert!(!spec.web_settings().has_dashboard);
        spec.labels.insert(DASHBOARD.into(), "on".into());
        assert!(validate_cluster_spec(&spec).is_err());

        spec.labels.insert(API_NAME.into(), "api.example.com".into());
        assert!(validate_cluster_spec(&spec).is_ok() && spec.web_settings().has_dashboard);
    }
}
