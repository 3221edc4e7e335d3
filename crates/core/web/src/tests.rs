//! Tests how the labels of several services and Traefik's file become routes.

mod migration;
mod refresh;
mod sharing;

use std::cmp::Reverse;
use std::sync::Arc;

use base::{IdGenerator, Timestamp};
use state::{Change, ChangeAuthor, Snapshot, SnapshotBuilder};
use testkit::service_id;
use types::web::{Middleware, ProxyRoute, RouteTarget, TRAEFIK_FILE, TRAEFIK_LABELS};
use types::{SecretOrConfigId, SecretOrConfigKind, SecretOrConfigSpec, ServiceSpec, labels};

use super::*;

const LAN: &str = "M.lan.ipallowlist.sourcerange=10.0.0.0/8";
const YAML: &str = "http:\n  middlewares:\n    all:\n      chain: {middlewares: [lan]}\n    \
                    lan:\n      ipAllowList: {sourceRange: [10.0.0.0/8]}\n";
const TOML: &str = "[http.middlewares]\nall.chain.middlewares = ['lan']\n\
                    lan.ipAllowList.sourceRange = ['10.0.0.0/8']\n";

/// Reads a name and labels, separated by spaces. `R.` and `M.` abbreviate Traefik's prefixes.
fn spec(text: &str) -> ServiceSpec {
    let name = text.split(' ').next().unwrap();
    let json = serde_json::json!({"Name": name, "TaskTemplate": {"ContainerSpec": {"Image": "a"}}});
    let mut spec: ServiceSpec = serde_json::from_value(json).unwrap();
    let stack = name.split_once('_').map(|(stack, _)| (labels::STACK, stack));
    let given = text.split_whitespace().filter_map(|it| it.split_once('='));
    for (key, value) in std::iter::once(("traefik.enable", "true")).chain(given).chain(stack) {
        let key = key.replace("R.", "traefik.http.routers.");
        spec.labels.insert(key.replace("M.", "traefik.http.middlewares."), value.to_owned());
    }
    spec.labels.retain(|_, value| !value.is_empty());
    spec
}

fn cluster_at(level: u32, services: &[&str]) -> Snapshot {
    let mut cluster = (**testkit::fixture("node a ready").view.cluster().unwrap()).clone();
    cluster.format_level = level;
    cluster.spec.labels.insert(TRAEFIK_LABELS.into(), "on".into());
    let mut builder = SnapshotBuilder::new(1, Timestamp(1));
    builder.cluster(cluster);

    let mut view = builder.finish().unwrap();
    for text in services {
        let spec = Arc::new(spec(text));
        let create = Change::CreateService { id: service_id(&spec.name), spec };
        testkit::apply(&mut view, ChangeAuthor::Api, create);
    }
    view
}

#[test]
fn the_limit_on_routes_rises_at_level_8() {
    let service = |number: usize| {
        let hosts = Vec::from_iter((0..100).map(|host| format!("h{host}.s{number}.test")));
        format!("s{number} shoal.http={}", hosts.join(","))
    };
    for (level, max) in [(7, 2_000), (8, 20_000)] {
        let services = Vec::from_iter((1..max / 100).map(service));
        let mut services = Vec::from_iter(services.iter().map(String::as_str));
        let last = service(0);
        assert!(check_new(&cluster_at(level, &services), &spec(&last)).is_ok());

        services.push(&last);
        let full = cluster_at(level, &services);
        let fault = check_new(&full, &spec("one shoal.http=one.test")).unwrap_err();
        assert!(fault.message.contains(&format!("at most {max} routes")), "{fault}");
    }
}

fn store_file(view: &mut Snapshot, content: &[u8]) {
    let mut config = SecretOrConfigSpec { name: "file".into(), ..Default::default() };
    config.content.0.extend(content);
    let create = Change::CreateSecretOrConfig {
        id: SecretOrConfigId::MAX,
        kind: SecretOrConfigKind::Config,
        spec: Arc::new(config),
    };
    testkit::apply(view, ChangeAuthor::Api, create);
}

fn check_new(view: &Snapshot, spec: &ServiceSpec) -> Result<types::web::WebSpec, types::Fault> {
    check_service(view, || WebPlan::new(view), None, spec)
}

fn plan_of(services: &[&str]) -> WebPlan {
    WebPlan::new(&cluster_at(5, services))
}

