//! Sends raw requests through the proxy on loopback, and compares its answers with nginx's.

#![cfg(test)]

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::runtime::Runtime;
use types::request_log::{RequestEntry, RequestQuery};
use types::web::{ProxyRoute, RouteOptions, RouteTarget, WebPart};
use webd::{Proxy, ProxyUpdate};

/// Requests that two servers might read differently, with our status and nginx's. `|` ends a line.
const MALFORMED: [(&str, u16, u16); 21] = [
    ("GET / HTTP/1.1|Host: a.test||", 200, 200),
    ("GET / HTTP/1.1||", 400, 400),
    ("GET / HTTP/1.1|Host: a.test|Host: b.test||", 400, 400),
    ("GET / HTTP/1.1|Host: a.test/x||", 400, 400),
    ("GET / HTTP/1.1|Host: a..test||", 400, 400),
    ("GET / HTTP/1.1|Host : a.test||", 400, 400),
    ("GET / HTTP/1.1|Host: a.test|A: b| folded||", 400, 400),
    ("GET / HTTP/1.1|Host: a.test|A: b\0c||", 400, 400),
    ("GET /../a HTTP/1.1|Host: a.test||", 400, 400),
    ("GET /%00 HTTP/1.1|Host: a.test||", 400, 400),
    ("GET /%zz HTTP/1.1|Host: a.test||", 400, 400),
    ("GET /a b HTTP/1.1|Host: a.test||", 400, 400),
    ("TRACE / HTTP/1.1|Host: a.test||", 405, 405),
    ("POST / HTTP/1.1|Host: a.test|Content-Length: 1|Content-Length: 2||ab", 400, 400),
    ("POST / HTTP/1.1|Host: a.test|Content-Length: +1||a", 400, 400),
    ("POST / HTTP/1.1|Host: a.test|Content-Length: 5|Transfer-Encoding: chunked||0||", 400, 400),
    ("POST / HTTP/1.1|Host: a.test|Transfer-Encoding: chunked|Content-Length: 5||0||", 400, 400),
    ("|POST / HTTP/1.1|Host: a.test|Content-Length: 5|Transfer-Encoding: chunked||0||", 400, 400),
    ("POST / HTTP/1.1|Host: a.test|Transfer-Encoding: gzip, chunked||0||", 501, 501),
    ("POST / HTTP/1.1|Host: a.test|Transfer-Encoding: identity||", 400, 501),
    ("POST / HTTP/1.0|Host: a.test|Transfer-Encoding: chunked||0||", 400, 400),
];

fn listen() -> (TcpListener, u16) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    (listener, port)
}

fn read_head(reader: &mut impl BufRead) -> String {
    let lines = reader.lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    lines.map(|line| line + "\n").collect()
}

/// Responds with the request's head. After an upgrade, it echoes everything.
fn respond(mut stream: &TcpStream) -> std::io::Result<()> {
    let mut reader = BufReader::new(stream);
    let head = read_head(&mut reader);
    if head.contains("upgrade: websocket") {
        stream
            .write_all(b"HTTP/1.1 101 OK\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n")?;
        return std::io::copy(&mut reader, &mut stream).map(drop);
    }
    write!(
        stream,
        "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{head}",
        head.len()
    )
}

fn start_task() -> u16 {
    let (listener, port) = listen();
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            std::thread::spawn(move || respond(&stream));
        }
    });
    port
}

fn start_proxy(task_port: u16) -> (Runtime, u16) {
    let (runtime, port, _) = start_with(task_port, ProxyUpdate::default());
    (runtime, port)
}

