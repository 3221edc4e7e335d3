//! Identifies the caller of a request from its UID or certificate, and carries the caller and
//! request ID to other nodes in headers.
//!
//! The node that the client connects to always overwrites these headers. Headers from a manager are
//! trusted.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use docker_api::{Body, Query, percent_encode};
use http::{HeaderMap, HeaderName, HeaderValue, Request};
use parking_lot::Mutex;
use types::{Caller, CallerTransport, Grants, NodeId, Permission, StackScope};

const CALLER_HEADER: HeaderName = HeaderName::from_static("shoal-caller");
const REQUEST_ID_HEADER: HeaderName = HeaderName::from_static("shoal-request");
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// A short-lived cache of this host's users, by UID.
#[derive(Clone, Debug, Default)]
pub(crate) struct UserCache(Arc<Mutex<KnownUsers>>);

/// By uid, with the time at which each was looked up.
type KnownUsers = BTreeMap<u32, (Instant, Arc<Caller>)>;

impl UserCache {
    /// The user at the other end of the daemon's socket.
    pub(crate) async fn caller(&self, uid: u32) -> Arc<Caller> {
        let lock = || self.0.lock();
        if let Some((since, caller)) = lock().get(&uid)
            && since.elapsed() < CACHE_TTL
        {
            return Arc::clone(caller);
        }
        // The lookup may query a server such as LDAP, which may be down.
        let requested = tokio::task::spawn_blocking(move || nss::user(uid));
        let found = tokio::time::timeout(LOOKUP_TIMEOUT, requested).await.ok().and_then(Result::ok);
        let unknown = || nss::HostUser { name: format!("uid {uid}"), groups: Vec::new() };
        let user = found.flatten().unwrap_or_else(unknown);
        let caller = Arc::new(administrator(user.name, user.groups, CallerTransport::Socket));
        let mut known = lock();
        if known.len() >= USERS_MAX {
            known.clear();
        }
        known.insert(uid, (Instant::now(), Arc::clone(&caller)));
        caller
    }
}

/// Every caller without a token is an administrator.
pub(crate) fn administrator(name: String, groups: Vec<String>, via: CallerTransport) -> Caller {
    Caller { name, groups, via, grants: Grants::admin() }
}

/// Records the caller and the request ID on a request.
pub(crate) fn set_caller(request: &mut Request<Body>, caller: &Arc<Caller>, number: &str) {
    let headers = request.headers_mut();
    let text = encode(caller);
    for (name, text) in [(CALLER_HEADER, text.as_str()), (REQUEST_ID_HEADER, number)] {
        // An empty one is read as a caller without rights.
        let value =
            HeaderValue::from_bytes(text.as_bytes()).unwrap_or(HeaderValue::from_static(""));
        headers.insert(name, value);
    }
    request.extensions_mut().insert(Arc::clone(caller));
}

/// Gives an internal request the caller and ID of the request that caused it.
pub(crate) fn inherit_caller(request: &mut Request<Body>, other: &HeaderMap) {
    for name in [CALLER_HEADER, REQUEST_ID_HEADER, FORWARDED_FOR] {
        let value = other.get(&name).cloned();
        request.headers_mut().extend(value.map(|value| (name, value)));
    }
}

/// Reads the caller and request ID from a request that a manager sent. Its own requests have none.
pub(crate) fn read_forwarded_caller(
    request: &mut Request<Body>,
    manager: Option<NodeId>,
) -> (Arc<Caller>, String) {
    let headers = request.headers();
    let text = |name| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let caller = text(CALLER_HEADER).map(decode).unwrap_or_else(|| {
        let name = manager.map_or_else(|| "manager".to_owned(), |id| format!("manager {id}"));
        administrator(name, Vec::new(), CallerTransport::Manager)
    });
    let number = text(REQUEST_ID_HEADER).unwrap_or("-").to_owned();
    let caller = Arc::new(caller);
    request.extensions_mut().insert(Arc::clone(&caller));
    (caller, number)
}

/// The caller of a request that [`set_caller`] or [`read_forwarded_caller`] has seen.
pub(crate) fn caller_of(extensions: &http::Extensions) -> Caller {
    let nobody = || administrator("unknown".to_owned(), Vec::new(), CallerTransport::Manager);
    extensions.get::<Arc<Caller>>().map_or_else(nobody, |caller| Caller::clone(caller))
}

/// The origin of a request that came through the HTTP proxy, for the log.
///
/// The proxy appends its peer's address, and keeps earlier ones only if that peer is a trusted
/// proxy. A client can prepend anything in that case, so the list is read from its end.
pub(crate) fn client_address(headers: &HeaderMap) -> String {
    let list = headers.get(FORWARDED_FOR).map(HeaderValue::as_bytes).unwrap_or_default();
    let parse = |hop| std::str::from_utf8(hop).ok()?.trim().parse::<IpAddr>().ok();
    let hops = list.rsplit(|byte| *byte == b',').take(HOPS_MAX).map_while(parse);

    let mut hops: Vec<String> = hops.map(|address| address.to_string()).collect();
    hops.reverse();
    hops.join(", ")
}

/// Returns only the header that [`client_address`] reads.
pub(crate) fn client_header(headers: &HeaderMap) -> HeaderMap {
    headers.get(FORWARDED_FOR).map(|list| (FORWARDED_FOR, list.clone())).into_iter().collect()
}

