//! Reads the Traefik middlewares that keep clients out.

use super::reader::{Reader, checked_pattern};
use crate::web::access_labels::parse_login_address;
use crate::web::{BasicAuth, ForwardAuth, IpStrategy, Middleware, RequestSource};
use crate::{RedactedString, parse_go_duration};

pub(super) fn basic_auth(options: &mut Reader<'_>) -> Result<Middleware, String> {
    if options.text("usersfile").is_some() {
        return Err("Shoal cannot read usersfile: put its lines in basicauth.users".to_owned());
    }
    Ok(Middleware::BasicAuth(BasicAuth {
        users: RedactedString(options.list("users").join("\n")),
        realm: Some(options.text("realm").unwrap_or("traefik").to_owned()),
        removes_header: options.flag("removeheader")?,
        user_header: options.header_names("headerfield")?.pop(),
    }))
}

pub(super) fn allow_list(options: &mut Reader<'_>) -> Result<Middleware, String> {
    let ranges = options.subnets("sourcerange")?;
    if ranges.is_empty() {
        return Err("sourcerange is missing".to_owned());
    }
    let status = match options.number::<u16>("rejectstatuscode")? {
        None | Some(0) => 403,
        Some(status @ 200..=599) => status,
        Some(_) => return Err("rejectstatuscode must be from 200 to 599".to_owned()),
    };
    Ok(Middleware::AllowList { ranges, strategy: ip_strategy(options, "ipstrategy")?, status })
}

fn ip_strategy(options: &mut Reader<'_>, group: &str) -> Result<IpStrategy, String> {
    options.flag(group)?;
    let excluded = options.subnets(&format!("{group}.excludedips"))?;
    Ok(match options.number::<usize>(&format!("{group}.depth"))? {
        Some(depth) if depth > 0 => IpStrategy::Depth(depth),
        _ if excluded.is_empty() => IpStrategy::Peer,
        _ => IpStrategy::Excluding(excluded),
    })
}

pub(super) fn forward_auth(options: &mut Reader<'_>) -> Result<Middleware, String> {
    if options.flag("forwardbody")? {
        return Err("forwardbody is not supported: remove it".to_owned());
    }
    let pattern = options.text("authresponseheadersregex").map(checked_pattern).transpose()?;
    let limit = options.number::<i64>("maxresponsebodysize")?;
    let is_explicit = options.unread.contains_key("trustforwardheader");
    let trusts_forwarded_headers = options.flag("trustforwardheader")?;

    Ok(Middleware::ForwardAuth(Box::new(ForwardAuth {
        trusts_forwarded_headers,
        omits_proxy_headers: is_explicit && !trusts_forwarded_headers,
        request_headers: options.header_names("authrequestheaders")?,
        response_headers: options.header_names("authresponseheaders")?,
        response_headers_pattern: pattern,
        cookies: options.list("addauthcookiestoresponse"),
        preserves_location: options.flag("preservelocationheader")?,
        preserves_method: options.flag("preserverequestmethod")?,
        response_bytes_max: limit.and_then(|bytes| u64::try_from(bytes).ok()),
        ..parse_login_address(options.required("address")?)?
    })))
}

/// An average of 0 turns the limit off.
pub(super) fn rate_limit(options: &mut Reader<'_>) -> Result<Option<Middleware>, String> {
    let average = options.number::<u64>("average")?.unwrap_or(0);
    let burst = options.number::<u64>("burst")?.unwrap_or(1).max(1);
    let period = options.text("period").unwrap_or("1");
    let period_ms = match period.parse::<u32>() {
        Ok(seconds) => u64::from(seconds) * 1_000,
        Err(_) => parse_go_duration(period).map_err(|reason| format!("period: {reason}"))?.0,
    };
    let period_ms = if period_ms == 0 { 1_000 } else { period_ms };

    let peer = RequestSource::Address { strategy: IpStrategy::Peer, ipv6_prefix: 128 };
    let source = source(options)?.unwrap_or(peer);
    Ok((average > 0).then_some(Middleware::RateLimit { average, period_ms, burst, source }))
}

pub(super) fn in_flight_limit(options: &mut Reader<'_>) -> Result<Middleware, String> {
    Ok(Middleware::InFlightLimit {
        amount: options.number("amount")?.ok_or("amount is missing")?,
        source: source(options)?.unwrap_or(RequestSource::Host),
    })
}

fn source(options: &mut Reader<'_>) -> Result<Option<RequestSource>, String> {
    let group = "sourcecriterion.ipstrategy";
    let mut all = Vec::new();
    if options.unread.keys().any(|key| key.starts_with(group)) {
        let prefix = options.number::<u8>(&format!("{group}.ipv6subnet"))?;
        let ipv6_prefix = prefix.unwrap_or(128).min(128);
        all.push(RequestSource::Address { strategy: ip_strategy(options, group)?, ipv6_prefix });
    }
    let headers = options.header_names("sourcecriterion.requestheadername")?;
    all.extend(headers.into_iter().map(RequestSource::Header));
    all.extend(options.flag("sourcecriterion.requesthost")?.then_some(RequestSource::Host));

    if all.len() > 1 { Err("choose one sourcecriterion".to_owned()) } else { Ok(all.pop()) }
}
