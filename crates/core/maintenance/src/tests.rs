//! Tests plans and steps on small clusters.

use std::collections::{BTreeMap, BTreeSet};

use base::Millis;
use state::{Change, ChangeAuthor, RaftMember};
use testkit::{apply, fixture, node_id};
use types::floating_ip::{FloatingClaim, FloatingIp};
use types::{Availability, ErrorCode, Fault, ManagerStatus, Node};

use super::*;

/// The nodes `a` to `d`. The first `managers` of them vote, and `a` leads.
fn cluster(managers: u64, lines: &str) -> ClusterFacts {
    let scene =
        fixture(&format!("node a ready\nnode b ready\nnode c ready\nnode d ready\n{lines}"));
    let mut view = scene.view;
    let mut members = Vec::new();
    for (raft_id, name) in (1..=managers).zip(["a", "b", "c"]) {
        let manager = Some(ManagerStatus { raft_id, address: format!("{name}:2377") });
        let change = Change::SetNodeManager { id: node_id(name), manager };
        apply(&mut view, ChangeAuthor::Cluster, change);
        members.push(RaftMember {
            raft_id,
            voter: true,
            caught_up: true,
            lagging: false,
            reachable: true,
        });
    }

    let connected = view.nodes().filter(|it| !it.is_lost()).map(|it| it.id).collect();
    ClusterFacts {
        view,
        now: scene.now,
        members,
        leader: 1,
        connected,
        copy_ages: BTreeMap::new(),
        unready_standbys: BTreeSet::new(),
        problems: BTreeMap::new(),
        host_findings: BTreeSet::new(),
    }
}

fn node<'a>(facts: &'a ClusterFacts, name: &str) -> &'a Node {
    facts.view.node(node_id(name)).unwrap()
}

fn host(id: &str, attempt: AttemptState) -> HostState {
    HostState {
        format: Some(PackageFormat::Deb),
        architecture: "x86_64".into(),
        boot_id: id.into(),
        daemon_id: id.into(),
        attempt,
        ..HostState::default()
    }
}

fn reboot() -> Job {
    Job::Reboot { nodes: BTreeSet::new(), if_required: false }
}

fn upgrade(file: &str) -> Job {
    Job::Upgrade([Package::named(file, "ab".into()).unwrap()].into())
}

fn plan_as(facts: &ClusterFacts, job: Job, holder: &str) -> Result<(Run, Plan), Fault> {
    let hosts = facts.connected.iter().map(|id| (*id, host("old", AttemptState::NotStarted)));
    decide_plan(facts, &hosts.collect(), job, String::new(), holder.into())
}

fn store(facts: &mut ClusterFacts, run: Option<&Run>) {
    for change in decide_changes(&facts.view, run, node_id("run").0) {
        apply(&mut facts.view, ChangeAuthor::Api, change);
    }
}

fn batches(facts: &ClusterFacts, mut run: Run) -> Vec<String> {
    let mut batches = Vec::new();
    while let NextNodes::Start(ids) = decide_next_nodes(facts, &run, 9) {
        batches.push(ids.iter().map(|id| facts.view.node_name(*id)).collect());
        run.nodes.extend(ids.iter().map(|id| (id.to_string(), Phase::Done)));
    }
    batches
}

#[test]
fn followers_go_first_and_only_workers_go_together() {
    let facts = cluster(2, "");
    let (run, _) = plan_as(&facts, reboot(), "one").unwrap();
    assert_eq!(batches(&facts, run.clone()), ["b", "a", "cd"]);
    assert_eq!(batches(&facts, Run { last: node_id("b").to_string(), ..run }), ["a", "cd", "b"]);
}

#[test]
fn a_batch_leaves_a_node_for_each_service() {
    let facts = cluster(1, "service web constraint=node.hostname!=a\ntask web.1 @b running");
    assert_eq!(batches(&facts, plan_as(&facts, reboot(), "one").unwrap().0), ["a", "bc", "d"]);
}

#[test]
fn a_standby_must_be_current_and_never_restarts_with_its_primary() {
    let mut facts =
        cluster(1, "service db mount=data\nvolume data @b for=db standby=c shoal.copies=1");
    let (run, _) = plan_as(&facts, reboot(), "one").unwrap();
    assert_eq!(batches(&facts, run.clone()), ["a", "bd", "c"]);

    facts.unready_standbys = facts.view.volumes().map(|it| it.id).collect();
    assert!(batches(&facts, run).is_empty());
}

