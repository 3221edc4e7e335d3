//! Tests for Shoal's and Traefik's labels.

use base::IdGenerator;

use super::*;

/// `labels` has one `KEY=VALUE` on each line. `R.`, `S.` and `M.` abbreviate Traefik's prefixes.
fn read(labels: &str) -> Result<WebSpec, Fault> {
    let label = |line: &str| {
        let (key, value) = line.trim().split_once('=')?;
        let key =
            key.replace("R.", "traefik.http.routers.").replace("S.", "traefik.http.services.");
        Some((key.replace("M.", "traefik.http.middlewares."), value.replace("\\n", "\n")))
    };
    let labels = labels.lines().filter_map(label).collect();
    ServiceSpec { labels, ..ServiceSpec::default() }.web(LabelDialect::ShoalAndTraefik)
}

fn traefik(labels: &str) -> WebSpec {
    read(&format!("traefik.enable=true\n{labels}")).unwrap()
}

fn summary(spec: &WebSpec) -> Vec<String> {
    spec.routes.iter().map(|it| format!("{}{} {:?}", it.host, it.path, it.action)).collect()
}

#[test]
fn a_preview_name_is_claimed_and_restricted_like_the_first_name() {
    let labels = "shoal.http=a.test:8000, a.test/api:9000, b.test/other
                  shoal.http-auth=users
                  shoal.http-clients=ca
                  shoal.http-preview=";
    let routes = read(&format!("{labels}Next.test")).unwrap().into_claims();
    let preview =
        |at: usize| WebRoute { host: "next.test".into(), is_preview: true, ..routes[at].clone() };
    assert_eq!(routes[3..], [preview(0), preview(1)]);

    assert_eq!(read(&format!("{labels}b.test")).unwrap_err().field, HTTP_PREVIEW);
}

#[test]
fn names_paths_ports_and_options_are_read() {
    let spec = read(
        "shoal.http=Shop.Example.com.:8000, shop.example.com/api/:9000,*.example.com
         shoal.http-redirect=www.example.com
         shoal.http-strip=true
         shoal.http-auth=users
         shoal.http-headers=X-One: 1\r\\nServer:",
    )
    .unwrap();
    let expected = [
        "shop.example.com Forward(8000)",
        "shop.example.com/api Forward(9000)",
        "*.example.com Forward(80)",
        "www.example.com Redirect(\"shop.example.com\")",
    ];
    assert_eq!(summary(&spec), expected);
    let api = &spec.routes[1];
    assert_eq!(api.options.strip_prefixes, ["/api"]);
    assert_eq!(api.secrets().collect::<Vec<_>>(), ["users"]);
    let headers = [("x-one".to_owned(), "1".to_owned()), ("server".to_owned(), String::new())];
    assert_eq!(api.options.response_headers, headers);
}

#[test]
fn an_error_names_its_label() {
    for (label, value) in [
        (HTTP, ""),
        (HTTP, "https://a.com"),
        (HTTP, "a.com:0"),
        (HTTP, "a.com:80/api"),
        (HTTP, "a.com/../x"),
        (HTTP, "a.com,a.com:81"),
        (HTTP, "a.*.com"),
        (HTTP, "1.2.3"),
        (HTTP, "bücher.de"),
        (HTTP_AUTH, ""),
        ("shoal.http-auht", "users"),
        (HTTP_REDIRECT, "a.com"),
        (HTTP_HEADERS, "Content-Length: 5"),
        (HTTP_HEADERS, "no colon"),
        (HTTP_PROTOCOL, "grpc"),
        (HTTP_STICKY, "yes"),
    ] {
        let fault = read(&format!("shoal.http=a.com\n{label}={value}")).unwrap_err();
        assert_eq!(fault.field, label, "{value}");
    }
}

#[test]
fn private_names_and_wildcards() {
    for name in ["nas", "a.internal", "*.b.test", "a.home.arpa", "192.0.2.1"] {
        assert!(is_private_name(name), "{name}");
    }
    assert!(!is_private_name("contest.com") && !is_private_name("a.contest"));
    assert!(host_matches("*.a.com", "b.a.com") && hosts_overlap("b.a.com", "*.a.com"));
    assert!(!host_matches("*.a.com", "a.com") && !host_matches("*.a.com", "c.b.a.com"));
}

