//! Tests the preview, shared wildcard certificates and the settings for each CA.

use base::Timestamp;
use state::{Change, ChangeAuthor, Snapshot};
use types::web::{API_NAME, PerCa, WebPart};
use types::{IssuedPair, Record, WebCertificate};

use super::cluster_at;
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
        let parts = plan.parts(&view, WebAudience::Workers);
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