#[test]
fn a_new_problem_or_a_weak_quorum_holds_up_the_next_node() {
    let mut facts = cluster(3, "");
    facts.problems.insert("old".into(), "known".into());
    let (run, _) = plan_as(&facts, reboot(), "one").unwrap();
    assert_eq!(decide_next_nodes(&facts, &run, 1), NextNodes::Start(vec![node_id("b")]));

    facts.members[2].caught_up = false;
    assert!(matches!(decide_next_nodes(&facts, &run, 1), NextNodes::Wait(_)));

    store(&mut facts, Some(&run));
    facts.problems.insert("new".into(), "broken".into());
    let (resumed, _) = plan_as(&facts, reboot(), "one").unwrap();
    assert_eq!(decide_next_nodes(&facts, &resumed, 1), NextNodes::Wait("broken".into()));
}

#[test]
fn the_lock_expires_and_only_the_same_job_takes_over_a_drained_node() {
    let mut facts = cluster(1, "");
    let (mut run, _) = plan_as(&facts, reboot(), "one").unwrap();
    run.nodes.insert(node_id("a").to_string(), Phase::Done);
    run.nodes.insert(node_id("b").to_string(), Phase::Preparing);
    store(&mut facts, Some(&run));
    assert_eq!(plan_as(&facts, reboot(), "two").unwrap_err().code, ErrorCode::Conflict);

    facts.now = facts.now + LOCK_TIME;
    let other = Job::Reboot { nodes: BTreeSet::new(), if_required: true };
    assert_eq!(plan_as(&facts, other, "two").unwrap_err().code, ErrorCode::FailedPrecondition);

    let (resumed, plan) = plan_as(&facts, reboot(), "two").unwrap();
    assert_eq!(plan.lines, ["a: done", "b: in progress", "c: reboot", "d: reboot"]);
    store(&mut facts, Some(&resumed));
    assert!(Run::held_by(&facts.view, "one").is_err());
}

#[test]
fn a_node_gets_its_earlier_availability_back() {
    for availability in [Availability::Active, Availability::Pause, Availability::Drain] {
        let mut facts = cluster(1, "");
        let spec = types::NodeSpec { availability, ..node(&facts, "b").spec.clone() };
        let expect = node(&facts, "b").meta.spec_version;
        let change = Change::UpdateNode { id: node_id("b"), expect, spec: spec.clone() };
        apply(&mut facts.view, ChangeAuthor::Api, change);

        let (mut run, _) = plan_as(&facts, reboot(), "one").unwrap();
        run.nodes.insert(node_id("b").to_string(), Phase::Preparing);
        store(&mut facts, Some(&run));
        assert!(node(&facts, "b").is_drained());
        assert!(decide_changes(&facts.view, Some(&run), node_id("run").0).is_empty());

        store(&mut facts, None);
        assert_eq!(node(&facts, "b").spec, spec);
    }
}

#[test]
fn the_plan_names_down_nodes_missing_files_and_outages() {
    let facts = cluster(1, "node e down\nservice db mount=data\nvolume data @b for=db");
    let (_, plan) = plan_as(&facts, reboot(), "one").unwrap();
    assert_eq!(plan.skipped, ["e was skipped, because it is down"]);
    assert!(plan.warnings[0].contains("API") && plan.warnings[1].contains("volume data"));

    assert_eq!(plan_as(&facts, upgrade("shoal_1_amd64.deb"), "one").unwrap().1.uploads.len(), 4);
    for file in ["shoal_1_arm64.deb", "shoal-1-1.x86_64.rpm", "shoal-1-linux-x86_64.tar.gz"] {
        let fault = plan_as(&facts, upgrade(file), "one").unwrap_err();
        assert!(fault.message.ends_with("needs the .deb file for x86_64"), "{fault}");
        assert!(fault.field.is_empty(), "{fault}");
    }
}