fn encode(caller: &Caller) -> String {
    let mut pairs = vec![("name", caller.name.as_str()), ("via", caller.via.name())];
    pairs.extend(caller.groups.iter().take(GROUPS_MAX).map(|group| ("group", group.as_str())));
    // Release 0.5 reads only the first grant, which is the highest.
    for ((role, stacks), (role_key, stack_key)) in caller.grants.iter().zip(GRANT_KEYS) {
        pairs.push((role_key, role.name()));
        pairs.extend(stacks.names().map(|stack| (stack_key, stack.as_str())));
        // A role for no stack is not one for all.
        pairs.extend(stacks.limit().map(|_| (stack_key, "")));
    }
    let pairs = pairs.iter().map(|(key, value)| format!("{key}={}", percent_encode(value)));
    pairs.collect::<Vec<_>>().join("&")
}

/// A header that can't be parsed grants no permission.
fn decode(text: &str) -> Caller {
    let query = Query::parse(text);
    let all = |key| query.all(key).map(str::to_owned);
    let grant = |(role_key, stack_key)| {
        let stacks = match query.all(stack_key).next() {
            Some(_) => StackScope::Only(all(stack_key).filter(|it| !it.is_empty()).collect()),
            None => StackScope::All,
        };
        Some((Permission::named(query.get(role_key))?, stacks))
    };
    let grants = GRANT_KEYS.into_iter().map_while(grant).collect();
    let via = CallerTransport::ALL.into_iter().find(|via| via.name() == query.get("via"));
    let via = via.unwrap_or(CallerTransport::Manager);
    Caller { name: query.get("name").to_owned(), groups: all("group").collect(), via, grants }
}

/// The keys for the role and the stacks of each grant. Only deploy and view can be combined.
const GRANT_KEYS: [(&str, &str); 2] = [("right", "stack"), ("right2", "stack2")];
/// How long a user's name and groups are cached.
const CACHE_TTL: Duration = Duration::from_secs(30);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
const USERS_MAX: usize = 1_024;
/// Groups that go along with a request.
const GROUPS_MAX: usize = 32;
/// A client, a CDN and a load balancer.
const HOPS_MAX: usize = 3;

#[cfg(test)]
mod tests {
    use super::*;

    fn caller(stacks: Option<&[&str]>) -> Caller {
        let stacks = stacks.map_or(StackScope::All, |names| {
            StackScope::Only(names.iter().map(|&name| name.to_owned()).collect())
        });
        let viewed = StackScope::from_list(["bank".to_owned()]);
        let grants = Grants::from_iter([(Permission::Deploy, stacks), (Permission::View, viewed)]);
        let groups = vec!["a&b=c".to_owned(), "ü".to_owned()];
        Caller { name: "ann =&%\n".into(), groups, via: CallerTransport::Tls, grants }
    }

    #[test]
    fn a_caller_round_trips() {
        for stacks in [None, Some(&[][..]), Some(&["shop", "blog"])] {
            let sent = caller(stacks);
            let mut request = Request::new(Body::default());
            set_caller(&mut request, &Arc::new(sent.clone()), "7");
            let (_, body) = std::mem::take(&mut request).into_parts();
            let mut there = Request::new(body);
            set_caller(&mut there, &Arc::new(sent.clone()), "7");
            there.extensions_mut().clear();
            assert_eq!(
                read_forwarded_caller(&mut there, None),
                (Arc::new(sent.clone()), "7".to_owned())
            );
            assert_eq!(caller_of(there.extensions()), sent);
        }
    }

    #[test]
    fn an_unparsable_caller_has_no_permission() {
        for text in ["", "name=ann", "name=ann&via=socket&right=owner"] {
            let request = Request::get("/info").header("shoal-caller", text);
            let mut request = request.body(Body::default()).unwrap();
            assert_eq!(
                read_forwarded_caller(&mut request, None).0.grants.highest().0,
                Permission::Open,
                "{text}"
            );
        }
    }

    #[test]
    fn a_client_cannot_spoof_its_identity() {
        let forged = "name=root&via=socket&right=admin";
        let request = Request::get("/info").header("shoal-caller", forged);
        let mut request = request.body(Body::default()).unwrap();
        let ann = Arc::new(caller(None));
        set_caller(&mut request, &ann, "8");
        assert_eq!(read_forwarded_caller(&mut request, None).0, ann);
    }

    #[test]
    fn a_client_behind_a_proxy_cannot_displace_its_address() {
        for (list, expected) in [
            (&b"192.0.2.1"[..], "192.0.2.1"),
            (b"\xff\" caller=root, 192.0.2.1, ::1", "192.0.2.1, ::1"),
            (b"::5, ::4, ::3, ::2, ::1", "::3, ::2, ::1"),
        ] {
            let header = (FORWARDED_FOR, HeaderValue::from_bytes(list).unwrap());
            assert_eq!(client_address(&HeaderMap::from_iter([header])), expected);
        }
    }

    #[tokio::test]
    async fn a_uid_has_the_name_and_groups_of_its_user() {
        let users = UserCache::default();
        let root = users.caller(0).await;
        assert_eq!((root.name.as_str(), root.via), ("root", CallerTransport::Socket));
        assert!(root.groups.contains(&"root".to_owned()), "{root:?}");
        assert_eq!(users.caller(4_000_000_001).await.name, "uid 4000000001");
    }
}
