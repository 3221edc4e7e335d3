//! Translates Traefik's HTTP labels into routes.
//!
//! Each label is implemented, listed in [`harmless`], or makes its routes reject all requests.

mod config;
pub(super) mod file;
mod harmless;
pub(super) mod instance;
pub(super) mod middlewares;
mod reader;
mod restrictions;
mod router;
mod rule;
mod scopes;

use self::config::{Config, is_true};
use self::router::Router;
use super::{ANY_HOST, EntryPoints, ROUTES_PER_SERVICE_MAX, RouteAction, WebRoute, WebSpec};
use crate::Labels;

const ENABLE: &str = "traefik.enable";
/// A name usually has one router for HTTP and one for HTTPS.
const ROUTERS_MAX: usize = 2 * ROUTES_PER_SERVICE_MAX;

pub(super) fn is_enabled(labels: &Labels) -> bool {
    labels.get(ENABLE).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

pub(super) fn parse(labels: &Labels) -> WebSpec {
    if is_enabled(labels) {
        return translate(labels);
    }

    // Traefik accepts more spellings. Those give the tasks no address for the proxy, but their
    // restrictions still count.
    let enable = labels.iter().find(|(label, _)| label.eq_ignore_ascii_case(ENABLE));
    let mut spec = match enable {
        Some((_, value)) if is_true(value) => translate(labels),
        None if labels.keys().any(|key| key.starts_with("traefik.http.routers.")) => {
            WebSpec::default()
        }
        _ => return WebSpec::default(),
    };
    spec.warnings = vec![format!("Traefik's labels are ignored without {ENABLE}=true")];
    spec.rejections.clear();
    spec.block_all();
    spec
}

fn translate(labels: &Labels) -> WebSpec {
    let mut spec = WebSpec::default();
    let config = Config::read(labels, &mut spec);
    spec.middlewares = middlewares::read_all(&config, "");
    let has_unknown_label = !spec.rejections.is_empty();
    add_routers(&config, &mut spec);

    if has_unknown_label {
        spec.block_all();
        for definition in spec.middlewares.values_mut() {
            definition.steps = Err("its service has a label that is not supported".to_owned());
        }
    }
    for messages in [&mut spec.warnings, &mut spec.rejections] {
        messages.sort();
        messages.dedup();
    }
    spec
}

fn add_routers(config: &Config<'_>, spec: &mut WebSpec) {
    let mut routers: Vec<_> = config
        .routers
        .iter()
        .take(ROUTERS_MAX)
        .map(|(name, it)| Router::read(config, name, it))
        .collect();
    routers.sort_by_key(|router| router.route.options.entry_points != EntryPoints::Tls);
    let is_full = |spec: &WebSpec| spec.routes.len() + spec.hostless.len() > ROUTERS_MAX;

    let mut must_block_all = false;
    for router in &routers {
        if is_full(spec) {
            break;
        }
        if let Err(reason) = add_routes(router, spec) {
            // The other routers would get its requests without its restrictions.
            let may_restrict = !router.route.steps.is_empty() || router.rejection.is_some();
            let affected = if may_restrict { "none of the routers are" } else { "it is not" };
            spec.rejections.push(router.message(&format!("{reason}, so {affected} served")));
            must_block_all |= may_restrict;
        }
    }

    if is_full(spec) || config.routers.len() > ROUTERS_MAX {
        let limit = format!("a service's routers can have at most {ROUTERS_MAX} names and paths");
        spec.rejections.push(format!("{limit}, so none is served"));
        spec.routes.truncate(ROUTERS_MAX);
        must_block_all = true;
    }
    if must_block_all {
        spec.block_all();
    }
}

/// Fails if there is no telling which requests the router takes.
fn add_routes(router: &Router<'_>, spec: &mut WebSpec) -> Result<(), String> {
    let invalid = "its rule is missing or invalid (write it like Host(`example.com`))";
    let rule::Rule { matcher, problem } = rule::parse(router.rule).ok_or(invalid)?;
    let too_many = || format!("its rule has more than {ROUTES_PER_SERVICE_MAX} alternatives");
    let all = scopes::find(&matcher).ok_or_else(too_many)?;
    let rule = (!scopes::are_exact(&matcher)).then_some(matcher);
    let mut template = WebRoute { rule, ..router.route.clone() };

    let mut reason = problem.or_else(|| router.rejection.clone());
    if reason.is_some() {
        template.action = RouteAction::Block;
    } else if all.is_empty() {
        reason = Some("its rule requires two hosts or two paths at once".to_owned());
    }

    let mut is_twin = !all.is_empty() && template.options.entry_points == EntryPoints::Plain;
    for (host, path) in all {
        let list = if host == ANY_HOST { &mut spec.hostless } else { &mut spec.routes };
        let route = WebRoute { host, path, ..template.clone() };
        is_twin &= list.iter().any(|it| !it.options.allows_http && it.has_same_requests(&route));
        list.push(route);
    }

    spec.warnings.extend(router.warnings.iter().map(|it| router.message(it)));
    // A blocked router for plain HTTP redirects to its twin for HTTPS, so the name still works.
    let messages = if is_twin { &mut spec.warnings } else { &mut spec.rejections };
    messages.extend(reason.map(|it| router.message(&format!("{it}, so it is not served"))));
    Ok(())
}