/// Serves `a.test`, whose first task doesn't accept connections.
fn start_with(task_port: u16, settings: ProxyUpdate) -> (Runtime, u16, Arc<Proxy>) {
    let route = ProxyRoute {
        host: "a.test".into(),
        target: RouteTarget::Service { id: "a".into(), port: task_port },
        options: RouteOptions {
            allows_http: true,
            sticky_cookie: "task".into(),
            ..Default::default()
        },
        ..ProxyRoute::default()
    };
    let tasks = vec![
        ("dead".into(), Ipv4Addr::new(127, 0, 0, 2).into()),
        ("live".into(), Ipv4Addr::LOCALHOST.into()),
    ];
    let parts = [WebPart::Route(Box::new(route)), WebPart::Backends { service: "a".into(), tasks }];
    let changes = parts.into_iter().map(|part| (part.key(), Some(Arc::new(part)))).collect();
    let proxy = Proxy::new("unused".into());
    assert!(proxy.apply(ProxyUpdate { is_full: true, changes, ..settings }).is_empty());
    let runtime = Runtime::new().unwrap();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let port = listener.local_addr().unwrap().port();
    runtime.spawn(Arc::clone(&proxy).serve(listener, false));
    (runtime, port, proxy)
}

fn send(port: u16, request: &str) -> BufReader<TcpStream> {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    stream.write_all(request.replace('|', "\r\n").as_bytes()).unwrap();
    BufReader::new(stream)
}

fn status(port: u16, request: &str) -> u16 {
    let head = read_head(&mut send(port, request));
    head.split(' ').nth(1).and_then(|code| code.parse().ok()).unwrap_or_default()
}

#[test]
fn malformed_requests_are_rejected() {
    let (_runtime, port) = start_proxy(start_task());
    for (request, expected, _) in MALFORMED {
        assert_eq!(status(port, request), expected, "{request}");
    }
    let large = format!("GET / HTTP/1.1|Host: a.test|A: {}||", "a".repeat(66_000));
    assert_eq!(status(port, &large), 431);
}

#[test]
fn nginx_rejects_the_same_requests() {
    let dir = tempfile::tempdir().unwrap();
    let port = testkit::ports::reserve().unwrap().port();
    let task = start_task();
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path {kind};"))
        .concat();
    let server =
        format!("listen 127.0.0.1:{port}; location / {{ proxy_pass http://127.0.0.1:{task}; }}");
    let config = format!(
        "daemon off; master_process off; pid pid; events {{}} \
         http {{ access_log off; {temporary} server {{ {server} }} }}"
    );
    std::fs::write(dir.path().join("nginx.conf"), config).unwrap();
    let started = Command::new(testkit::servers::NGINX)
        .args(["-e", "error.log", "-c", "nginx.conf", "-p"])
        .arg(dir.path())
        .spawn();
    let Ok(mut nginx) = started else { return testkit::skip(testkit::servers::MISSING) };
    for _ in (0..1_000).take_while(|_| TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err()) {
        std::thread::sleep(Duration::from_millis(20));
    }
    let found = MALFORMED.map(|(request, ..)| (request, status(port, request)));
    nginx.kill().unwrap();
    nginx.wait().unwrap();
    assert_eq!(found, MALFORMED.map(|(request, _, expected)| (request, expected)));
}

#[test]
fn a_request_avoids_a_dead_task_and_cannot_forge_its_origin() {
    let (_runtime, port) = start_proxy(start_task());
    let forged = "X-Forwarded-For: 192.0.2.1|X_Real_IP: 192.0.2.1|Forwarded: for=192.0.2.1";
    let request =
        format!("POST / HTTP/1.1|Host: a.test|Cookie: task=dead|{forged}|Connection: close||");
    let mut response = String::new();
    send(port, &request).read_to_string(&mut response).unwrap();
    assert!(response.contains("set-cookie: task=live;"), "{response}");
    assert!(response.contains("x-forwarded-for: 127.0.0.1\n") && !response.contains("192.0.2.1"));
}

#[test]
fn a_post_is_not_sent_on_a_connection_that_the_task_may_be_closing() {
    let (listener, task) = listen();
    // This task always loses the race: it closes an idle connection just as a request arrives.
    let serve = |mut stream: TcpStream| {
        let mut reader = BufReader::new(stream.try_clone().unwrap());
        let mut responded: Option<Instant> = None;
        while !read_head(&mut reader).is_empty()
            && responded.is_none_or(|at| at.elapsed() < Duration::from_millis(400))
        {
            stream.write_all(b"HTTP/1.1 204 OK\r\n\r\n").unwrap();
            responded = Some(Instant::now());
        }
    };
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            std::thread::spawn(move || serve(stream));
        }
    });

    let (_runtime, port) = start_proxy(task);
    let post = || status(port, "POST / HTTP/1.1|Host: a.test||");
    assert_eq!(post(), 204);
    std::thread::sleep(Duration::from_millis(450));
    assert_eq!(post(), 204);
}