#[test]
fn a_typical_traefik_service_needs_no_changes() {
    let spec = traefik(
        "traefik.docker.network=public
         R.app-http.rule=Host(`a.com`) || Host(`b.com`)
         R.app-http.entrypoints=http
         R.app-http.middlewares=https-redirect
         R.app-https.rule=Host(`a.com`, `b.com`)
         R.app-https.entryPoints=https
         R.app-https.tls.certresolver=le
         R.api.rule=Host(`a.com`) && (PathPrefix(`/api`) || PathPrefix(`/docs`))
         R.api.tls=true
         R.api.middlewares=both@swarm
         M.both.chain.middlewares=strip,auth,sts
         M.strip.stripprefix.prefixes=/api
         M.auth.basicauth.users=a:1,b:2
         M.sts.headers.stsSeconds=60
         S.app.loadbalancer.server.port=8000",
    );
    assert_eq!([&spec.warnings[..], &spec.rejections].concat(), [""; 0]);
    let names = ["a.com/api", "a.com/docs", "a.com", "b.com"];
    assert_eq!(summary(&spec), names.map(|name| format!("{name} Forward(8000)")));
    let api = &spec.routes[0];
    assert_eq!(api.users, [UserList::Inline(RedactedString("a:1\nb:2".into()))]);
    assert_eq!(api.options.response_headers[0].1, "max-age=60");
    assert!(spec.routes.iter().all(|route| !route.options.allows_http));
}

#[test]
fn a_traefik_label_that_may_restrict_access_blocks_its_route() {
    for extra in [
        "R.admin.middlewares=elsewhere",
        "R.admin.middlewares=auth@file\nM.auth.basicauth.users=a:1",
        "R.admin.middlewares=m\nM.m.ipallowlist.sourcerange=10.0.0.0/8",
        "R.admin.middlewares=m\nM.m.basicauth.usersfile=/users",
        "R.admin.middlewares=m\nM.m.basicauth.realm=only",
        "R.admin.middlewares=m\nM.m.forwardauth.address=http://login",
        "R.admin.middlewares=m\nM.m.chain.middlewares=m",
        "R.admin.tls.options=clients@file",
        "R.admin.entrypoints=vpn",
        "R.admin.service=api@internal",
        "R.twin.rule=Host(`a.com`) && PathPrefix(`/admin`)",
    ] {
        let rules = "R.all.rule=Host(`a.com`)\nR.admin.rule=Host(`a.com`) && PathPrefix(`/admin`)";
        let spec = traefik(&format!("{rules}\n{extra}"));
        let mut routes = summary(&spec);
        routes.sort();
        assert_eq!(routes, ["a.com Forward(80)", "a.com/admin Block"], "{extra}");
        assert!(spec.rejections.concat().contains("not served"), "{extra}");
    }
    let unknown = "R.all.rule=Host(`a.com`)\nR.x.rule=Host(`a.com`) && Method(`POST`)";
    assert_eq!(summary(&traefik(unknown)), ["a.com Forward(80)"]);
    assert_eq!(summary(&traefik(&format!("{unknown}\nR.x.middlewares=auth"))), ["a.com Block"]);
}

#[test]
fn chains_cannot_multiply_a_large_middleware() {
    let spec = traefik(&format!(
        "R.a.rule=Host(`a.com`)\nR.a.middlewares={}\nM.c.chain.middlewares={}\n\
         M.h.headers.customResponseHeaders.x={}",
        "c,".repeat(1_000),
        "h,".repeat(16),
        "a".repeat(1_000),
    ));
    assert_eq!(summary(&spec), ["a.com Block"]);
    assert!(spec.routes[0].options.response_headers.len() < 40);
}

#[test]
fn mixing_both_kinds_of_labels_never_drops_a_restriction() {
    let router = "traefik.enable=true\nR.a.rule=Host(`a.com`)";
    let protected =
        format!("{router}\nR.a.middlewares=m\nM.m.basicauth.users=a:1\nshoal.http=a.com");
    assert_eq!(read(&format!("{router}\nshoal.http-auth=users")).unwrap_err().field, HTTP_AUTH);
    assert_eq!(read(&protected).unwrap_err().field, HTTP);
    assert!(read(&format!("{protected}\nshoal.http-auth=users")).is_ok());
    let exact = traefik("R.a.rule=Host(`a.com`) && Path(`/admin`)\nR.a.middlewares=m@file");
    assert_eq!(summary(&exact), ["a.com/admin Block"]);
}

