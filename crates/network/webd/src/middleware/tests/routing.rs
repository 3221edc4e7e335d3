//! Tests the choice of a route, and the middlewares that change a URL.

use serde_json::json;
use types::request_log::RequestQuery;
use types::web::{ANY_HOST, ProxyRoute, RouteTarget};

use super::Site;

#[tokio::test]
async fn a_rule_holds_for_every_spelling() {
    let site = Site::start().await;
    for (rule, request, status) in [
        (json!({"Path": "/a b"}), "GET /a%20b", 404),
        (json!({"Path": "/a"}), "GET /a/.", 400),
        (json!({"PathPrefix": "/a"}), "GET //a", 404),
        (json!({"PathPrefix": "/a"}), "GET /%61", 400),
        (json!({"PathPrefix": "/a"}), "GET /b/../c", 400),
        (json!({"PathRegexp": "php$"}), "GET /a.php;b", 400),
        (json!({"Method": "POST"}), "post /", 404),
        (json!({"Query": ["m", "d"]}), "GET /?m=1;m=%64", 404),
        (json!({"HeaderRegexp": ["a", "^c"]}), "GET /|A: b|A: cd", 404),
        (json!({"Header": ["x-real-ip", "1"]}), "GET /|X-Real-Ip: 1", 200),
        (json!({"All": [{"Host": "*.test"}, {"ClientIp": "127.0.0.0/8"}]}), "GET /", 404),
        (json!({"HostRegexp": "("}), "GET /", 503),
    ] {
        site.set_routes(vec![site.route(json!({"rule": {"Not": rule}}))]);
        site.expect(request, status, &[]).await;
    }
}

#[tokio::test]
async fn the_entry_point_counts_before_the_rank_and_the_rank_before_the_path() {
    let site = Site::start().await;
    for (rank, side, status) in [(0, "Both", 200), (1, "Both", 418), (1, "Tls", 200)] {
        let wide = site.route(json!({"rank": rank, "options": {"entry_points": side}}));
        let wide = ProxyRoute { target: RouteTarget::Noop, ..wide };
        site.set_routes(vec![wide, site.route(json!({"path": "/a"}))]);
        site.expect("GET /a", status, &[]).await;
    }
}

#[tokio::test]
async fn routes_for_any_name_only_serve_unknown_names() {
    let site = Site::start().await;
    let any = ProxyRoute { host: ANY_HOST.into(), ..site.route(json!({})) };
    let own = site.route(json!({"path": "/a", "options": {"requires_tls13": true}}));
    site.set_routes(vec![any, own]);

    site.expect("GET http://other/b/%2e%2e/c", 200, &["</c>"]).await;
    site.expect("GET /", 404, &[]).await;
    site.expect("GET /a", 403, &["TLS 1.3"]).await;
}

#[tokio::test]
async fn rewrites_keep_the_query_and_create_no_parent_segment() {
    let site = Site::start().await;
    site.set(
        json!([{"StripPrefix": ["/api"]}, {"StripPrefixRegex": ["/v."]}, {"AddPrefix": "/x"}]),
    );
    site.expect("GET //api/v1/a%2fb?c", 200, &["</x/a%2Fb?c>", "prefix=/api", "prefix=/v1"]).await;
    site.expect("GET /api../admin", 400, &[]).await;

    site.set(json!([{"ReplacePath": "/a b"}]));
    site.expect("GET /c?d|X-Replaced-Path: forged", 200, &["</a%20b?d>", "=/c\n", "!forged"]).await;

    site.set(json!([{"ReplacePathRegex": {"pattern": "^/a(.*)", "replacement": "/b/$1"}}]));
    site.expect("GET /ac", 200, &["</b/c>"]).await;
    site.expect("GET /a../c", 400, &[]).await;
}

#[tokio::test]
async fn redirects_depend_on_the_method_and_do_not_loop() {
    let site = Site { is_behind_proxy: true, ..Site::start().await };
    site.set(json!([{"RedirectScheme": {"scheme": "https", "port": 443, "is_permanent": true}}]));
    site.expect("GET http://a.test:81/a?b", 301, &["https://a.test/a?b"]).await;
    site.expect("GET /|X-Forwarded-Proto: https", 200, &[]).await;

    site.set(json!([{"RedirectRegex": {"pattern": "a.test/a", "replacement": "b.test/"}}]));
    site.expect("POST http://A.test./%61b", 307, &["http://b.test/b"]).await;
}

#[tokio::test]
async fn a_blocked_route_is_logged_under_its_owner() {
    let site = Site::start().await;
    let route = site.route(json!({"owner": "shop"}));
    site.set_routes(vec![ProxyRoute { target: RouteTarget::Blocked, ..route }]);
    site.expect("GET /", 503, &[]).await;

    let log = site.proxy.requests(&RequestQuery { tail: 9, ..Default::default() });
    assert_eq!(log.entries[0].service, "shop");
}

#[tokio::test]
async fn a_final_dot_must_not_change_the_result_of_a_pattern() {
    let site = Site::start().await;
    for (pattern, status) in [("^a", 200), ("test$", 400)] {
        site.set_routes(vec![site.route(json!({"rule": {"HostRegexp": pattern}}))]);
        site.expect("GET http://a.test.:80/", status, &[]).await;
    }
}

#[tokio::test]
async fn patterns_do_a_bounded_amount_of_work_for_one_request() {
    let site = Site::start().await;
    let long = format!("GET /{}", "a".repeat(5_000));
    let patterns = vec![json!({"PathRegexp": "^/b"}); 16];
    site.set_routes(vec![site.route(json!({"rule": {"Not": {"Any": patterns}}}))]);
    site.expect("GET /a", 200, &[]).await;
    site.expect(&long, 400, &["too long"]).await;

    site.set(json!([{"ReplacePathRegex": {"pattern": "a", "replacement": "b".repeat(1_000)}}]));
    site.expect(&long, 414, &[]).await;
}

#[tokio::test]
async fn a_fully_stripped_path_is_empty_for_the_next_rewrite() {
    let site = Site::start().await;
    site.set(json!([{"StripPrefix": ["/docs"]}, {"AddPrefix": "/api"}, {"AddPrefix": "/x"}]));
    site.expect("GET /docs?a", 200, &["</x/api?a>"]).await;
    site.expect("GET /docs/", 200, &["</x/api/>"]).await;

    site.set(json!([{"StripPrefix": ["/docs"]}, {"ReplacePath": "/fixed"}]));
    site.expect("GET /docs", 200, &["</fixed>", "replaced-path=\n"]).await;

    site.set(json!([{"StripPrefix": ["/docs"]}]));
    site.expect("GET /docs?a", 200, &["</?a>"]).await;
}

#[tokio::test]
async fn header_rules_see_neither_the_proxys_own_hop_nor_the_host() {
    let site = Site { is_behind_proxy: true, ..Site::start().await };
    let forwarded = "GET /|X-Forwarded-For: 192.0.2.1";
    for (rule, request, status) in [
        (json!({"HeaderRegexp": ["x-forwarded-for", "127"]}), forwarded, 404),
        (json!({"HeaderRegexp": ["x-forwarded-for", ""]}), "GET /", 404),
        (json!({"Header": ["x-forwarded-for", "192.0.2.1"]}), forwarded, 200),
        (json!({"Header": ["host", "a.test"]}), "GET /", 404),
    ] {
        site.set_routes(vec![site.route(json!({"rule": rule}))]);
        site.expect(request, status, &[]).await;
    }
}
