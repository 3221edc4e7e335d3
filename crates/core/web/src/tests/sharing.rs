//! Tests how stacks share middlewares and rules without breaking each other.

use types::git_follow::GitFollow;
use types::{ErrorCode, UpdateState, UpdateStatus};

use super::*;

const USER: &str = "bank_web R.a.rule=Host(`a.test`) R.a.middlewares=lan";

fn follow(view: &mut Snapshot, stack: &str) {
    let follow = GitFollow { name: stack.into(), ..GitFollow::default() };
    testkit::apply(view, ChangeAuthor::Api, Change::set_git_follow(follow));
}

fn has_problem(plan: &WebPlan, service: &str, text: &str) -> bool {
    plan.label_problems
        .get(&service_id(service))
        .into_iter()
        .flatten()
        .any(|it| it.message.contains(text))
}

#[test]
fn a_stack_keeps_its_own_definition_of_a_reused_name() {
    let rival = "shop_web R.a.rule=Host(`b.test`) M.lan.compress=true";
    for [user, sibling] in [
        [format!("{USER} {LAN}"), "bank_db M.lan.compress=true".to_owned()],
        [USER.to_owned(), format!("bank_db {LAN}")],
    ] {
        let plan = plan_of(&[rival, &user, &sibling]);
        assert!(matches!(routes(&plan)[0].middlewares[..], [Middleware::AllowList { .. }]));
        assert!(has_problem(&plan, "bank_web", "defines it differently"));
        assert!(["bank_web", "shop_web"].iter().any(|it| has_problem(&plan, it, "router named a")));
    }
}

#[test]
fn a_middleware_of_an_internal_traefik_opens_no_route() {
    for extra in ["", "shoal.http=b.test"] {
        let other = format!("other traefik.tags=internal M.lan.compress=true {extra}");
        assert_eq!(routes(&plan_of(&[USER, &other]))[0].target, RouteTarget::Blocked, "{extra}");
    }
}

#[test]
fn patterns_and_followed_stacks_cannot_read_the_headers_of_others() {
    let definer = "vault M.lan.headers.customrequestheaders.key=1";
    let view = cluster_at(5, &[definer]);
    let stacks = ["ba*".to_owned()].into();
    assert!(check_delegated_change(&view, &stacks, None, Some(&spec(USER))).is_err());
    let with_own = spec(&format!("{USER} {LAN}"));
    assert_eq!(check_delegated_change(&view, &stacks, None, Some(&with_own)), Ok(()));

    let mut view = cluster_at(5, &[definer, USER]);
    follow(&mut view, "bank");
    assert!(has_problem(&WebPlan::new(&view), "bank_web", "may be secret"));
}

#[test]
fn a_middleware_gets_no_new_user_while_a_rollback_may_change_it() {
    let mut view = cluster_at(5, &["shop_web M.lan.compress=true"]);
    follow(&mut view, "shop");
    assert!(check_new(&view, &spec(USER)).is_ok());

    let id = service_id("shop_web");
    let expect = view.service(id).unwrap().meta.spec_version;
    let strict = Arc::new(spec(&format!("shop_web {LAN}")));
    testkit::apply(
        &mut view,
        ChangeAuthor::Api,
        Change::UpdateService { id, expect, spec: strict },
    );
    let status = Some(UpdateStatus {
        state: UpdateState::Updating,
        started: Timestamp(1),
        completed: Timestamp(0),
        message: String::new(),
        stated_detail: None,
    });
    testkit::apply(
        &mut view,
        ChangeAuthor::Orchestrator,
        Change::SetUpdateStatus { id, expect: 0, status },
    );

    let fault = check_new(&view, &spec(USER)).unwrap_err();
    assert_eq!(fault.code, ErrorCode::FailedPrecondition);
}

#[test]
fn a_restriction_without_room_blocks_the_copies_below_it() {
    let open: Vec<_> = (0..20)
        .map(|at| format!("R.b{at}.rule=PathPrefix(`/{at}`) R.b{at}.middlewares=big"))
        .collect();
    let all = routes(&plan_of(&[&format!(
        "bank_web R.a.rule=Host(`a.test`) {} M.big.headers.customresponseheaders.x={} \
         R.z.rule=PathPrefix(`/`) R.z.priority=99 R.z.middlewares=lan {LAN}",
        open.join(" "),
        "x".repeat(2_000),
    )]));
    assert!((2..20).contains(&all.len()), "{}", all.len());
    assert!(all.iter().all(|it| it.target == RouteTarget::Blocked));
}

fn may_create(existing: &str, new: &str) -> bool {
    let stacks = ["shop".to_owned()].into();
    check_delegated_change(&cluster_at(5, &[existing]), &stacks, None, Some(&spec(new))).is_ok()
}

#[test]
fn a_token_cannot_take_a_name_from_a_shared_pattern() {
    let pattern = r"bank_web shoal.shared=true R.a.rule=HostRegexp(`^a[0-9]+\.test$`)";
    for labels in ["shoal.http=a1.test", "shoal.http=*.test", "R.b.rule=Host(`a1.test`)"] {
        let new = format!("shop_web {labels}");
        assert!(!may_create(pattern, &new), "{labels}");
        assert!(may_create("fallback R.a.rule=HostRegexp(`.+`) R.a.priority=1", &new), "{labels}");
    }
    assert!(may_create(pattern, "shop_web shoal.http=b.test"));
}

