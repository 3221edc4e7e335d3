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
    let routes = read(&format!("{labels}Next.test")).unwrap().routes;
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
    assert_eq!(api.steps[2], RouteStep::Ready(Middleware::StripPrefix(vec!["/api".into()])));
    assert_eq!(api.secrets().collect::<Vec<_>>(), ["users"]);
    let headers = [("x-one".to_owned(), "1".to_owned()), ("server".to_owned(), String::new())];
    let headers = Middleware::Headers { request: Vec::new(), response: headers.to_vec() };
    assert_eq!(api.steps[0], RouteStep::Ready(headers));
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
        (HTTP_ALLOW, ""),
        (HTTP_ALLOW, "10.0.0.0/33"),
        (HTTP_FORWARD_AUTH, "https://a.com"),
        (HTTP_FORWARD_AUTH, "http://user@login"),
        (HTTP_FORWARD_AUTH_HEADERS, "x-user"),
        (HTTP_RATE_LIMIT, "0/s"),
        (HTTP_RATE_LIMIT, "5/0s"),
        (HTTP_MAINTENANCE, "off"),
        (HTTP_PRIORITY, "high"),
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
    let names = ["a.com/api", "a.com/docs", "a.com", "b.com", "a.com", "b.com"];
    assert_eq!(summary(&spec), names.map(|name| format!("{name} Forward(8000)")));
    let used = reachable_names(spec.routes[0].steps.iter(), &[&spec.middlewares]);
    assert_eq!(Vec::from_iter(used), ["auth", "both", "strip", "sts"]);
    let first = |name: &str| spec.middlewares[name].steps.clone().unwrap().remove(0);
    let RouteStep::Ready(Middleware::BasicAuth(auth)) = first("auth") else { panic!() };
    assert_eq!(auth.users.0, "a:1\nb:2");
    let RouteStep::Ready(Middleware::Headers { response, .. }) = first("sts") else { panic!() };
    assert_eq!(response[0].1, "max-age=60");
    assert!(spec.routes[..4].iter().all(|route| !route.options.allows_http));
    assert!(spec.routes[4..].iter().all(|route| route.options.allows_http));
}

#[test]
fn a_host_pattern_claims_the_names_that_need_certificates() {
    for (pattern, expected) in [
        (r"^(www\.)?a\.com$", "a.com www.a.com"),
        (r"^(x|y)\.a\.com$", "x.a.com y.a.com"),
        (r"^(.+\.)?a\.com$", "*.a.com a.com"),
        ("{sub:[a-z]+}.a.com", "*.a.com"),
        (".+", ""),
    ] {
        let spec = traefik(&format!("R.a.rule=HostRegexp(`{pattern}`)"));
        let hosts: Vec<_> = spec.routes.iter().map(|it| it.host.as_str()).collect();
        assert_eq!(hosts.join(" "), expected);
    }
}

/// Returns a rule, and whether it matches a GET request for `a.com/x`.
fn random_rule(random: &mut IdGenerator, depth: u32) -> (String, bool) {
    let leaves = [
        ("Host(`a.com`)", true),
        ("Host(`b.com`)", false),
        ("Host(\"*.com\")", true),
        ("HostRegexp(`^a`)", true),
        ("PathPrefix(`/x`)", true),
        ("PathPrefix(`/xy`)", false),
        ("Path(`/`)", false),
        ("Unknown(`a`)", true),
        ("Unknown(`b`)", false),
    ];
    if depth == 0 {
        let (text, is_match) = leaves[random.random_below(leaves.len() as u64) as usize];
        return (text.to_owned(), is_match);
    }

    let a = random_rule(random, depth - 1);
    let b = random_rule(random, depth - 1);
    match random.random_below(3) {
        0 => (format!("!{}", a.0), !a.1),
        1 => (format!("({} && {})", a.0, b.0), a.1 && b.1),
        _ => (format!("({} || {})", a.0, b.0), a.1 || b.1),
    }
}

#[test]
fn a_rule_is_listed_wherever_it_matches() {
    let mut random = IdGenerator::new(71);
    for round in 0..2_000 {
        let (rule, is_match) = random_rule(&mut random, round % 4);
        let spec = traefik(&format!("R.a.rule={rule}"));
        let found = spec.routes.iter().chain(&spec.hostless).find(|it| {
            (it.host == ANY_HOST || host_matches(&it.host, "a.com"))
                && "/x".starts_with(&it.path)
                && it.rule.iter().all(|rule| rule.verdicts(&["a.com"]) != [Some(false)])
        });
        match is_match {
            true => assert!(found.is_some(), "{rule}"),
            // An unknown matcher blocks every request that it might match.
            false if rule.contains("Unknown") => {
                assert!(found.is_none_or(|it| it.action == RouteAction::Block), "{rule}");
            }
            false => assert!(found.is_none_or(|it| it.rule.is_some()), "{rule}"),
        }
    }
}

#[test]
fn a_sticky_cookie_keeps_its_attributes() {
    let spec = traefik("R.a.rule=Host(`a.com`)\nS.a.loadbalancer.sticky.cookie.sameSite=none");
    let attributes = spec.routes[0].options.sticky_attributes.clone().unwrap();
    assert_eq!(attributes.same_site.as_deref(), Some("None"));
}

#[test]
fn mixing_both_kinds_of_labels_never_drops_a_restriction() {
    let router = "traefik.enable=true\nR.a.rule=Host(`a.com`)";
    let protected =
        format!("{router}\nR.a.middlewares=m\nM.m.basicauth.users=a:1\nshoal.http=a.com");
    assert_eq!(read(&format!("{router}\nshoal.http-auth=users")).unwrap_err().field, HTTP_AUTH);
    assert_eq!(read(&protected).unwrap_err().field, HTTP);
    assert!(read(&format!("{protected}\nshoal.http-auth=users")).is_ok());
}

#[test]
fn harmless_traefik_labels_only_warn() {
    let spec = traefik(
        "R.a.rule=Host(`a.com`)\nR.a.observability.metrics=true\n\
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
        "S.a.loadbalancer.server.url=http://login",
        "S.a.weighted.services[0].name=b",
        "S.a.middlewares[0]=auth",
        "traefik.frontend.auth.basic.users=a:1",
        "traefik.admin.frontend.whitelist.sourcerange=10.0.0.0/8",
        "traefik.tls.options.default.clientauth.cafiles=ca.pem",
        "R.b.rule=Host(`a.com`) && Method(\nR.b.middlewares=auth",
    ] {
        let spec = traefik(&format!("R.a.rule=Host(`a.com`)\n{extra}"));
        assert_eq!(summary(&spec), ["a.com Block"], "{extra}");
        assert!(!spec.rejections.is_empty(), "{extra}");
    }
}

#[test]
fn a_router_claims_every_host_on_which_it_may_block_others() {
    let spec = traefik("R.a.rule=Host(`a.com`) && !Method(`GET`)\nR.a.middlewares=auth");
    assert_eq!(spec.routes[0].host, "a.com");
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