#[test]
fn a_reboot_waits_only_for_what_can_leave() {
    for (lines, waits) in [
        ("service web\ntask web.1 @b running", true),
        ("volume data @b for=db\ntask db.1 @b running", false),
        ("volume data @b for=db standby=c shoal.copies=1", true),
        ("volume data @c for=db standby=b shoal.copies=1", false),
    ] {
        let facts = cluster(1, &format!("service db mount=data\n{lines}"));
        assert_eq!(drain::obstacle(&facts.view, node(&facts, "b")).is_some(), waits, "{lines}");
    }
}

#[test]
fn a_restart_is_requested_once_and_counts_only_after_it_has_happened() {
    use AttemptState::{NotStarted, Running};

    let facts = cluster(3, "node e ready drain");
    let restart = Restart { attempt: "one".into(), from: "old".into(), unlock_certificate: None };
    let phase = Phase::Restarting(restart);
    let step = |job: &Job, name: &str, id: &str, attempt| {
        decide_node_step(&facts, job, node(&facts, name), &phase, Some(&host(id, attempt)))
    };
    let exited = |status| AttemptState::Exited { status, output: String::new() };

    let job = upgrade("shoal_1_amd64.deb");
    assert_eq!(step(&job, "a", "old", NotStarted), NodeStep::HandOverLeadership);
    assert!(matches!(step(&job, "b", "old", NotStarted), NodeStep::Send(_)));
    assert!(matches!(step(&job, "b", "new", Running), NodeStep::Wait(_)));
    assert!(matches!(step(&job, "b", "new", exited(1)), NodeStep::Fail(_)));
    assert!(matches!(step(&job, "b", "old", exited(0)), NodeStep::Fail(_)));
    assert!(matches!(step(&job, "b", "new", exited(0)), NodeStep::Finish { .. }));

    assert!(matches!(step(&reboot(), "d", "old", NotStarted), NodeStep::Fail(_)));
    assert!(matches!(step(&reboot(), "e", "old", NotStarted), NodeStep::Send(_)));
    assert!(matches!(step(&reboot(), "e", "old", Running), NodeStep::Wait(_)));
    assert_eq!(step(&reboot(), "e", "new", NotStarted), NodeStep::Finish { installed: None });
}

/// Gives `e` an address that stays in the site `home`.
fn with_floating_ip(lines: &str) -> ClusterFacts {
    let mut facts = cluster(1, &format!("node e ready label.shoal.site=home\n{lines}"));
    let ip = FloatingIp {
        owner: Some(FloatingClaim { node: node_id("e"), generation: 1 }),
        is_routed: true,
        site: "home".into(),
        ..FloatingIp::new([10, 0, 0, 50].into())
    };
    apply(&mut facts.view, ChangeAuthor::Cluster, Change::SetFloatingIps(vec![ip]));
    facts
}

#[test]
fn a_floating_ip_moves_before_a_reboot_or_is_named_as_an_outage() {
    let facts = with_floating_ip("node f ready label.shoal.site=home");
    assert!(drain::obstacle(&facts.view, node(&facts, "e")).unwrap().contains("10.0.0.50"));
    assert_eq!(batches(&facts, plan_as(&facts, reboot(), "one").unwrap().0), ["a", "bcde", "f"]);

    let facts = with_floating_ip("");
    assert_eq!(drain::obstacle(&facts.view, node(&facts, "e")), None);
    assert!(drain::outages(&facts.view, node(&facts, "e"))[0].contains("10.0.0.50"));
}

#[test]
fn a_resumed_upgrade_repeats_a_node_that_was_downgraded_by_hand() {
    let mut facts = cluster(1, "");
    let (mut run, _) = plan_as(&facts, upgrade("shoal_1_amd64.deb"), "one").unwrap();
    run.nodes.values_mut().for_each(|phase| *phase = Phase::Done);
    store(&mut facts, Some(&run));

    let old = host("old", AttemptState::NotStarted);
    let new = HostState { installed: Some("ab".into()), ..old.clone() };
    let hosts = Inventory::from([(node_id("a"), new), (node_id("b"), old)]);
    let (resumed, _) = decide_plan(&facts, &hosts, run.job, String::new(), run.holder).unwrap();
    assert_eq!(batches(&facts, resumed), ["b"]);
}

