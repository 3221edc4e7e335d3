//! Tests the decisions on small clusters, in which host N has node N and the address `hN`.

use std::collections::BTreeSet;

use base::Id;

use super::*;

fn node(host: u64) -> Id {
    Id::from_u128(host.into()).unwrap()
}

fn entry(term: u64, index: u64) -> LogEnd {
    LogEnd { term, leader: 1, index }
}

/// The last digit of a Raft ID is its host. All entries are applied, and have term 1.
fn log(raft_id: u64, voters: &[u64], members_index: u64, last: u64) -> LogSummary {
    let member =
        |id: &u64| (*id, Member { node: Some(node(id % 10)), address: format!("h{}", id % 10) });
    LogSummary {
        epoch: 1,
        raft_id,
        leads: false,
        condition: Condition::Sound,
        last: Some(entry(1, last)),
        applied: vec![entry(1, 0), entry(1, last)],
        members: Members {
            entry: Some(entry(1, members_index)),
            by_raft_id: voters.iter().map(member).collect(),
            voters: vec![BTreeSet::from_iter(voters.iter().copied())],
        },
    }
}

fn leading(log: LogSummary) -> LogSummary {
    LogSummary { leads: true, ..log }
}

/// Continues the log from this index on, in a term of its own.
fn forked(log: LogSummary, from: u64, last: u64) -> LogSummary {
    let applied = vec![entry(1, 0), entry(9, from), entry(9, last)];
    LogSummary { last: Some(entry(9, last)), applied, ..log }
}

fn survey(host: u64, logs: &[LogSummary]) -> Survey {
    let mut survey = Survey::new(node(host), &format!("h{host}"), Vec::new());
    for log in logs {
        let answer = Answer::of(Reply::Given(NamedManagers::default()), Reply::Given(log.clone()));
        survey.record(format!("h{}", log.raft_id % 10), answer);
    }
    survey
}

fn decide_running(own: LogSummary, others: &[LogSummary]) -> Step {
    let survey = survey(own.raft_id % 10, others);
    decide(&StoreState::Running { has_leader: own.leads, log: own }, &survey)
}

fn damaged(usable: Usable) -> StoreState {
    StoreState::Damaged { log: None, usable, differed_before: None }
}

fn place(index: u64) -> LogPlace {
    LogPlace { epoch: 1, end: entry(1, index) }
}

#[test]
fn a_leader_from_an_image_of_the_only_manager_steps_down_however_far_it_has_run() {
    let real = [log(2, &[1, 2, 3], 20, 30)];
    let managers = ["h1", "h2", "h3"].map(String::from).to_vec();
    let step_down = Step::StepDown { has_led: true, managers };
    let alone = leading(log(1, &[1], 0, 10));

    assert_eq!(decide_running(alone.clone(), &real), step_down);
    assert_eq!(decide_running(forked(alone.clone(), 11, 900), &real), step_down);
    assert_eq!(decide_running(leading(log(1, &[1], 0, 900)), &real), step_down, "the same IDs");

    let mut changed = forked(alone, 11, 900);
    changed.members.entry = Some(entry(9, 500));
    assert_eq!(decide_running(changed, &real), step_down);
}

#[test]
fn managers_in_the_middle_of_a_change_still_stop_a_reverted_leader() {
    let changing = [log(2, &[1, 2, 3], 31, 30)];
    let step = decide_running(leading(log(1, &[1], 0, 10)), &changing);
    assert!(matches!(step, Step::StepDown { .. }), "{step:?}");

    let has_demoted_them = forked(leading(log(1, &[1], 0, 50)), 25, 50);
    let members = Members { entry: Some(entry(9, 28)), ..has_demoted_them.members.clone() };
    assert_eq!(decide_running(LogSummary { members, ..has_demoted_them }, &changing), Step::Run);
}

#[test]
fn a_damaged_manager_does_not_rejoin_through_a_leader_that_has_forked() {
    let mut reverted = forked(leading(log(1, &[1], 0, 10)), 11, 900);
    reverted.members.entry = Some(entry(9, 12));
    let real = leading(log(2, &[1, 2, 3], 20, 30));

    let step = decide(&damaged(Usable::Distrusted), &survey(3, &[reverted, real]));
    assert_eq!(step, Step::Rejoin { leader: "h2".into() });
}

