//! Runs PostgreSQL under load while its host loses power, and while its volume is moved and
//! restored.
//!
//! `SHOAL_ROUNDS=50` loses the host 50 times, in each of the ways in turn, and loses the standby
//! after each cut link.

use integration::{Bank, Loss, joined};

#[test]
fn a_database_survives_a_power_cut() {
    let lab = joined(3, 0).unwrap();
    // On a busy machine a sync may take longer than the default allows.
    let mut bank = Bank::open(&lab, 5_000, &["shoal.copies=1", "shoal.max-loss=5m"]).unwrap();
    let rounds = std::env::var("SHOAL_ROUNDS").map_or(1, |text| text.parse().unwrap());
    let losses = [
        Loss::Plug,
        Loss::PlugBeforeStandby,
        Loss::Cut,
        Loss::PlugAfterStandby,
        Loss::Both,
        Loss::Disk,
    ];
    for loss in losses.into_iter().cycle().take(rounds) {
        let took = bank.lose(loss).unwrap_or_else(|error| panic!("{loss:?}: {error:#}"));
        println!("{loss:?}: first answer after {took:.1?}");
        if loss == Loss::Cut {
            println!("Holder: no answer for {:.2?} at most", bank.lose_standby().unwrap());
        }
    }
}

#[test]
fn a_database_moves_and_is_restored_under_load() {
    let lab = joined(1, 1).unwrap();
    let target = format!("shoal.backup={}/backups", lab.folder().display());
    let mut bank = Bank::open(&lab, 5_000, &[&target, "shoal.backup-schedule=0 0 29 2 *"]).unwrap();
    let primary = bank.primary().unwrap();
    let other = lab.hosts().iter().find(|host| host.name() != primary.name()).unwrap();
    println!("no answer for {:.2?}", bank.move_to(other).unwrap());
    bank.back_up_and_restore().unwrap();
}