#[test]
fn the_package_of_each_architecture_is_tried_on_one_node_first() {
    let mut facts = cluster(1, "node e ready");
    for name in ["c", "d", "e"] {
        let mut description = Box::new(node(&facts, name).description.clone());
        description.platform.architecture = "aarch64".into();
        let change = Change::DescribeNode { id: node_id(name), description };
        apply(&mut facts.view, ChangeAuthor::Dispatch, change);
    }

    let (run, _) = plan_as(&facts, upgrade("shoal_1_amd64.deb"), "one").unwrap();
    assert_eq!(batches(&facts, run), ["a", "b", "c", "de"]);
}

#[test]
fn the_package_of_each_format_is_tried_on_one_node_first() {
    let facts = cluster(1, "");
    let deb = host("old", AttemptState::NotStarted);
    let rpm = HostState { format: Some(PackageFormat::Rpm), ..deb.clone() };
    let mut hosts = Inventory::from(["b", "c", "d"].map(|name| (node_id(name), rpm.clone())));
    hosts.insert(node_id("a"), deb);

    let files = ["shoal_1_amd64.deb", "shoal-1-1.x86_64.rpm"];
    let job = Job::Upgrade(files.map(|file| Package::named(file, "ab".into()).unwrap()).into());
    let (run, _) = decide_plan(&facts, &hosts, job, String::new(), "one".into()).unwrap();
    assert_eq!(batches(&facts, run), ["a", "b", "cd"]);
}

#[test]
fn a_standby_that_was_stale_before_the_run_is_only_a_warning() {
    let mut facts =
        cluster(1, "service db mount=data\nvolume data @b for=db standby=c shoal.copies=1");
    let job = upgrade("shoal_1_amd64.deb");
    let (earlier, _) = plan_as(&facts, job.clone(), "one").unwrap();
    facts.copy_ages = facts.view.volumes().map(|it| (it.id, Millis::from_secs(3_600))).collect();
    let (later, plan) = plan_as(&facts, job, "one").unwrap();

    let reason = "the standby of volume data is not up to date".to_owned();
    assert_eq!(batches(&facts, later), ["a", "bd", "c"]);
    assert!(plan.warnings.contains(&reason));
    assert_eq!(decide_next_nodes(&facts, &earlier, 1), NextNodes::Wait(reason));
}

#[test]
fn a_new_host_finding_holds_up_a_reboot_but_not_an_upgrade() {
    let mut facts = cluster(1, "");
    let (rebooting, _) = plan_as(&facts, reboot(), "one").unwrap();
    let (upgrading, _) = plan_as(&facts, upgrade("shoal_1_amd64.deb"), "one").unwrap();
    facts.problems.insert("finding".into(), "no VXLAN".into());
    facts.host_findings.insert("finding".into());

    assert_eq!(decide_next_nodes(&facts, &rebooting, 1), NextNodes::Wait("no VXLAN".into()));
    assert_eq!(batches(&facts, upgrading), ["a", "bcd"]);
}

#[test]
fn the_plan_says_that_a_primary_cannot_reboot_with_a_stale_standby() {
    let mut facts =
        cluster(1, "service db mount=data\nvolume data @b for=db standby=c shoal.copies=1");
    for (age, expected) in [(Millis(1), 0), (Millis::from_secs(3_600), 1)] {
        facts.copy_ages = facts.view.volumes().map(|it| (it.id, age)).collect();
        let (_, plan) = plan_as(&facts, reboot(), "one").unwrap();
        let advice = plan.warnings.iter().filter(|it| it.contains("shoal volume move data"));
        assert_eq!(advice.count(), expected);
    }
}

#[test]
fn a_node_that_joins_during_an_upgrade_is_named_unless_it_runs_the_release() {
    let (run, _) = plan_as(&cluster(1, ""), upgrade("shoal_1_amd64.deb"), "one").unwrap();
    let mut facts = cluster(1, "node e ready");
    assert_eq!(run.skipped(&facts.view), ["e was skipped, because it joined during the upgrade"]);

    store(&mut facts, Some(&run));
    let (resumed, _) = plan_as(&facts, run.job.clone(), "one").unwrap();
    assert_eq!(resumed.remaining(&facts.view), 5);

    let mut description = Box::new(node(&facts, "e").description.clone());
    description.engine_version = "1".into();
    let change = Change::DescribeNode { id: node_id("e"), description };
    apply(&mut facts.view, ChangeAuthor::Dispatch, change);
    assert!(run.skipped(&facts.view).is_empty());
}