#[test]
fn no_single_manager_stops_the_leader_of_several() {
    let leader = leading(log(2, &[1, 2, 3], 20, 30));
    let later_members = log(1, &[1, 2], 800, 900);
    let later_epoch = LogSummary { epoch: 2, ..later_members.clone() };
    for bad in [later_members, later_epoch] {
        assert_eq!(decide_running(leader.clone(), &[bad]), Step::Run);
    }
}

#[test]
fn former_managers_do_not_stop_the_only_manager() {
    let former = [log(2, &[1, 2, 3], 20, 30), log(3, &[1, 2, 3], 20, 30)];
    assert_eq!(decide_running(leading(log(1, &[1], 40, 50)), &former), Step::Run);

    let forced = LogSummary { epoch: 2, ..leading(log(11, &[11], 5, 6)) };
    assert_eq!(decide_running(forced, &former), Step::Run);
}

#[test]
fn a_manager_steps_down_if_its_raft_id_was_replaced_but_not_if_it_lags() {
    let own = log(3, &[1, 2, 3], 20, 30);
    let replaced = decide_running(own.clone(), &[leading(log(1, &[1, 2, 13], 40, 50))]);
    assert!(matches!(replaced, Step::StepDown { has_led: false, .. }), "{replaced:?}");

    let lagging = decide_running(own, &[leading(log(1, &[1, 2, 3, 4], 40, 50))]);
    assert_eq!(lagging, Step::Wait(Advice::ReachLeader { leader: "h1".into() }));

    let joining = decide_running(log(13, &[1], 0, 5), &[leading(log(1, &[1, 2, 3], 20, 50))]);
    assert!(matches!(joining, Step::Wait(_)), "{joining:?}");
}

#[test]
fn an_image_from_the_moment_of_a_promotion_steps_down_after_a_forced_cluster() {
    let applied = vec![entry(1, 1_000), entry(1, 1_050)];
    let forced = LogSummary { epoch: 2, applied, ..leading(log(1, &[1, 2, 23], 1_020, 1_050)) };
    let without_state = LogSummary { epoch: 0, applied: Vec::new(), ..log(13, &[1, 13], 4, 5) };
    for image in [log(13, &[1], 0, 5), without_state] {
        let step = decide_running(image, std::slice::from_ref(&forced));
        assert!(matches!(step, Step::StepDown { has_led: false, .. }), "{step:?}");
    }

    let joining = decide_running(log(23, &[1], 0, 5), &[forced]);
    assert!(matches!(joining, Step::Wait(_)), "{joining:?}");
}

#[test]
fn a_damaged_manager_never_rejoins_through_a_superseded_leader() {
    let all = [1, 2, 3, 4, 5];
    let reverted = forked(leading(log(1, &[1, 2, 3], 20, 30)), 31, 900);
    let step = |other| decide(&damaged(Usable::Unread), &survey(3, &[reverted.clone(), other]));

    assert_eq!(step(log(4, &all, 40, 50)), Step::Wait(Advice::Unconfirmed));
    assert_eq!(step(leading(log(4, &all, 40, 50))), Step::Rejoin { leader: "h4".into() });
}

#[test]
fn only_silence_means_that_a_manager_is_absent() {
    let named = |leader: Option<&str>| {
        Reply::Given(NamedManagers { leader: leader.map(String::from), managers: Vec::new() })
    };
    let rejected = Objection::Rejected { address: "h2".into() };
    for (answer, expected) in [
        (Answer::Absent, None),
        (Answer::of(Reply::TimedOut, Reply::TimedOut), None),
        (Answer::of(named(None), Reply::Unsupported), None),
        (Answer::of(named(Some("h1")), Reply::Unsupported), None),
        (Answer::of(named(None), Reply::Failed), Some(rejected.clone())),
        (Answer::of(Reply::Failed, Reply::Failed), Some(rejected)),
        (Answer::of(Reply::Removed, Reply::Failed), Some(Objection::Removed)),
    ] {
        let mut survey = survey(1, &[]);
        survey.record("h2".into(), answer);
        let check = |accepts_loss| check_new_cluster(&Usable::All(place(9)), &survey, accepts_loss);

        assert_eq!(check(false).err(), expected);
        assert_eq!(check(true), Ok(expected));
    }

    let mut survey = survey(1, &[]);
    survey.record("h2".into(), Answer::of(named(Some("h3")), Reply::Failed));
    let leader = Objection::Leader { address: "h3".into() };
    assert_eq!(check_new_cluster(&Usable::Unread, &survey, true), Err(leader));
    assert_eq!(survey.next_round(), Some(vec!["h3".to_owned()]));
}

