//! Finds a request's route. Every way in which a server might read the path must lead to the same
//! route, or `/public/../admin` would reach the task without the password for `/admin`.

use std::sync::Arc;

use http::{StatusCode, Uri};
use types::web::EntryPoints;

use crate::path::{self, AMBIGUOUS};
use crate::request::{self, Rejection};
use crate::route::Route;
use crate::rule::Subject;
use crate::table::{Host, Table};

type Found<'a> = (&'a Host, &'a Arc<Route>);

/// Also returns the target that replaces the client's, if its path has to be cleaned up.
pub(crate) fn find_route<'a>(
    table: &'a Table,
    subject: &Subject<'_>,
) -> Result<(Found<'a>, Option<Box<Uri>>), Rejection> {
    let uri = &subject.head.uri;
    let outcome = find_unambiguous(table, subject, uri.path()).map(|found| (found, None));
    // The task gets the shorter path too, so it can't read it differently.
    let outcome = outcome.or_else(|rejection| {
        let shorter = request::without_empty_segments(uri).ok_or(rejection)?;
        find_unambiguous(table, subject, shorter.path()).map(|it| (it, Some(Box::new(shorter))))
    });
    if let Some(rejection) = subject.scan.rejection.get() {
        return Err(rejection);
    }

    let (found, mut cleaned) = outcome?;
    let route = found.1;
    let given = uri.path();
    if (route.reads_path || route.is_traefik())
        && !request::is_plain_path(given)
        && (route.reads_path || request::has_parent_segment(given))
    {
        cleaned = Some(Box::new(path::with_path(uri, &path::canonical(given))?));
    }
    Ok((found, cleaned))
}

fn find_unambiguous<'a>(
    table: &'a Table,
    subject: &Subject<'_>,
    given: &str,
) -> Result<Found<'a>, Rejection> {
    let missing = (StatusCode::NOT_FOUND, "no service has this name and path");
    if request::is_plain_path(given) {
        return find(table, subject, given, given).ok_or(missing);
    }

    let lenient = request::normalize_path(given)?;
    let found = find(table, subject, given, &path::readable(given));
    let differs = |raw: &str, readable: &str| {
        let other = find(table, subject, raw, readable);
        other.map(|it| Arc::as_ptr(it.1)) != found.map(|it| Arc::as_ptr(it.1))
    };
    let routes = || table.hosts_for(subject.name).flat_map(|host| &host.routes);
    let is_inspected = routes().any(|it| it.reads_path || it.spec.rule.is_some());
    let forbids_parent = is_inspected || routes().nth(1).is_some();
    if differs(&lenient, &lenient) || forbids_parent && request::has_parent_segment(given) {
        return Err(AMBIGUOUS);
    }

    if is_inspected || routes().any(|it| it.is_traefik()) {
        let canonical = path::canonical(given);
        let decoded = path::decode(given);
        if differs(&canonical, &path::readable(&canonical)) || differs(&decoded, &decoded) {
            return Err(AMBIGUOUS);
        }
    }
    found.ok_or(missing)
}

fn find<'a>(
    table: &'a Table,
    subject: &Subject<'_>,
    raw: &str,
    readable: &str,
) -> Option<Found<'a>> {
    let other_side = if subject.is_secure { EntryPoints::Plain } else { EntryPoints::Tls };
    let search = |is_fallback: bool| {
        let matches = |route: &&Arc<Route>| {
            (route.spec.options.entry_points == other_side) == is_fallback
                && route.matches(subject, raw, readable)
        };
        table
            .hosts_for(subject.name)
            .find_map(|host| Some((host, host.routes.iter().find(matches)?)))
    };
    search(false).or_else(|| if subject.is_tls { None } else { search(true) })
}