/// The routes of `a.test`, in the order in which the proxy tries them.
fn routes(plan: &WebPlan) -> Vec<ProxyRoute> {
    routes_of(plan, "a.test")
}

fn routes_of(plan: &WebPlan, host: &str) -> Vec<ProxyRoute> {
    let all = plan.routes.values().map(|it| it.route.clone());
    let mut all: Vec<_> = all.filter(|it| it.host == host).collect();
    all.sort_by_key(|it| Reverse((it.rank, it.path.len())));
    all
}

fn routers(services: &[&str]) -> Vec<String> {
    routes(&plan_of(services)).into_iter().map(|it| it.router).collect()
}

#[test]
fn a_restriction_that_cannot_be_enforced_blocks_only_its_route() {
    for (extra, reason) in [
        ("R.b.middlewares=elsewhere", "is not defined"),
        ("R.b.middlewares=m@file M.m.compress=true M.m@file.compress=true", "--traefik-file"),
        ("R.b.middlewares=m M.m.basicauth.usersfile=/users", "usersfile"),
        ("R.b.middlewares=m M.m.basicauth.realm=only", "no user"),
        ("R.b.middlewares=m M.m.forwardauth.address=http://login", "shoal.http=:80"),
        ("R.b.middlewares=m M.m.forwardauth.address=https://b.test", "in this cluster"),
        ("R.b.middlewares=m M.m.headers.allowedhosts[0]=b.test", "not supported"),
        ("R.b.middlewares=m M.m.chain.middlewares=m,m", "exceed"),
        ("R.b.tls.options=clients@file", "--traefik-file"),
        ("R.b.entrypoints=vpn", "may be private"),
        ("R.b.entrypoints=web R.b.tls=true", "is for plain HTTP"),
        ("R.b.service=api@internal", "part of Traefik"),
    ] {
        let rules = "R.a.rule=Host(`a.test`) R.b.rule=Host(`a.test`)&&PathPrefix(`/b`)";
        let plan = plan_of(&[&format!("web {rules} {extra}")]);
        let blocked: Vec<_> =
            routes(&plan).iter().map(|it| it.target == RouteTarget::Blocked).collect();
        assert_eq!(blocked, [true, false], "{extra}");
        assert!(plan.label_problems[&service_id("web")][0].message.contains(reason), "{extra}");
    }
}

#[test]
fn chains_cannot_multiply_a_large_middleware() {
    let plan = plan_of(&[&format!(
        "web R.a.rule=Host(`a.test`) R.a.middlewares={0} M.c.chain.middlewares={1} \
         M.h.headers.customResponseHeaders.x={0}",
        "c,".repeat(500),
        "h,".repeat(16),
    )]);
    let route = routes(&plan).remove(0);
    assert_eq!((route.target, route.middlewares.len()), (RouteTarget::Blocked, 0));
}

#[test]
fn the_highest_priority_comes_first_and_a_tie_goes_to_the_restriction() {
    let open = "open R.a.rule=Host(`a.test`)&&PathPrefix(`/x`) R.a.priority=5";
    for (priority, first) in [(4, "open/a"), (5, "lan/b"), (0, "lan/b")] {
        let lan = format!("lan R.b.rule=Host(`a.test`) R.b.middlewares=lan {LAN}");
        assert_eq!(routers(&[open, &format!("{lan} R.b.priority={priority}")])[0], first);
    }
}

#[test]
fn a_redirect_without_entry_points_opens_no_path_over_https() {
    let all = routes(&plan_of(&[
        "web R.a.rule=Host(`a.test`)&&PathPrefix(`/api`) R.a.tls=true R.b.priority=99 \
         R.b.rule=Host(`a.test`) R.b.middlewares=m M.m.redirectscheme.scheme=https",
    ]));
    assert_eq!(all[0].options.entry_points, types::web::EntryPoints::Plain);
    assert!(all[0].sort_key < all[1].sort_key, "older nodes must try it last");
}

#[test]
fn a_redirect_on_both_entry_points_serves_its_own_name_over_https() {
    let all = routes(&plan_of(&[
        "web R.a.rule=Host(`b.test`) R.a.tls=true R.b.entrypoints=web,websecure \
         R.b.rule=Host(`a.test`) R.b.middlewares=m M.m.redirectscheme.scheme=https",
    ]));
    assert_eq!(all[0].options.entry_points, types::web::EntryPoints::Both);
}