#[test]
fn a_release_that_cannot_open_the_stored_format_is_rejected() {
    let facts = cluster(1, "");
    for version in ["0.1.0", "v0.1.0", "0.2.9+1"] {
        let fault = plan_as(&facts, upgrade(&format!("shoal_{version}_amd64.deb")), "one");
        assert!(fault.unwrap_err().message.contains("format level"));
    }
    for version in [env!("CARGO_PKG_VERSION"), "10.0.0", "next"] {
        plan_as(&facts, upgrade(&format!("shoal_{version}_amd64.deb")), "one").unwrap();
    }
}

#[test]
fn going_back_is_allowed_until_the_level_rises() {
    assert!(plan::check_format(&upgrade("shoal_0.5.0_amd64.deb"), 7).is_ok());
    assert!(plan::check_format(&upgrade("shoal_0.5.0_amd64.deb"), 8).is_err());
    assert!(plan::check_format(&upgrade("shoal_0.4.0_amd64.deb"), 7).is_err());
    assert_eq!(plan::FIRST_RELEASES.last().unwrap().0, types::limits::FORMAT_LEVEL);
}

#[test]
fn an_upgraded_node_must_run_the_version_of_its_package() {
    let facts = cluster(1, "");
    let restart = Restart { attempt: "one".into(), from: "old".into(), unlock_certificate: None };
    let phase = Phase::Restarting(restart);
    let exited = AttemptState::Exited { status: 0, output: String::new() };
    let state = HostState { version: "0.3.0".into(), ..host("new", exited) };

    for (version, fails) in [("0.4.0", true), ("0.4.0~a", true), ("0.3.0+1", false), ("x", false)] {
        let job = upgrade(&format!("shoal_{version}_amd64.deb"));
        let step = decide_node_step(&facts, &job, node(&facts, "b"), &phase, Some(&state));
        assert_eq!(matches!(step, NodeStep::Fail(_)), fails, "{version}");
    }
}

#[test]
fn a_pending_restart_blocks_later_runs_but_not_its_own() {
    let idle = host("old", AttemptState::NotStarted);
    let plan = |facts: &ClusterFacts, busy: &HostState, name: &str| {
        let mut hosts = Inventory::from(["a", "b"].map(|it| (node_id(it), idle.clone())));
        hosts.insert(node_id("c"), busy.clone());
        let job = Job::Reboot { nodes: [node_id(name).to_string()].into(), if_required: false };
        decide_plan(facts, &hosts, job, String::new(), "one".into())
    };

    let mut facts = cluster(3, "");
    let rebooting = HostState { is_rebooting: true, ..idle.clone() };
    let installing = HostState { is_installing: true, ..idle.clone() };
    assert!(plan(&facts, &idle, "b").is_ok());
    for (busy, name) in [(&rebooting, "b"), (&installing, "b"), (&installing, "c")] {
        assert_eq!(plan(&facts, busy, name).unwrap_err().code, ErrorCode::FailedPrecondition);
    }

    let (mut run, _) = plan(&facts, &rebooting, "c").unwrap();
    let restart = Restart { attempt: "one".into(), from: "old".into(), unlock_certificate: None };
    run.nodes.insert(node_id("c").to_string(), Phase::Restarting(restart));
    store(&mut facts, Some(&run));
    assert!(plan(&facts, &installing, "c").is_ok());
}

#[test]
fn an_installed_file_with_a_newer_name_is_not_up_to_date() {
    let facts = cluster(1, "");
    let idle = host("old", AttemptState::NotStarted);
    let state = HostState { version: "1.0.0".into(), installed: Some("ab".into()), ..idle };
    let hosts: Inventory = facts.view.nodes().map(|it| (it.id, state.clone())).collect();

    for (version, expected) in [("1.0.0", Phase::NotNeeded), ("1.1.0", Phase::Waiting)] {
        let job = upgrade(&format!("shoal_{version}_amd64.deb"));
        let (run, _) = decide_plan(&facts, &hosts, job, String::new(), "one".into()).unwrap();
        assert_eq!(run.nodes[&node_id("b").to_string()], expected);
    }
}