#[test]
fn a_websocket_carries_bytes_in_both_directions() {
    let (_runtime, port) = start_proxy(start_task());
    let mut stream =
        send(port, "GET / HTTP/1.1|Host: a.test|Connection: Upgrade|Upgrade: websocket||");
    assert!(read_head(&mut stream).starts_with("HTTP/1.1 101"));
    stream.get_mut().write_all(b"ping\n\n").unwrap();
    assert_eq!(read_head(&mut stream), "ping\n");
}

fn exchange(port: u16, request: &str) -> String {
    let mut response = Vec::new();
    // Some of these connections end with a reset.
    let _ = send(port, request).read_to_end(&mut response);
    String::from_utf8(response).unwrap()
}

/// Starts a task that sends the same bytes on every connection, and closes it.
fn start_fixed_task(response: &str) -> u16 {
    let (listener, port) = listen();
    let response = response.replace('|', "\r\n");
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            read_head(&mut BufReader::new(&stream));
            stream.write_all(response.as_bytes()).unwrap();
        }
    });
    port
}

#[test]
fn the_body_of_a_chunked_get_reaches_the_task() {
    let (task, task_port) = listen();
    let (_runtime, port) = start_proxy(task_port);
    let _client = send(port, "GET / HTTP/1.1|Host: a.test|Transfer-Encoding: chunked||2|ab|0||");

    let mut received = BufReader::new(task.accept().unwrap().0);
    assert!(read_head(&mut received).contains("transfer-encoding: chunked"));
    assert_eq!(read_head(&mut received), "2\nab\n0\n");
}

#[test]
fn unusual_requests_are_passed_on() {
    let (_runtime, port) = start_proxy(start_task());
    let many = "A: b|".repeat(300);
    let request = format!("POST /?q=\"<a>\" HTTP/1.1|Host: a.test|{many}Connection: close||");
    let response = exchange(port, &request);
    for text in ["POST /?q=%22%3Ca%3E%22 ", "content-length: 0\n", "x-forwarded-port: 80\n"] {
        assert!(response.contains(text), "{text}: {response}");
    }
}

#[test]
fn unusual_responses_are_passed_on() {
    let many = "A: b|".repeat(300);
    let (_runtime, port) = start_proxy(start_fixed_task(&format!(
        "HTTP/1.1 103 Early Hints||HTTP/1.1 200 OK|{many}Folded: a| b|Spaced : c|\
         Content-Length: 1|Transfer-Encoding: chunked||5|whole|0||"
    )));
    let response = exchange(port, "GET / HTTP/1.1|Host: a.test|Connection: close||");
    for text in ["200 OK", "folded: a b\r", "spaced: c\r", "whole"] {
        assert!(response.contains(text), "{text}: {response}");
    }
}

const GET: &str = "GET / HTTP/1.1|Host: a.test|Connection: close||";