#[test]
fn a_rule_without_a_host_stays_inside_its_stack() {
    let bank = "bank_web R.a.rule=Host(`a.test`)";
    for rule in ["PathPrefix(`/`)", "HostRegexp(`.+`)", "!Host(`b.test`)", "Unknown(`a`)"] {
        for (service, count) in
            [("shop_x", 1), ("bank_x", 2), ("x", 2), ("shop_x shoal.shared=true", 2)]
        {
            let other = format!("{service} R.b.priority=99 R.b.rule={rule}");
            assert_eq!(routers(&[bank, &other]).len(), count, "{other}");
        }
    }
    assert_eq!(routers(&[bank, "x R.b.rule=HostRegexp(`^b`)"]), ["bank_web/a"]);
}

#[test]
fn a_wildcard_does_not_serve_a_routers_unsupported_name() {
    for service in ["web", "shop_web"] {
        let plan = plan_of(&[&format!(
            "{service} R.a.rule=Host(`*.x.test`) R.b.rule=Host(`My_Admin.x.test`) \
             R.b.middlewares=lan {LAN}"
        )]);
        let all = routes_of(&plan, "*.x.test");
        assert!(all.iter().map(|it| it.target == RouteTarget::Blocked).eq([true, false]));

        let verdicts = all[0].rule.as_ref().unwrap().verdicts(&["my_admin.x.test", "b.x.test"]);
        assert_eq!(verdicts, [Some(true), Some(false)]);
        assert!(plan.certificates.keys().eq(["*.x.test"]));
        assert_eq!(plan.label_problems[&service_id(service)].len(), 1);
    }
}

#[test]
fn a_shared_middleware_finds_its_login_service_in_its_own_stack() {
    let login = "sso_auth shoal.http=:9091 M.sso.forwardauth.address=http://auth:9091/verify";
    let user = "shop_web R.a.rule=Host(`a.test`) R.a.middlewares=sso@swarm";
    let all = routes(&plan_of(&[login, user, "shop_auth shoal.http=:9091"]));
    assert_eq!(all[0].services().next().unwrap(), service_id("sso_auth").to_string());

    let conflict = routes(&plan_of(&[login, user, "other M.sso.compress=true"]));
    assert_eq!(conflict[0].target, RouteTarget::Blocked);
}

#[test]
fn a_token_cannot_change_or_read_the_middlewares_of_other_stacks() {
    let own = format!("shop_web {LAN}");
    let bank = "bank_web R.a.rule=Host(`a.test`) R.a.middlewares=all,zip M.zip.compress=true \
                M.all.chain.middlewares=lan,missing M.key.headers.customrequestheaders.key=1";
    let view = cluster_at(5, &[bank, &own]);
    let is_allowed = |new: Option<&ServiceSpec>| {
        let stacks = ["shop".to_owned()].into();
        check_delegated_change(&view, &stacks, Some(service_id("shop_web")), new).is_ok()
    };

    assert!(!is_allowed(None));
    for (extra, expected) in [
        ("M.own.compress=true", true),
        ("M.zip.compress=true", true),
        ("R.b.rule=Host(`b.test`) R.b.middlewares=zip", true),
        ("M.lan.ipallowlist.sourcerange=0.0.0.0/0", false),
        ("M.zip.addprefix.prefix=/a", true),
        ("M.missing.compress=true", false),
        ("traefik.http.mistyped=1", false),
        ("R.b.rule=Host(`b.test`) R.b.middlewares=key", false),
        ("shoal.http=b.test shoal.http-forward-auth=http://bank_web", false),
    ] {
        assert_eq!(is_allowed(Some(&spec(&format!("{own} {extra}")))), expected, "{extra}");
    }
}

#[test]
fn a_higher_priority_moves_a_name() {
    let blue = "blue shoal.http=a.test";
    let green = "green shoal.http=a.test shoal.http-priority=1";
    let check = |level, text: &str| check_new(&cluster_at(level, &[blue]), &spec(text));
    assert!(check(5, "green shoal.http=a.test").is_err());
    assert!(check(5, green).is_ok());
    assert_eq!(routers(&[blue, green]), ["green/"]);
}