#[test]
fn harmless_traefik_labels_only_warn() {
    let spec = traefik(
        "R.a.rule=Host(`a.com`)\nR.a.middlewares=gzip\nM.gzip.compress=true\n\
         traefik.tcp.routers.b.rule=x",
    );
    assert_eq!((summary(&spec), spec.warnings.len()), (vec!["a.com Forward(80)".to_owned()], 2));
    let disabled = read("R.a.rule=Host(`a.com`)").unwrap();
    assert!(disabled.routes.is_empty() && disabled.warnings.len() == 1);
}

#[test]
fn random_labels_only_produce_canonical_routes() {
    let words = [
        "Host(`a.com`)",
        "Host(`B.com`,`é`)",
        "PathPrefix(`/x`)",
        "PathPrefix(`/..`)",
        "&&",
        "||",
        "(",
        ")",
        "`",
        "!",
        "a.com",
        ":",
        "80",
        "/",
        ",",
        "*.",
        " ",
        "é",
    ];
    let mut random = IdGenerator::new(49);
    let mut found = 0;
    for _ in 0..20_000 {
        let length = random.random_below(7);
        let mut pick = |_| words[random.random_below(words.len() as u64) as usize];
        let text: String = (0..length).map(&mut pick).collect();
        let own = read(&format!("shoal.http={text}")).unwrap_or_default();
        for route in own.routes.iter().chain(&traefik(&format!("R.a.rule={text}")).routes) {
            assert_eq!(parse_host(&route.host).as_ref(), Ok(&route.host));
            assert!(route.path.is_empty() || names::check_path(&route.path).is_ok(), "{text}");
            found += 1;
        }
    }
    assert!(found > 100, "{found}");
}

#[test]
fn traefik_labels_that_are_not_listed_as_harmless_block_the_route() {
    for extra in [
        "R.a.Middlewares=auth\nR.a.middlewares=",
        "R.a.priority=high",
        "R.a.priorityclass=1",
        "R.a.middlewares=m\nM.m.headers.allowedhosts[0]=b.com",
        "S.a.loadbalancer.server.url=http://login",
        "S.a.weighted.services[0].name=b",
        "S.a.middlewares[0]=auth",
        "traefik.frontend.auth.basic.users=a:1",
        "traefik.admin.frontend.whitelist.sourcerange=10.0.0.0/8",
        "traefik.tls.options.default.clientauth.cafiles=ca.pem",
        "R.b.rule=Host(`a.com`) && Method(`POST`)\nR.b.service=noop@internal",
    ] {
        let spec = traefik(&format!("R.a.rule=Host(`a.com`)\n{extra}"));
        assert_eq!(summary(&spec), ["a.com Block"], "{extra}");
        assert!(!spec.rejections.is_empty(), "{extra}");
    }
}

#[test]
fn a_router_claims_every_host_on_which_it_may_block_others() {
    let spec = traefik("R.a.rule=Host(`a.com`) && !Method(`GET`)\nR.a.middlewares=auth");
    assert!(spec.routes.is_empty());
    assert_eq!(spec.into_claims()[0].host, "a.com");
}

#[test]
fn without_a_constraint_only_an_instance_that_is_called_public_is_served() {
    for (label, value, is_served) in [
        ("traefik.constraint-label", "proxy_public", true),
        ("traefik.constraint-label", "non-public", false),
        ("traefik.constraint-label", "traefik", false),
        ("traefik.constraint-label", "", false),
        ("Traefik.Tags", "internal", false),
        ("traefik.tags", "web, public", true),
        ("traefik.scope.external", "true", true),
        ("traefik.scope.external", "false", false),
        ("traefik.exclude", "public", false),
    ] {
        let labels = [
            ("traefik.enable", "true"),
            ("traefik.http.routers.a.rule", "Host(`a.com`)"),
            (label, value),
        ];
        let labels = labels.iter().map(|it| (it.0.to_owned(), it.1.to_owned())).collect();
        let spec = ServiceSpec { labels, ..ServiceSpec::default() };
        let web = spec.public_web(LabelDialect::ShoalAndTraefik, &WebSettings::default()).unwrap();
        assert_eq!(web.routes[0].action != RouteAction::Block, is_served, "{label}={value}");
    }
}

#[test]
fn a_redirect_without_entry_points_opens_no_path_over_https() {
    let spec = traefik(
        "R.a.rule=Host(`a.com`) && PathPrefix(`/api`)\nR.a.tls=true
         R.b.rule=Host(`a.com`)\nR.b.middlewares=m\nM.m.redirectscheme.scheme=https",
    );
    assert_eq!(summary(&spec), ["a.com/api Forward(80)", "a.com Block"]);
}
