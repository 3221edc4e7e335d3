//! Tests the middlewares that keep clients from a task.

use serde_json::json;
use tokio::time::timeout;
use types::ServiceId;
use types::request_log::RequestQuery;

use super::{PATIENCE, Site, listen};

const FORGED: &str = "Remote-User: forged|Remote_User: forged|Connection: Remote-User|\
                      Trailer: remote-user|Transfer-Encoding: chunked||1|a|0|Remote-User: forged";

#[tokio::test]
async fn only_a_password_can_name_the_user() {
    let site = Site::start().await;
    site.set(json!([{"BasicAuth": {
        "users": "c:{SHA}VBPuJHI7uixaa6LQGWx4s+5GKNE=",
        "realm": "staff", "removes_header": true, "user_header": "remote-user",
    }}]));

    site.expect("GET /|Connection: upgrade|Upgrade: websocket", 401, &["realm=\"staff\""]).await;
    let request = format!("POST /|Authorization: Basic YzpteVBhc3N3b3Jk|{FORGED}");
    site.expect(&request, 200, &["remote-user=c\n", "!forged", "!authorization"]).await;
}

#[tokio::test]
async fn the_login_service_sees_the_real_request_and_names_the_user() {
    let site = Site { is_behind_proxy: true, ..Site::start().await };
    site.set(json!([{"ForwardAuth": {
        "service": "a", "port": site.task_port, "authority": "auth", "path": "/login",
        "response_headers_pattern": "^Remote-", "cookies": ["fresh"],
        "trusts_forwarded_headers": true,
    }}]));

    let request = format!("POST /|X-Login: 200|Remote.Email: forged|{FORGED}");
    site.expect(&request, 200, &["remote-user=ann", "set-cookie: fresh=1", "!forged"]).await;
    let request = "GET //%61?b|X-Login: 302|X-Forwarded-Uri: /forged|X_Original_Url: /forged";
    site.expect(request, 302, &["uri=/a?b\n", "location: http://auth/form", "!forged"]).await;
    site.expect("GET /public/..%2fadmin|X-Login: 200", 400, &[]).await;
}

#[tokio::test]
async fn an_unreachable_login_service_blocks_requests_and_is_reported() {
    let site = Site::start().await;
    let id = ServiceId::MAX.to_string();
    site.set(json!([{"ForwardAuth": {"service": id, "authority": "auth"}}]));
    site.expect("GET /", 500, &[]).await;

    assert_eq!(site.proxy.failed_requests()[0].service, ServiceId::MAX);
    let log = site.proxy.requests(&RequestQuery { tail: 9, ..Default::default() });
    assert!(log.entries[0].reason.ends_with("auth failed: the service has no running task"));
}

#[tokio::test]
async fn an_allow_list_believes_only_trusted_proxies() {
    let mut site = Site::start().await;
    for strategy in [json!("Client"), json!({"Depth": 1}), json!({"Excluding": ["10.0.0.0/8"]})] {
        for (is_trusted, status) in [(false, 403), (true, 200)] {
            site.is_behind_proxy = is_trusted;
            let list = json!({"ranges": ["192.0.2.0/24"], "strategy": strategy, "status": 403});
            site.set(json!([{"AllowList": list}]));
            site.expect("GET /|X-Forwarded-For: 192.0.2.1", status, &[]).await;
            site.expect("GET /|X-Forwarded-For: 192.0.2.1, junk", 403, &[]).await;
        }
    }
}

#[tokio::test]
async fn a_rate_limit_covers_an_ipv6_network_and_survives_updates() {
    let site = Site { is_behind_proxy: true, ..Site::start().await };
    for (end, status) in [(":1", 200), (":2", 429), ("1::1", 200)] {
        site.set(json!([{"RateLimit": {
            "average": 1, "period_ms": 3_600_000, "burst": 1,
            "source": {"Address": {"strategy": "Client", "ipv6_prefix": 64}},
        }}]));
        site.expect(&format!("GET /|X-Forwarded-For: 2001:db8:{end}"), status, &[]).await;
    }
}

#[tokio::test]
async fn a_request_is_in_flight_until_it_ends() {
    let mut site = Site::start().await;
    let limit = json!([{"InFlightLimit": {"amount": 1, "source": "Host"}}]);
    site.set(limit.clone());
    site.expect("GET /", 200, &[]).await;

    let (silent, port) = listen().await;
    site.task_port = port;
    site.set(limit);
    let _waiting = site.send("GET /").await;
    let _accepted = timeout(PATIENCE, silent.accept()).await.unwrap();
    site.expect("GET /", 429, &[]).await;
}

#[tokio::test]
async fn a_body_over_the_limit_is_rejected_with_any_framing() {
    let site = Site::start().await;
    for is_traefik in [true, false] {
        let mut route = site.route(json!({"middlewares": [{"BodyLimit": 3}]}));
        route.options.matches_partial_segments = is_traefik;
        site.set_routes(vec![route]);
        site.expect("POST /|Content-Length: 4", 413, &[]).await;
        site.expect("POST /|Transfer-Encoding: chunked||2|ab|1|c|0", 200, &[]).await;
        site.expect("POST /|Transfer-Encoding: chunked||2|ab|2|cd|0", 413, &[]).await;
    }
}