#[test]
fn the_file_is_read_in_both_formats_and_in_the_encodings_of_windows() {
    let windows = format!("\u{feff}{}", YAML.replace('\n', "\r\n"));
    let wide: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for content in [YAML.as_bytes(), TOML.as_bytes(), windows.as_bytes(), wide.as_slice()] {
        let mut view = cluster_at(5, &["web R.a.rule=Host(`a.test`) R.a.middlewares=all@file"]);
        let mut settings = view.cluster().unwrap().spec.clone();
        settings.labels.insert(TRAEFIK_FILE.into(), "file".into());
        assert_eq!(
            routes(&WebPlan::with_settings(&view, &settings))[0].target,
            RouteTarget::Blocked
        );

        store_file(&mut view, content);
        let all = routes(&WebPlan::with_settings(&view, &settings));
        assert!(matches!(all[0].middlewares[..], [Middleware::AllowList { .. }]));
    }
}

#[test]
fn a_damaged_file_never_turns_an_allow_list_into_nothing() {
    let mut random = IdGenerator::new(71);
    for text in [YAML, TOML].repeat(300) {
        let mut bytes = text.as_bytes().to_vec();
        bytes[random.random_below(text.len() as u64) as usize] = random.random_below(128) as u8;
        let file = parse_traefik_file(&bytes).unwrap_or_default();
        let steps = file.middlewares.get("lan@file").map(|it| it.steps.clone());
        assert_ne!(steps, Some(Ok(Vec::new())), "{bytes:?}");
    }
}

#[test]
fn an_open_route_drops_the_identity_headers_of_its_names_login() {
    let app = "app traefik.enable= shoal.http=a.test shoal.http-forward-auth=http://sso \
               shoal.http-forward-auth-headers=x-team,authorization";
    let open = "open traefik.enable= shoal.http=a.test/pub,b.test";
    for login in ["sso traefik.enable= shoal.http=:80", "unrelated"] {
        let plan = plan_of(&[app, open, login]);
        let removing = |name: &str| {
            let rule = (name.to_owned(), String::new());
            let removes = |it: &Middleware| match it {
                Middleware::Headers { request, .. } => request.contains(&rule),
                _ => false,
            };
            let found = plan.routes.values().filter(|it| it.route.middlewares.iter().any(removes));
            found.map(|it| it.route.path.clone()).collect::<Vec<_>>()
        };

        assert_eq!(removing("remote-user"), ["/pub"]);
        assert_eq!(removing("x-team"), ["/pub"]);
        assert!(removing("authorization").is_empty());
    }
}

#[test]
fn a_wildcard_does_not_serve_the_requests_of_the_files_routers() {
    for (labels, expected) in [
        ("R.a.rule=Host(`*.test`)", 1),
        ("R.a.rule=PathPrefix(`/`) R.a.priority=1", 1),
        ("R.a.rule=Host(`*.test`) R.a.priority=99", 0),
        ("R.a.rule=Host(`b.test`)", 0),
    ] {
        let mut view = cluster_at(5, &[&format!("web {labels}")]);
        store_file(&mut view, b"[http.routers.admin]\nrule = 'Host(`a.test`, `api.test`)'");
        let mut settings = view.cluster().unwrap().spec.clone();
        settings.labels.insert(TRAEFIK_FILE.into(), "file".into());
        settings.labels.insert(types::web::API_NAME.into(), "api.test".into());

        let plan = WebPlan::with_settings(&view, &settings);
        let targets = |host| Vec::from_iter(routes_of(&plan, host).into_iter().map(|it| it.target));
        assert_eq!(targets("a.test"), vec![RouteTarget::Blocked; expected], "{labels}");
        assert_eq!(targets("api.test"), [RouteTarget::Api]);
        assert!(!plan.certificates.contains_key("a.test"));
    }
}

#[test]
fn a_login_service_can_refresh_its_session_cookie() {
    let web = "web traefik.enable= shoal.http=a.test shoal.http-forward-auth=http://login:80/";
    let plan = plan_of(&[web, "login traefik.enable= shoal.http=:80"]);
    let Middleware::ForwardAuth(login) = &routes(&plan)[0].middlewares[0] else { panic!() };
    assert!(login.returns_cookie(b"_oauth2_proxy") && login.returns_cookie(b"_oauth2_proxy_1"));
}
