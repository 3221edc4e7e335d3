//! Resolves the names in a route: middlewares, TLS options, secrets and login services.

use std::collections::{BTreeMap, BTreeSet};

use state::Snapshot;
use types::stack::covers;
use types::web::{
    BasicAuth, EntryPoints, ForwardAuth, HTTP, Middleware, MiddlewareDefinition, ProxyRoute,
    RouteStep, TraefikFile, WebRoute, WebSettings, WebSpec, parse_users,
};
use types::{RedactedString, ServiceSpec, labels};

use crate::delegation::delegated_stacks;
use crate::plan::Owner;
use crate::traefik_file::load_traefik_file;

const CHAIN_DEPTH_MAX: usize = 8;
/// The most text in one router's middlewares. A chain counts its members each time it names them.
const BYTES_MAX: usize = 32 << 10;

/// Why a route must not be served.
#[derive(Debug)]
pub(crate) enum Unresolved {
    Invalid(String),
    /// It would give a deploy token access to another stack.
    Forbidden(String),
}

impl From<String> for Unresolved {
    fn from(reason: String) -> Self {
        Self::Invalid(reason)
    }
}

/// Where a middleware is defined, relative to the labels that name it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Distance {
    SameService,
    SameStack,
    Elsewhere,
    DelegatedStack,
}

/// Everything that routes can refer to.
pub(crate) struct Catalog<'a> {
    view: &'a Snapshot,
    services: &'a [(Owner<'a>, WebSpec)],
    definitions: BTreeMap<&'a str, Vec<(Owner<'a>, &'a MiddlewareDefinition)>>,
    pub file: Result<TraefikFile, String>,
    /// The middlewares that come first on every Traefik router.
    pub common: Vec<RouteStep>,
    /// The stacks that someone with the deploy role can change.
    delegated: BTreeSet<&'a str>,
}

/// One route's middlewares, while its chains are being expanded.
struct Expansion<'a> {
    user: &'a ServiceSpec,
    middlewares: Vec<Middleware>,
    warnings: Vec<String>,
    bytes: usize,
}

