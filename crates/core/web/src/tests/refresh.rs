//! Tests that a plan which is kept up to date equals one that is derived from scratch, and that
//! keeping it up to date derives few routes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use state::{ChangeSet, EntryStamp, FailedStep, PanicGuard, StoredObject};
use types::git_follow::GitFollow;
use types::web::{API_NAME, WebPart};
use types::{IssuedPair, Record, RecordKind, RedactedString, ServiceId, WebCertificate};

use super::*;
use crate::plan::Owner;
use crate::refresh::Rules;

const PLAIN: [&str; 18] = [
    "shoal.http=a.test",
    "shoal.http=A.Test/api",
    "shoal.http=a.test shoal.http-priority=1",
    "shoal.http=b.test,a.test/b",
    "shoal.http=b.test shoal.http-redirect=c.test",
    "shoal.http=c.test/x shoal.http-auth=users",
    "shoal.http=d.test shoal.http-forward-auth=http://s0:80/",
    "shoal.http=e.test shoal.http-forward-auth=http://x_s1:80/",
    "shoal.http=*.f.com",
    "shoal.http=*.f.com shoal.http-cert=users",
    "shoal.http=www.f.com",
    "shoal.http=shop.f.com shoal.http-cert=acme",
    "shoal.http=api.f.com,blog.f.com",
    "shoal.http=file.f.com",
    "shoal.http=g.test:81",
    "shoal.http=:80",
    "shoal.http=bad_name!",
    "",
];
const TRAEFIK: [&str; 8] = [
    "R.r.rule=PathPrefix(`/`) R.r.priority=99",
    "R.r.rule=PathPrefix(`/`) R.r.priority=99 R.r.middlewares=lan shoal.shared=true",
    "R.r.rule=Host(`a.test`)&&PathPrefix(`/t`) R.r.middlewares=lan",
    "R.q.rule=Host(`t.f.com`) R.q.tls.domains[0].main=*.f.com",
    "R.q.rule=Host(`h.test`) R.q.middlewares=login@file",
    "R.p.rule=Host(`i.test`) R.p.middlewares=m M.m.forwardauth.address=http://x_s2:80",
    "R.p.rule=HostRegexp(`.+`) shoal.shared=true",
    LAN,
];
const FILE: &str = "http:\n  middlewares:\n    login: {forwardAuth: {address: 'http://x_s3'}}\n  \
                    routers:\n    r: {rule: 'Host(`file.f.com`)', priority: 1000}\n";
const CERTIFICATES: [&str; 5] = ["*.f.com", "www.f.com", "blog.f.com", "api.f.com", "a.test"];

struct Generator(IdGenerator);

impl Generator {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.0.random_below(choices.len() as u64) as usize]
    }

    fn service(&mut self) -> ServiceSpec {
        let name = self.pick(&["x_s0", "x_s1", "x_s2", "x_s3", "y_s0", "y_s1", "s0"]);
        match self.pick(&[true, true, false]) {
            true => spec(&format!("{name} traefik.enable= {}", self.pick(&PLAIN))),
            false => spec(&format!("{name} {}", self.pick(&TRAEFIK))),
        }
    }

    fn certificate(&mut self) -> WebCertificate {
        let current = IssuedPair {
            issuer: self.pick(&[IssuedPair::CLUSTER, IssuedPair::SECRET, "https://ca"]).into(),
            key: RedactedString(self.pick(&["1", "2", "3"]).into()),
            ..IssuedPair::default()
        };
        let failures = self.pick(&[0, 0, 1]);
        let error = "failed".repeat(failures as usize);
        let name = self.pick(&CERTIFICATES).into();
        WebCertificate { name, current, failures, error, ..WebCertificate::default() }
    }

    fn change(&mut self, view: &Snapshot) -> Change {
        let spec = Arc::new(self.service());
        let id = service_id(&spec.name);
        match (self.0.random_below(20), view.service(id)) {
            (0, _) => toggle(view, SecretOrConfigKind::Config, "file", FILE),
            (1, _) => {
                let name = self.pick(&["users", "x_users"]);
                toggle(
                    view,
                    SecretOrConfigKind::Secret,
                    name,
                    "a:{SHA}qUqP5cyxm6YcTAhz05Hph5gvu9M=",
                )
            }
            (2, _) => {
                Change::set_git_follow(GitFollow { name: "y".into(), ..GitFollow::default() })
            }
            (3, _) => {
                Change::RemoveRecord((RecordKind::Certificate, self.pick(&CERTIFICATES).into()))
            }
            (4..8, _) => Change::SetRecord(Record::Certificate(self.certificate()).into()),
            (_, None) => Change::CreateService { id, spec },
            (8..12, _) => Change::RemoveService(id),
            (_, Some(old)) => Change::UpdateService { id, expect: old.meta.spec_version, spec },
        }
    }

    fn cluster(&mut self) -> Snapshot {
        let mut cluster = (**cluster_at(5, &[]).cluster().unwrap()).clone();
        for (label, value) in [(API_NAME, "api.f.com"), (TRAEFIK_FILE, "file")] {
            if self.pick(&[true, false]) {
                cluster.spec.labels.insert(label.into(), value.into());
            }
        }
        let mut builder = SnapshotBuilder::new(1, Timestamp(1));
        builder.cluster(cluster);
        builder.finish().unwrap()
    }
}

