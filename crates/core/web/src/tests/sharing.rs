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
    plan.problems(service_id(service)).iter().any(|it| it.message.contains(text))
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
    let plan = plan_of(&[USER, "other traefik.tags=internal M.lan.compress=true"]);
    assert_eq!(routes(&plan)[0].target, RouteTarget::Blocked);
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
    assert!(check_service(&view, None, &spec(USER)).is_ok());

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

    let fault = check_service(&view, None, &spec(USER)).unwrap_err();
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

#[test]
fn a_node_that_cannot_enforce_a_route_is_named() {
    let fixture = testkit::fixture("node old ready").view;
    let mut node = (**fixture.nodes().next().unwrap()).clone();
    node.description.format_level = types::limits::WEB_LEVEL;
    let mut builder = SnapshotBuilder::new(1, Timestamp(1));
    builder.cluster((**fixture.cluster().unwrap()).clone());
    builder.node(node);

    let view = builder.finish().unwrap();
    for (extra, expected) in [("", false), ("shoal.http-allow=10.0.0.0/8", true)] {
        let web = check_service(&view, None, &spec(&format!("web shoal.http=a.test {extra}")));
        assert_eq!(web.unwrap().warnings.iter().any(|it| it.contains("on node old")), expected);
    }
}
