//! A route whose rule, CA and middlewares are ready for use.

use std::sync::Arc;

use rustls::server::danger::ClientCertVerifier;
use types::web::{Middleware, ProxyRoute, RouteTarget};

use crate::backend::Service;
use crate::middleware::Step;
use crate::rule::{Rule, Subject};
use crate::table::TableBuilder;
use crate::tls;

#[derive(Default)]
pub(crate) struct Route {
    pub spec: ProxyRoute,
    /// The ID of the service under which requests are logged.
    pub owner: String,
    /// Only for a route to a service.
    pub service: Option<Arc<Service>>,
    pub clients: Option<Arc<dyn ClientCertVerifier>>,
    pub steps: Vec<Step>,
    /// A middleware depends on the path, so it gets the canonical spelling.
    pub reads_path: bool,
    rule: Option<Rule>,
}

impl Route {
    pub(crate) fn compile(
        key: &str,
        spec: &ProxyRoute,
        builder: &mut TableBuilder,
    ) -> Result<Self, String> {
        let mut route = Self {
            spec: spec.clone(),
            owner: owner(spec),
            clients: spec.client_ca.as_deref().map(tls::client_verifier).transpose()?,
            rule: spec.rule.as_ref().map(Rule::compile).transpose()?,
            ..Self::default()
        };
        if let RouteTarget::Service { id, .. } = &spec.target {
            route.service = Some(builder.service(id));
        }

        let router = if spec.router.is_empty() { key } else { &spec.router };
        for (index, middleware) in spec.middlewares.iter().enumerate() {
            let step = Step::compile(middleware, &format!("{router} {index}"), builder)?;
            route.reads_path |= match middleware {
                Middleware::StripPrefix(all) => route.is_traefik() && !all.is_empty(),
                Middleware::RedirectRegex(_) => true,
                _ => matches!(step, Step::Rewrite(_) | Step::ForwardAuth(_)),
            };
            route.steps.push(step);
        }
        Ok(route)
    }

    /// A route that can't be compiled still takes its requests, and rejects them.
    pub(crate) fn blocked(spec: &ProxyRoute) -> Self {
        let owner = owner(spec);
        let spec = ProxyRoute {
            target: RouteTarget::Blocked,
            client_ca: None,
            rule: None,
            middlewares: Vec::new(),
            ..spec.clone()
        };
        Self { spec, owner, ..Self::default() }
    }

    /// Only Traefik's labels set this option, in every release.
    pub(crate) fn is_traefik(&self) -> bool {
        self.spec.options.matches_partial_segments
    }

    pub(crate) fn matches(&self, subject: &Subject<'_>, raw: &str, readable: &str) -> bool {
        let prefix = self.spec.path.as_str();
        let has_prefix = match self.is_traefik() {
            true => readable.starts_with(prefix),
            false => {
                raw.strip_prefix(prefix).is_some_and(|it| it.is_empty() || it.starts_with('/'))
            }
        };
        has_prefix && self.rule.as_ref().is_none_or(|rule| rule.matches(subject, readable))
    }

    /// The name and the attributes of the cookie that keeps a browser on one task.
    pub(crate) fn sticky_cookie(&self, is_tls: bool) -> Option<(&str, String)> {
        let name = Some(self.spec.options.sticky_cookie.as_str()).filter(|it| !it.is_empty())?;
        let Some(given) = &self.spec.options.sticky_attributes else {
            let path = if self.spec.path.is_empty() { "/" } else { &self.spec.path };
            let secure = if is_tls { "; Secure" } else { "" };
            return Some((name, format!("Path={path}; HttpOnly; SameSite=Lax{secure}")));
        };

        let mut text = format!("Path={}", given.path.as_deref().unwrap_or("/"));
        text.extend(given.domain.as_ref().map(|domain| format!("; Domain={domain}")));
        text.extend((given.max_age != 0).then(|| format!("; Max-Age={}", given.max_age.max(0))));
        text.extend(given.is_http_only.then_some("; HttpOnly"));
        text.extend(given.is_secure.then_some("; Secure"));
        text.extend(given.same_site.as_ref().map(|policy| format!("; SameSite={policy}")));
        Some((name, text))
    }
}

fn owner(spec: &ProxyRoute) -> String {
    match &spec.target {
        RouteTarget::Service { id, .. } => id.clone(),
        _ => spec.owner.clone(),
    }
}
