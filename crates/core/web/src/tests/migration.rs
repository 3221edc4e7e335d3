//! Tests the preview, shared wildcard certificates and the settings for each CA.

use base::Timestamp;
use state::{Change, ChangeAuthor, Snapshot};
use types::web::{API_NAME, PerCa, TRAEFIK_FILE, WebPart};
use types::{IssuedPair, Record, WebCertificate};

use super::{LAN, YAML, cluster_at, store_file};
use crate::{AccountBinding, WebAudience, WebPlan, preview};

fn store_wildcard(view: &mut Snapshot, issuer: &str, failures: u32, due: u64) {
    let current =
        IssuedPair { issuer: issuer.into(), not_after: Timestamp(90), ..IssuedPair::default() };
    let record = WebCertificate {
        name: "*.x.com".into(),
        current,
        failures,
        due: Timestamp(due),
        ..WebCertificate::default()
    };
    testkit::apply(
        view,
        ChangeAuthor::Cluster,
        Change::SetRecord(Record::Certificate(record).into()),
    );
}

#[test]
fn a_name_only_orders_a_certificate_if_its_wildcard_fails() {
    let mut view = cluster_at(5, &["a R.a.rule=Host(`a.x.com`) R.a.tls.domains[0].main=*.x.com"]);
    assert!(WebPlan::new(&view).certificates.keys().eq(["*.x.com"]));

    for (issuer, failures, due, expected) in [
        ("cluster", 1, 1, (true, false)),
        ("https://ca", 0, 60, (false, true)),
        ("https://ca", 3, 61, (false, true)),
        ("https://ca", 9, 80, (true, true)),
    ] {
        store_wildcard(&mut view, issuer, failures, due);
        let plan = WebPlan::new(&view);
        let parts =
            plan.host_parts(&view, &plan.key_policy(&view), "a.x.com", WebAudience::Workers);
        let is_sent = parts
            .iter()
            .any(|it| matches!(it, WebPart::Certificate { name, .. } if name == "a.x.com"));
        assert_eq!((plan.certificates.contains_key("a.x.com"), is_sent), expected, "{due}");
    }
}

#[test]
fn a_wildcard_that_covers_the_api_only_stands_in() {
    let mut view = cluster_at(5, &["a R.a.rule=Host(`a.x.com`)"]);
    store_wildcard(&mut view, IssuedPair::IMPORTED, 0, 60);
    let mut spec = view.cluster().unwrap().spec.clone();
    spec.labels.insert(API_NAME.into(), "api.x.com".into());

    let plan = WebPlan::with_settings(&view, &spec);
    assert!(plan.certificates.keys().eq(["a.x.com", "api.x.com"]));
    assert!(plan.covered.keys().eq(["a.x.com"]));
}

#[test]
fn the_preview_lists_every_router_with_its_reason() {
    let view = cluster_at(
        5,
        &[
            "a R.a.rule=Host(`a.x.com`) R.b.rule=Host(`b.test`) R.b.middlewares=missing",
            "c R.c.rule=Host( traefik.tcp.routers.d.rule=HostSNI(`*`)",
        ],
    );
    let report = preview(&view, &view.cluster().unwrap().spec, Timestamp(1));

    assert!(report.routers.iter().map(|it| it.is_served).eq([true, false, false, false]));
    for (router, reason) in report.routers[1..].iter().zip(["not defined", "its rule", "tcp"]) {
        assert!(router.reason.contains(reason), "{router:?}");
    }
    assert!(report.certificates.iter().map(|it| it.needs_order).eq([true, false]));
}

#[test]
fn the_preview_warns_about_middlewares_that_only_traefik_defines() {
    for (other, count) in [("", 1), (LAN, 0)] {
        let user = "a R.a.rule=Host(`a.test`) R.a.middlewares=lan";
        let mut view = cluster_at(5, &[user, &format!("other {other}")]);
        let mut spec = super::spec(&format!("edge {LAN}"));
        spec.task.container.image = "mirror.test:5000/traefik:v3".into();
        let create = Change::CreateService { id: testkit::service_id("edge"), spec: spec.into() };
        testkit::apply(&mut view, ChangeAuthor::Api, create);

        let warnings = preview(&view, &view.cluster().unwrap().spec, Timestamp(1)).warnings;
        let found = warnings.iter().filter(|it| it.contains("once you remove edge"));
        assert_eq!(found.count(), count, "{warnings:?}");
    }
}

#[test]
fn each_ca_has_its_own_account_binding() {
    let secrets = PerCa("other, a.test=own".into());
    assert_eq!(secrets.get("https://a.test:8/dir"), Some("own"));
    assert_eq!(secrets.get("https://a.test.b/dir"), Some("other"));

    for text in ["id:-_8", "\u{feff}id:+/8=\r\n"] {
        assert_eq!(AccountBinding::parse(text.as_bytes()).unwrap().key, [0xfb, 0xff]);
    }
    for text in ["", "id:", ":a2V5", "a2V5", "id:?"] {
        assert!(AccountBinding::parse(text.as_bytes()).is_err(), "{text}");
    }
}

/// These are all the features that kept the routes of 15 public repositories from being served.
#[test]
fn the_labels_of_real_stacks_are_served_or_get_a_reason() {
    let two_services = "traefik.http.services.x.loadbalancer.server.port=1 \
                        traefik.http.services.y.loadbalancer.server.port=2";
    for (labels, reason) in [
        ("R.a.middlewares=all@file", ""),
        ("R.a.middlewares=absent@file", "--traefik-file"),
        ("R.a.middlewares=lan", ""),
        ("R.a.rule=Host(`a.test`)&&Path(`/a`)", ""),
        (r"R.a.rule=HostRegexp(`^.+\.a\.test$`)", ""),
        ("R.a.rule=Host(`a.test`)&&ClientIP(`10.0.0.1`)", ""),
        ("R.a.rule=Host(`a.test`)&&!PathPrefix(`/a`)", ""),
        ("traefik.enable=", "traefik.enable=true"),
        ("R.a.middlewares=m M.m.replacepathregex.regex=a M.m.replacepathregex.replacement=b", ""),
        ("R.a.rule=PathPrefix(`/a`) R.a.entrypoints=web", ""),
        ("R.a.middlewares=m M.m.replacepath.path=/a%20b", ""),
        (two_services, "names no service"),
        ("R.a.service=noop@internal", ""),
        ("R.a.tls.options=default", ""),
        ("R.a.tls.options=absent@file", "--traefik-file"),
    ] {
        let web = format!("web R.a.rule=Host(`a.test`) {labels}");
        let mut view = cluster_at(5, &[&web, &format!("other {LAN}")]);
        store_file(&mut view, YAML.as_bytes());
        let mut settings = view.cluster().unwrap().spec.clone();
        settings.labels.insert(TRAEFIK_FILE.into(), "file".into());

        let router = preview(&view, &settings, Timestamp(1)).routers.remove(0);
        assert_eq!(router.is_served, reason.is_empty(), "{labels}: {router:?}");
        assert!(router.reason.contains(reason), "{labels}: {router:?}");
    }
}
