//! Fuzz targets for the HTTP proxy: a service's labels, and the head of a request.

use http::{HeaderName, HeaderValue, Request, header};
use types::ServiceSpec;
use types::web::{LabelDialect, ROUTES_PER_SERVICE_MAX, parse_host, parse_users};
use webd::path::canonical;
use webd::request::{
    Origin, check_head, normalize_path, prepare_headers, remove_connection_headers,
};

pub(crate) const SEEDS: [&str; 8] = [
    r#"{"le":{"Certificates":[{"domain":{"main":"a.test"},"certificate":"YQ==","key":"Yg=="}]}}"#,
    "key-id:a2V5",
    "http:\n  middlewares:\n    a:\n      ipAllowList: {sourceRange: [10.0.0.0/8]}",
    "[http.routers.a]\nrule = 'HostRegexp(`.+.a.test`) && !Path(`/a`)'\n[tls.options.b]",
    "shoal.http=a.test:80, *.b.test/api:9\nshoal.http-redirect=c.test\nshoal.http-headers=A: b",
    "traefik.enable=true\ntraefik.http.routers.a.rule=Host(`a.test`) && (PathPrefix(`/a`))\n\
     traefik.http.routers.a.middlewares=b\n\
     traefik.http.middlewares.b.basicauth.users=a:{SHA}VBPuJHI7uixaa6LQGWx4s+5GKNE=",
    "/a/%2e./b;c//d?e\nhost:A.test:80\nconnection:te, x\nx_forwarded_for:1\ncookie:a\ncookie:b",
    "shoal.http=a.test\nshoal.canary=25% for 5m\nshoal.scale=2-9 requests=5\n\
     shoal.sleep-after=1d\nshoal.pre-deploy=[\"a\"]\nshoal.blue-green=manual keep 1m",
];

/// Each line is a label. The whole input is also read as Traefik's files, and as an ACME key.
pub(crate) fn labels(bytes: &[u8]) {
    drop(::web::parse_traefik_file(bytes));

    let text = String::from_utf8_lossy(bytes);
    drop(::web::parse_acme_file(&text));
    assert!(::web::AccountBinding::parse(bytes).ok().is_none_or(|it| !it.key.is_empty()));

    let pairs = text.lines().filter_map(|line| line.split_once('='));
    let labels = pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
    let spec = ServiceSpec { labels, ..ServiceSpec::default() };
    for value in spec.labels.values() {
        drop(parse_users(value));
    }
    assert_eq!(spec.validate_delivery(Some(&spec)), Ok(()));
    assert!(spec.scale_policy().is_none_or(|it| (1..=it.max).contains(&it.min)));

    let mut respelled = spec.clone();
    respelled.respell_labels(None);
    let once = respelled.clone();
    respelled.respell_labels(None);
    assert_eq!(respelled.labels, once.labels);
    drop(docker_api::service_label_warnings(&spec));

    let Ok(web) = spec.web(LabelDialect::ShoalAndTraefik) else { return };
    assert!(web.routes.len() <= 2 * ROUTES_PER_SERVICE_MAX);
    assert!(web.target_ports().is_empty() || spec.uses_proxy(LabelDialect::ShoalAndTraefik));
    for route in &web.routes {
        assert_eq!(parse_host(&route.host).as_ref(), Ok(&route.host));
    }
}

/// The first line is the request's target, and each further line is a header.
pub(crate) fn request(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let mut lines = text.lines();
    let Ok(request) = Request::get(lines.next().unwrap_or_default()).body(()) else { return };
    let (mut head, ()) = request.into_parts();
    for (name, value) in lines.filter_map(|line| line.split_once(':')).take(100) {
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::try_from(value)) {
            head.headers.append(name, value);
        }
    }
    let Ok((_, host)) = check_head(&head, false) else { return };
    if let Ok(path) = normalize_path(head.uri.path()) {
        assert!(path.starts_with('/') && !path.split('/').any(|segment| segment == ".."));
        let clean = canonical(head.uri.path());
        assert_eq!(canonical(&clean), clean);
    }
    let address = HeaderValue::from_static("192.0.2.1");
    prepare_headers(&mut head.headers, host, &Origin { address, is_tls: true, is_trusted: false });
    remove_connection_headers(&mut head.headers);
    assert_eq!(head.headers["x-forwarded-for"], "192.0.2.1");
    assert_eq!(head.headers.get_all(header::HOST).iter().count(), 1);
    assert!(!head.headers.contains_key(header::TRANSFER_ENCODING));
}