impl<'a> Catalog<'a> {
    pub(crate) fn new(
        view: &'a Snapshot,
        settings: &WebSettings,
        services: &'a [(Owner<'a>, WebSpec)],
    ) -> Self {
        let mut definitions: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (owner, web) in services {
            for (name, definition) in &web.middlewares {
                definitions.entry(name.as_str()).or_default().push((*owner, definition));
            }
        }

        let mut catalog = Self {
            view,
            services,
            definitions,
            file: load_traefik_file(view, settings),
            common: settings.traefik_middlewares.clone(),
            delegated: BTreeSet::new(),
        };
        catalog.delegate(&delegated_stacks(view));
        catalog
    }

    /// Applies the limits of the deploy role to the stacks that these names or patterns cover.
    pub(crate) fn delegate(&mut self, patterns: &BTreeSet<String>) {
        let services = self.services;
        let stacks = services.iter().filter_map(|(owner, _)| owner.spec.stack());
        self.delegated.extend(stacks.filter(|stack| covers(patterns, stack)));
    }

    /// Gives the route its restrictions and middlewares, and returns the warnings about them.
    pub(crate) fn resolve(
        &self,
        user: &ServiceSpec,
        wanted: &WebRoute,
        route: &mut ProxyRoute,
    ) -> Result<Vec<String>, Unresolved> {
        let mut expansion =
            Expansion { user, middlewares: Vec::new(), warnings: Vec::new(), bytes: 0 };
        if let Some(name) = &wanted.client_ca {
            route.client_ca = Some(read_client_ca(self.view, user, name)?);
        }
        if let Some(router) = &wanted.router {
            self.apply_tls_options(router.tls_options.as_deref(), route)?;
            self.expand(&self.common, None, 0, &mut expansion)?;
        }

        self.expand(&wanted.steps, Some(user), 0, &mut expansion)?;
        route.middlewares = expansion.middlewares;
        Ok(expansion.warnings)
    }

    fn apply_tls_options(&self, name: Option<&str>, route: &mut ProxyRoute) -> Result<(), String> {
        let file = self.file.as_ref().map_err(String::clone)?;
        if route.options.entry_points == EntryPoints::Plain {
            return Ok(());
        }

        let key = match name {
            None | Some("default") => "default",
            Some(name) => name
                .strip_suffix("@file")
                .ok_or_else(|| format!("tls.options must be {name}@file"))?,
        };
        let options = match file.tls_options.get(&key.to_ascii_lowercase()) {
            Some(found) => {
                found.clone().map_err(|reason| format!("tls.options {key}: {reason}"))?
            }
            None if name.is_none() || name == Some("default") && file.is_loaded => return Ok(()),
            None => return Err(not_in_file("tls.options", key)),
        };
        if let Some(text) = &options.client_ca {
            check_client_ca(text)
                .map_err(|reason| format!("tls.options {key}: caFiles {reason}"))?;
        }
        route.client_ca = options.client_ca;
        route.options.requires_tls13 = options.requires_tls13;
        Ok(())
    }

    /// `author` is the service whose labels have the steps, or `None` for the cluster's settings.
    fn expand(
        &self,
        steps: &[RouteStep],
        author: Option<&ServiceSpec>,
        depth: usize,
        into: &mut Expansion<'_>,
    ) -> Result<(), Unresolved> {
        for step in steps {
            match step {
                RouteStep::Users(secret) => {
                    let users = read_users(self.view, into.user, secret)?;
                    into.middlewares
                        .push(Middleware::BasicAuth(BasicAuth { users, ..BasicAuth::default() }));
                }
                RouteStep::Ready(middleware) => {
                    into.middlewares.push(self.complete(middleware.clone(), author)?);
                }
                RouteStep::Named(name) => {
                    let (definer, definition) = self.find(name, author, &mut into.warnings)?;
                    into.bytes += definition.bytes;
                    if depth == CHAIN_DEPTH_MAX || into.bytes > BYTES_MAX {
                        let limits = format!("{CHAIN_DEPTH_MAX} levels or {BYTES_MAX} bytes");
                        return Err(format!("its chains and middlewares exceed {limits}").into());
                    }

                    let describe = |text: &String| format!("middleware {name}: {text}");
                    let members = definition.steps.as_ref().map_err(describe)?;
                    if members.iter().any(may_be_secret) && !self.may_use(into.user, definer) {
                        return Err(Unresolved::Forbidden(format!(
                            "middleware {name} sets request headers, which may be secret: define \
                             it in this stack, or on a service with {}=true",
                            labels::SHARED
                        )));
                    }
                    into.warnings.extend(definition.warnings.iter().map(describe));
                    self.expand(members, definer, depth + 1, into)?;
                }
            }
        }
        Ok(())
    }

    /// Only the nearest definitions count, so that stacks can't break each other by reusing a name.
    fn find(
        &self,
        name: &str,
        author: Option<&ServiceSpec>,
        warnings: &mut Vec<String>,
    ) -> Result<(Option<&ServiceSpec>, &MiddlewareDefinition), String> {
        if name.ends_with("@file") {
            let found = self.file.as_ref().map_err(String::clone)?.middlewares.get(name);
            return Ok((None, found.ok_or_else(|| not_in_file("middleware", name))?));
        }

        let all = self.definitions.get(name).map(Vec::as_slice).unwrap_or_default();
        let distance = |owner: &Owner<'_>| self.distance(author, owner.spec);
        let nearest = all.iter().min_by_key(|(it, _)| (distance(it), !is_shared(it.spec)));
        let &(owner, definition) = nearest.ok_or_else(|| {
            let is_constrained = !self.view.web_settings().traefik_constraints.is_empty();
            let more = if is_constrained { " that matches --traefik-constraint" } else { "" };
            format!(
                "middleware {name} is not defined: add it to a service with \
                 traefik.enable=true{more}"
            )
        })?;

        let source = &owner.spec.name;
        let rivals = all.iter().filter(|(_, other)| other.steps != definition.steps);
        match rivals.map(|(rival, _)| *rival).min_by_key(distance) {
            Some(rival) if distance(&rival) == distance(&owner) => {
                return Err(format!(
                    "services {source} and {} define middleware {name} differently: rename one of \
                     the two",
                    rival.spec.name
                ));
            }
            Some(_) => warnings.push(format!(
                "middleware {name} comes from service {source}; another service defines it \
                 differently, which Traefik would reject"
            )),
            None if distance(&owner) == Distance::DelegatedStack => warnings.push(format!(
                "middleware {name} comes from service {source}, which the deploy role manages: \
                 check its definition"
            )),
            None => {}
        }
        Ok((Some(owner.spec), definition))
    }

    fn distance(&self, author: Option<&ServiceSpec>, definer: &ServiceSpec) -> Distance {
        match author {
            Some(it) if it.name == definer.name => Distance::SameService,
            Some(it) if it.stack().is_some() && it.stack() == definer.stack() => {
                Distance::SameStack
            }
            _ if self.is_delegated(definer) => Distance::DelegatedStack,
            _ => Distance::Elsewhere,
        }
    }

    fn complete(
        &self,
        mut middleware: Middleware,
        author: Option<&ServiceSpec>,
    ) -> Result<Middleware, Unresolved> {
        match &mut middleware {
            Middleware::BasicAuth(auth) => {
                parse_users(&auth.users.0)
                    .map_err(|reason| format!("basicauth.users: {reason}"))?;
            }
            Middleware::ForwardAuth(login) => login.service = self.login_service(login, author)?,
            _ => {}
        }
        Ok(middleware)
    }

    /// Returns the service's ID. Network aliases don't count, because any stack can choose them.
    fn login_service(
        &self,
        login: &ForwardAuth,
        author: Option<&ServiceSpec>,
    ) -> Result<String, Unresolved> {
        let ForwardAuth { service: name, port, .. } = login;
        let named = |name: &str| self.services.iter().find(|(owner, _)| owner.spec.name == name);
        let stack = author.and_then(|spec| spec.stack());
        let own = stack.and_then(|stack| named(&format!("{stack}_{name}")));
        let found = own.filter(|(owner, _)| owner.spec.stack() == stack).or_else(|| named(name));
        let mut names =
            stack.map(|stack| format!("{stack}_{name}")).into_iter().chain([name.clone()]);
        let exists = names.any(|name| self.view.service_by_name(&name).is_some());

        match found {
            Some((owner, _)) if author.is_some_and(|it| !self.may_use(it, Some(owner.spec))) => {
                Err(Unresolved::Forbidden(format!(
                    "login service {name} is not in this stack: an administrator must give it the \
                     label {}=true",
                    labels::SHARED
                )))
            }
            Some((owner, web)) if web.target_ports().contains(port) => Ok(owner.id.to_string()),
            // A stack's services are created one by one, so this is normal during its first deploy.
            None if !exists => Err(Unresolved::Invalid(format!(
                "login service {name} does not exist yet: deploy it with the label {HTTP}=:{port}, \
                 or use its name from `shoal service ls`"
            ))),
            _ => Err(Unresolved::Invalid(format!(
                "the proxy cannot reach port {port} of login service {name}: use its name from \
                 `shoal service ls`, and give it a route to that port or the label {HTTP}=:{port}"
            ))),
        }
    }

    pub(crate) fn is_delegated(&self, spec: &ServiceSpec) -> bool {
        spec.stack().is_some_and(|stack| self.delegated.contains(stack)) && !is_shared(spec)
    }

    fn may_use(&self, user: &ServiceSpec, provider: Option<&ServiceSpec>) -> bool {
        !self.is_delegated(user)
            || provider.is_some_and(|it| it.stack() == user.stack() || is_shared(it))
    }
}