fn wait_for_entry(proxy: &Proxy, text: &str) -> RequestEntry {
    let read = || proxy.requests(&RequestQuery { tail: 99, ..Default::default() }).entries;
    for _ in 0..2_000 {
        if let Some(entry) = read().into_iter().find(|it| it.to_string().contains(text)) {
            return entry;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    panic!("no entry has `{text}`: {:?}", read());
}

#[test]
fn the_log_has_no_credentials_or_control_characters() {
    let (_runtime, port, proxy) = start_with(start_task(), ProxyUpdate::default());
    exchange(port, "GET /a\u{9b}?secret HTTP/1.1|Host: a.test|Cookie: secret|Connection: close||");
    exchange(port, "GET http://me:secret@a.test/b;secret HTTP/1.1||");

    let served = wait_for_entry(&proxy, r"a.test/a\xc2\x9b?... 200");
    assert_eq!((served.task.as_str(), served.reason.as_str()), ("live", ""));
    let rejected = wait_for_entry(&proxy, "/b;... 400");
    assert!(!format!("{served:?} {rejected:?}").contains("secret"));
}

#[test]
fn the_log_says_why_a_request_failed() {
    let post = "POST / HTTP/1.1|Host: a.test|Connection: close||";
    for (request, response, reason) in [
        (post, "nonsense||", "malformed response"),
        (post, "", "the task failed on port"),
        (GET, "HTTP/1.1 200 OK|Content-Length: 9||half", "the response broke off"),
        ("GET /a b HTTP/1.1||", "", "malformed request"),
        ("GET / HTTP/1.0|Host: b.test||", "", "no service has this name"),
    ] {
        let (_runtime, port, proxy) =
            start_with(start_fixed_task(response), ProxyUpdate::default());
        exchange(port, request);
        wait_for_entry(&proxy, reason);
    }
}

#[test]
fn the_log_shows_a_client_that_left() {
    let (task, task_port) = listen();
    let (_runtime, port, proxy) = start_with(task_port, ProxyUpdate::default());
    let client = send(port, "GET / HTTP/1.1|Host: a.test||");
    let _unanswered = task.accept().unwrap();
    drop(client);
    assert_eq!(wait_for_entry(&proxy, "the client left").status, 0);
}

fn behind_balancer() -> ProxyUpdate {
    let own = || vec!["127.0.0.1/32".parse().unwrap()];
    ProxyUpdate { proxy_protocol_from: own(), trusted_proxies: own(), ..Default::default() }
}

#[test]
fn only_a_listed_load_balancer_can_name_the_client() {
    let request = "GET / HTTP/1.1|Host: a.test|X-Forwarded-For: 192.0.2.9|X.Real.Ip: forged|\
                   Connection: close, X-Forwarded-For||";
    let named = format!("PROXY TCP4 192.0.2.1 192.0.2.2 1 80|{request}");
    let (_plain, port) = start_proxy(start_task());
    assert_eq!(status(port, &named), 400);

    let (_runtime, port, proxy) = start_with(start_task(), behind_balancer());
    let response = exchange(port, &named);
    assert!(response.contains("x-forwarded-for: 192.0.2.1\n") && !response.contains("forged"));
    assert_eq!(wait_for_entry(&proxy, "GET").client, "192.0.2.1");

    let response = exchange(port, &format!("PROXY UNKNOWN|{request}"));
    assert!(response.contains("x-forwarded-for: 192.0.2.9, 127.0.0.1\n"), "{response}");
    assert_eq!(exchange(port, GET), "");
    wait_for_entry(&proxy, "PROXY header: it is missing");
}

#[test]
fn haproxy_names_the_client_with_both_versions() {
    let (_runtime, port, _) = start_with(start_task(), behind_balancer());
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("haproxy.cfg");
    for option in ["send-proxy", "send-proxy-v2"] {
        let front = testkit::ports::reserve().unwrap().port();
        let config = format!(
            "global\n maxconn 9\nlisten a\n bind 127.0.0.1:{front}\n \
             tcp-request connection set-src ipv4(192.0.2.7)\n server a 127.0.0.1:{port} {option}\n"
        );
        std::fs::write(&path, config).unwrap();
        let program = testkit::servers::path_or_name(testkit::servers::HAPROXY);
        let started = Command::new(program).args(["-q", "-f"]).arg(&path).spawn();
        let Ok(mut haproxy) = started else { return testkit::skip("HAProxy is not installed") };
        for _ in (0..1_000).take_while(|_| TcpStream::connect(("127.0.0.1", front)).is_err()) {
            std::thread::sleep(Duration::from_millis(20));
        }

        let response = exchange(front, GET);
        haproxy.kill().unwrap();
        haproxy.wait().unwrap();
        assert!(response.contains("x-forwarded-for: 192.0.2.7\n"), "{option}: {response}");
    }
}
