//! Tests that checking a service against its neighbors equals checking it against all services.

use super::*;
use crate::checks::check_among;
use crate::neighbors::services_around;
use crate::plan::labeled_services;

const LABELS: [&str; 16] = [
    "shoal.http=a.test",
    "shoal.http=A.Test/api",
    "shoal.http=a.test shoal.http-priority=1",
    "shoal.http=b.test,a.test/b",
    "shoal.http=b.test shoal.http-redirect=c.test",
    "shoal.http=c.test shoal.http-allow=10.0.0.0/8",
    "shoal.http=c.test/x shoal.http-auth=missing",
    "shoal.http=d.test shoal.http-forward-auth=http://s0:80/",
    "shoal.http=e.test shoal.http-forward-auth=http://x_s1:80/",
    "shoal.http=*.f.test",
    "shoal.http=www.f.test",
    "shoal.http=g.test:81",
    "shoal.http=:80",
    "shoal.http=bad_name!",
    "",
    "traefik.enable=true R.r.rule=PathPrefix(`/`) R.r.priority=99",
];

#[test]
fn leaving_out_other_services_changes_no_error_or_warning() {
    let mut random = IdGenerator::new(74);
    let mut service = |number: usize| {
        let labels = LABELS[random.random_below(LABELS.len() as u64) as usize];
        format!("x_s{number} traefik.enable= {labels}")
    };

    let mut reduced = 0;
    for round in 0..3_000 {
        let services: Vec<String> = (0..4).map(&mut service).collect();
        let view = cluster_at(5, &services.iter().map(String::as_str).collect::<Vec<_>>());
        let new = spec(&service(round % 5));
        let id = view.service_by_name(&new.name).map(|it| it.id);

        let whole = check_among(&view, id, &new, || labeled_services(&view));
        assert_eq!(check_service(&view, id, &new), whole, "{services:#?} {:?}", new.labels);
        reduced +=
            usize::from(services_around(&view, id, &new).len() < labeled_services(&view).len());
    }
    assert!(reduced > 1_000, "{reduced}");
}