pub(crate) fn is_shared(spec: &ServiceSpec) -> bool {
    labels::is_shared(&spec.labels)
}

/// A task can read the headers that are added to its requests, such as another stack's API key.
fn may_be_secret(step: &RouteStep) -> bool {
    let RouteStep::Ready(Middleware::Headers { request, .. }) = step else { return false };
    let is_public = |name: &str| {
        matches!(name.strip_prefix("x-forwarded-"), Some("proto" | "port" | "host" | "ssl"))
    };
    request.iter().any(|(name, value)| !value.is_empty() && !is_public(name))
}

fn not_in_file(kind: &str, name: &str) -> String {
    format!(
        "{kind} {name} is not defined: put it in a config, and run \
         `shoal swarm update --traefik-file CONFIG`"
    )
}

/// Checks the content of a secret with the CAs for client certificates.
///
/// # Errors
/// Rejects a private key, because every node gets this text.
pub fn check_client_ca(text: &str) -> Result<(), &'static str> {
    match text.contains("BEGIN CERTIFICATE") && !text.contains("PRIVATE KEY") {
        true => Ok(()),
        false => Err("must contain only CA certificates, in PEM format"),
    }
}

/// Checks the contents of the secrets that restrict access to the route.
pub(crate) fn check_secrets(
    view: &Snapshot,
    spec: &ServiceSpec,
    route: &WebRoute,
) -> Result<(), String> {
    for step in &route.steps {
        if let RouteStep::Users(name) = step {
            read_users(view, spec, name)?;
        }
    }
    route.client_ca.iter().try_for_each(|name| read_client_ca(view, spec, name).map(drop))
}

fn read_users(view: &Snapshot, spec: &ServiceSpec, name: &str) -> Result<RedactedString, String> {
    let text = read_secret(view, spec, name)?;
    parse_users(&text).map_err(|reason| format!("secret {name}: {reason}"))?;
    Ok(RedactedString(text))
}

fn read_client_ca(view: &Snapshot, spec: &ServiceSpec, name: &str) -> Result<String, String> {
    let text = read_secret(view, spec, name)?;
    check_client_ca(&text).map(|()| text).map_err(|reason| format!("secret {name} {reason}"))
}

fn read_secret(view: &Snapshot, spec: &ServiceSpec, name: &str) -> Result<String, String> {
    let secret =
        view.secret_for(spec, name).ok_or_else(|| format!("secret {name} does not exist"))?;
    base::decode_text(secret.spec.stored_content()?)
        .map_err(|_| format!("secret {name} is not text"))
}