/// Creates a secret or config, or removes it if it exists.
fn toggle(view: &Snapshot, kind: SecretOrConfigKind, name: &str, content: &str) -> Change {
    let id = SecretOrConfigId(service_id(name).0);
    if view.data(id).is_some() {
        return Change::RemoveSecretOrConfig(id);
    }
    let mut spec = SecretOrConfigSpec { name: name.into(), ..Default::default() };
    spec.content.0.extend(content.as_bytes());
    Change::CreateSecretOrConfig { id, kind, spec: Arc::new(spec) }
}

/// Everything that users or nodes can see of a plan.
fn describe(plan: &WebPlan, view: &Snapshot) -> impl PartialEq + std::fmt::Debug + use<> {
    let ids = view.services().map(|it| it.id).chain([ServiceId::MAX]);
    let problems = Vec::from_iter(ids.map(|id| plan.problems(view, id)));
    let passthrough = plan.passthrough(view, WebAudience::Workers);
    assert_eq!(plan.listed_count, plan.listed_routes().count());
    (plan.routes.clone(), plan.certificates.clone(), plan.covered.clone(), problems, passthrough)
}

/// The parts of each host, as a caller keeps them who only looks at the changed hosts.
#[derive(Debug, Default, PartialEq)]
struct Published(BTreeMap<(String, WebAudience), Vec<WebPart>>);

impl Published {
    fn update(&mut self, view: &Snapshot, plan: &WebPlan, before: &WebPlan) {
        for host in plan.changed_hosts(view, before) {
            for audience in WebAudience::ALL {
                let parts = plan.host_parts(view, &plan.key_policy(view), &host, audience);
                self.0.insert((host.clone(), audience), parts);
            }
        }
        self.0.retain(|_, parts| !parts.is_empty());
    }
}

#[test]
fn a_refreshed_plan_equals_a_new_one() {
    let mut applied = 0;
    for seed in 0..20 {
        let mut random = Generator(IdGenerator::new(seed));
        let mut views = vec![random.cluster()];
        let mut plan = WebPlan::default();
        let mut published = Published::default();
        for step in 0..40 {
            let mut view = views[step].clone();
            for _ in 0..random.pick(&[1, 1, 3]) {
                let stamp = EntryStamp { index: view.index() + 1, time: Timestamp(step as u64) };
                let change = ChangeSet::one(ChangeAuthor::Api, random.change(&view));
                applied += usize::from(view.apply(stamp, &change, &mut Vec::new()).is_ok());
            }
            views.push(view);

            // A request may have an older snapshot than the last one.
            let view = &views[(step + 1).saturating_sub(random.pick(&[0, 0, 0, 2]))];
            let before = plan.clone();
            plan.refresh(view);
            let fresh = WebPlan::new(view);
            assert_eq!(describe(&plan, view), describe(&fresh, view), "seed {seed}, step {step}");

            let mut all = Published::default();
            all.update(view, &fresh, &WebPlan::default());
            published.update(view, &plan, &before);
            assert_eq!(published, all, "seed {seed}, step {step}");

            let spec = random.service();
            let id = view.service_by_name(&spec.name).map_or(ServiceId::MAX, |it| it.id);
            let change = Owner { id, spec: &spec };
            let whole = WebPlan::derive(view, Rules::of(view), Some(change));
            let (after, affected) = plan.with_change(view, change);
            assert_eq!(describe(&after, view), describe(&whole, view), "seed {seed}, step {step}");
            for other in view.services().filter(|it| !affected.contains(&it.id)) {
                assert_eq!(plan.label_problems.get(&other.id), whole.label_problems.get(&other.id));
            }
        }
    }
    assert!(applied > 1_000, "{applied}");
}

/// Counts the services whose routes are derived.
#[derive(Debug, Default)]
struct Derivations(AtomicUsize);

impl PanicGuard for Derivations {
    fn run(&self, _: &Snapshot, step: &'static str, _: StoredObject, work: &mut dyn FnMut()) {
        self.0.fetch_add(usize::from(step == "route-guards"), Ordering::Relaxed);
        work();
    }

    fn record(&self, _: &Snapshot, _: &'static str, _: StoredObject, _: Option<String>) {}

    fn failed_steps(&self, _: &Snapshot) -> Vec<FailedStep> {
        Vec::new()
    }
}

#[test]
fn one_route_secret_or_certificate_derives_at_most_one_service() {
    let protected = |number: usize| {
        let login = "shoal.http-forward-auth=http://login:80/";
        format!("s{number} traefik.enable= shoal.http=s{number}.test {login}")
    };
    for size in [10, 100] {
        let mut services = Vec::from_iter((1..=size).map(protected));
        services.push("login traefik.enable= shoal.http=:80".into());
        let counter = Arc::new(Derivations::default());
        let mut view = cluster_at(5, &Vec::from_iter(services.iter().map(String::as_str)))
            .with_guard(Some(counter.clone()));
        let mut plan = WebPlan::new(&view);

        let certificate = WebCertificate { name: "s1.test".into(), ..WebCertificate::default() };
        let route =
            Change::CreateService { id: service_id("s0"), spec: spec(&protected(0)).into() };
        for (change, derived, hosts) in [
            (route, 1, 1),
            (toggle(&view, SecretOrConfigKind::Secret, "key", "sesame"), 0, 0),
            (Change::SetRecord(Record::Certificate(certificate).into()), 0, 1),
            (Change::RemoveService(service_id("s2")), 0, 1),
        ] {
            testkit::apply(&mut view, ChangeAuthor::Api, change);
            counter.0.store(0, Ordering::Relaxed);
            let before = plan.clone();
            plan.refresh(&view);

            assert_eq!(counter.0.load(Ordering::Relaxed), derived, "{size}");
            assert_eq!(plan.changed_hosts(&view, &before).len(), hosts, "{size}");
        }
    }
}