#[test]
fn a_token_cannot_outrank_a_shared_restriction() {
    let guard = format!("guard R.a.rule=PathPrefix(`/x`) R.a.middlewares=lan {LAN}");
    for rule in ["Host(`a.test`)", "PathPrefix(`/x/y`)"] {
        let new = format!("shop_web R.b.rule={rule} R.b.priority=500");
        for (priority, expected) in [(1, true), (499, false), (500, false), (501, true)] {
            let guard = format!("{guard} R.a.priority={priority}");
            assert_eq!(may_create(&guard, &new), expected, "{rule} {priority}");
        }
    }
}

#[test]
fn a_token_cannot_supply_the_login_service_of_another_stack() {
    for user in [
        "bank_web shoal.http=a.test shoal.http-forward-auth=http://shop_auth:80/",
        "bank_web M.sso.forwardauth.address=http://shop_auth:80/",
    ] {
        assert!(!may_create(user, "shop_auth shoal.http=:80"), "{user}");
        assert!(may_create(user, "shop_other shoal.http=:80"), "{user}");
    }
}

#[test]
fn a_route_that_a_priority_hides_is_reported() {
    let high = "shop_web shoal.http=a.test shoal.http-priority=9";
    let low = "bank_web shoal.http=a.test";
    let text = "service shop_web has a higher shoal.http-priority";
    for [first, second] in [[high, low], [low, high]] {
        let web = check_new(&cluster_at(5, &[first]), &spec(second)).unwrap();
        assert!(web.warnings.iter().any(|it| it.contains(text)));
        assert!(has_problem(&plan_of(&[first, second]), "bank_web", text));
    }
}

#[test]
fn a_token_cannot_outrank_a_shared_restriction_over_plain_http() {
    let guard =
        format!("guard R.a.rule=PathPrefix(`/x`) R.a.priority=99 R.a.middlewares=lan {LAN}");
    for (priority, expected) in [(98, true), (100, false)] {
        let new =
            format!("shop_web R.b.rule=Host(`a.test`) R.b.entrypoints=web R.b.priority={priority}");
        assert_eq!(may_create(&guard, &new), expected, "{priority}");
    }
}

#[test]
fn a_route_never_falls_back_to_a_different_middleware_of_the_deploy_role() {
    let definer = format!("infra_proxy {LAN}");
    let open = "shop_web M.lan.ipallowlist.sourcerange=0.0.0.0/0";
    let copy = format!("shop_web {LAN}");
    let substitute = format!("other {LAN}");
    let sibling = USER.replace("bank_", "infra_");
    for (others, is_allowed) in [
        (vec![USER, open], false),
        (vec![USER, &copy], true),
        (vec![USER, open, &substitute], true),
        (vec![&sibling, open], true),
        (vec![USER], true),
    ] {
        let mut view = cluster_at(5, &[&[definer.as_str()], &others[..]].concat());
        follow(&mut view, "shop");

        let id = service_id("infra_proxy");
        let update = Change::UpdateService { id, expect: 0, spec: Arc::new(spec("infra_proxy")) };
        for change in [Change::RemoveService(id), update] {
            assert_eq!(
                check_withdrawn_middlewares(&view, &change).is_ok(),
                is_allowed,
                "{others:?}"
            );
        }
    }
}

#[test]
fn a_constraint_cannot_switch_a_route_to_a_middleware_of_the_deploy_role() {
    let user = format!("{USER} public=1");
    let open = "shop_web M.lan.ipallowlist.sourcerange=0.0.0.0/0 public=1";
    for (label, is_allowed) in [("", false), ("public=1", true)] {
        let mut view = cluster_at(5, &[&format!("infra_proxy {LAN} {label}"), &user, open]);
        follow(&mut view, "shop");

        let base = view.cluster().unwrap().spec.clone();
        let update = |view: &Snapshot, key: &str, value: &str| {
            let mut spec = Box::new(base.clone());
            spec.labels.insert(key.into(), value.into());
            Change::UpdateCluster { expect: view.cluster().unwrap().meta.spec_version, spec }
        };
        let constraint = types::web::TRAEFIK_CONSTRAINT;
        for (key, value) in
            [(TRAEFIK_LABELS, "on"), (TRAEFIK_LABELS, "off"), (constraint, "typo=1")]
        {
            let earlier = update(&view, key, value);
            assert_eq!(check_withdrawn_middlewares(&view, &earlier), Ok(()));
            testkit::apply(&mut view, ChangeAuthor::Api, earlier);

            let checked =
                check_withdrawn_middlewares(&view, &update(&view, constraint, "public=1"));
            assert_eq!(checked.is_ok(), is_allowed, "{label} after {key}={value}");
        }
    }
}

#[test]
fn a_missing_login_service_is_told_from_one_without_the_port() {
    let user = "bank_web shoal.http=a.test shoal.http-forward-auth=http://auth:80/";
    assert!(has_problem(&plan_of(&[user]), "bank_web", "auth does not exist yet"));
    let plan = plan_of(&[user, "bank_auth traefik.enable="]);
    assert!(has_problem(&plan, "bank_web", "cannot reach port 80"));
}