#[test]
fn a_majority_that_waits_for_its_disks_is_not_lost() {
    let all = [1, 2, 3];
    let halted = |id| LogSummary { condition: Condition::AwaitsDisk, ..log(id, &all, 20, 30) };
    let others = [halted(2), halted(3)];

    let addresses = vec!["h2".to_owned(), "h3".to_owned()];
    let step = decide_running(log(1, &all, 20, 30), &others);
    assert_eq!(step, Step::Wait(Advice::CheckDisks { addresses }));
    let checked = check_new_cluster(&Usable::All(place(30)), &survey(1, &others), false);
    assert_eq!(checked, Err(Objection::Majority));
}

#[test]
fn the_advised_command_is_accepted_where_the_advice_sends_the_user() {
    let all = [1, 2, 3, 4];
    for (own_last, other_last) in [(30, 40), (40, 40), (40, 30)] {
        let logs = [log(1, &all, 20, own_last), log(2, &all, 20, other_last)];
        let (chosen, other) = match decide_running(logs[0].clone(), &logs[1..]) {
            Step::Stop(Advice::ForceHere) => (&logs[0], &logs[1]),
            Step::Stop(Advice::ForceThere(_)) => (&logs[1], &logs[0]),
            step => panic!("{step:?}"),
        };

        assert!(chosen.last >= other.last);
        let own = Usable::All(chosen.place().unwrap());
        let survey = survey(chosen.raft_id, std::slice::from_ref(other));
        assert_eq!(check_new_cluster(&own, &survey, false), Ok(None));
    }
}

#[test]
fn an_intact_manager_is_only_recommended_if_its_log_is_as_new() {
    let advice = |own, last| match decide(&damaged(own), &survey(1, &[log(3, &[1, 2, 3], 5, last)]))
    {
        Step::Stop(advice) => advice.describe("raft"),
        step => panic!("{step:?}"),
    };

    let behind = advice(Usable::Prefix(place(40)), 10);
    assert!(behind.contains("ends at entry 10") && behind.contains("up to entry 40 with"));
    assert!(behind.ends_with("--accept-loss`"), "{behind}");

    let replaced = Usable::Prefix(LogPlace { epoch: 1, end: entry(0, 90) });
    for own in [Usable::Prefix(place(40)), replaced, Usable::Nothing, Usable::Distrusted] {
        let ahead = advice(own, 40);
        assert!(ahead.contains("--force-new-cluster` on the manager at h3"), "{ahead}");
    }
}

#[test]
fn a_node_obeys_only_a_leader_that_has_everything_it_has_seen() {
    let stamp = Stamp { term: 3, index: 30, node_version: 20 };
    let seen = Seen::default().advanced(2, stamp);
    let judge = |epoch, stamp| seen.judge(&LeaderPosition { epoch, incarnation: 0, stamp });
    let far = Stamp { term: 90, index: 900, node_version: 900 };

    assert_eq!(judge(2, Some(stamp)), Obedience::Obey);
    for behind in
        [Stamp { term: 2, ..far }, Stamp { index: 29, ..far }, Stamp { node_version: 5, ..far }]
    {
        assert_eq!(judge(2, Some(behind)), Obedience::Ignore);
        assert_eq!(judge(3, Some(behind)), Obedience::Obey, "a forced cluster");
    }
    assert_eq!(judge(1, Some(far)), Obedience::Ignore);
    assert_eq!(judge(2, None), Obedience::Obey, "an older release");

    assert_eq!(seen.advanced(2, Stamp::default()), seen);
    assert_eq!(seen.advanced(3, Stamp::default()).stamp, Stamp::default());
}
