//! Injects the faults of disks, processes, the network and the operator. Each seed enables a random
//! subset, so that some runs are mild and others repeat the same few faults.

use std::time::Duration;

use rustix::io::Errno;
use testkit::bottleneck::LinkSpeed;
use tokio::time::{Instant, sleep};
use types::NodeRole;

use super::chain::Chain;
use super::daemon::ForceOptions;
use super::host::{Host, Image};
use super::scheduler::{Process, below, choose, millis, note, one_in};
use super::world::{HOSTS, SharedWorld, Stop, WAL_OPTIONS, World};
use super::{commands, oracle};
use crate::disk::faulty::Failure;
use crate::{identity, snapshot};

#[derive(Clone, Copy, Debug)]
enum Fault {
    DiskStall,
    StarvedThreads,
    DiskFull,
    DiskErrors,
    FailedSync,
    /// Any file whose name begins like this.
    DamagedFile(&'static str),
    LostEnd,
    DamagedKey,
    OlderImage,
    /// An older image of a manager votes while only the leader has the latest entries.
    RevertedMajority,
    Misapplied,
    Stop(Stop),
    CleanStop,
    /// The process dies between two operations of its disk, often during its start.
    StopInDiskOperation,
    Pause,
    Cut,
    LossyNetwork,
    SlowLink,
    Doctor,
    Command(Command),
}

/// The faults that take time.
#[derive(Clone, Copy, Debug)]
enum Command {
    /// Any host joins as a new node, even if it is a member.
    Join,
    Promote,
    Demote,
    Remove,
    Autolock,
    ForceNewCluster,
    BackUpAndRestore,
}

const FAULTS: [Fault; 29] = [
    Fault::DiskStall,
    Fault::StarvedThreads,
    Fault::DiskFull,
    Fault::DiskErrors,
    Fault::FailedSync,
    Fault::DamagedFile(""),
    Fault::DamagedFile("log-0"),
    Fault::DamagedFile("snapshot-"),
    Fault::LostEnd,
    Fault::DamagedKey,
    Fault::OlderImage,
    Fault::RevertedMajority,
    Fault::Misapplied,
    Fault::Stop(Stop::Kill),
    Fault::Stop(Stop::PowerCut),
    Fault::CleanStop,
    Fault::StopInDiskOperation,
    Fault::Pause,
    Fault::Cut,
    Fault::LossyNetwork,
    Fault::SlowLink,
    Fault::Doctor,
    Fault::Command(Command::Join),
    Fault::Command(Command::Promote),
    Fault::Command(Command::Demote),
    Fault::Command(Command::Remove),
    Fault::Command(Command::Autolock),
    Fault::Command(Command::ForceNewCluster),
    Fault::Command(Command::BackUpAndRestore),
];

pub(super) async fn inject(world: &SharedWorld) {
    let mut enabled = Vec::new();
    while enabled.is_empty() {
        let rarity = 3 + below(6);
        enabled = FAULTS.into_iter().filter(|_| one_in(rarity)).collect();
    }

    let until = Instant::now() + millis(3_000..9_000);
    while Instant::now() < until {
        let fault = choose(&enabled).unwrap();
        let Some(host) = choose_host(&world.lock()) else { return };
        note(&format!("fault on h{host}: {fault:?}"));
        match fault {
            Fault::RevertedMajority => revert_majority(world).await,
            Fault::Command(command) => run(world, command, host).await,
            _ => apply(world, &mut world.lock(), fault, host),
        }
        // A new manager makes the leader read its files.
        if matches!(fault, Fault::DamagedFile(_)) && one_in(2) {
            add_manager(world).await;
        }
        sleep(millis(50..1_500)).await;
    }
}

/// Prefers a leader, and then the other managers.
fn choose_host(world: &World) -> Option<usize> {
    let mut members = world.members();
    let any = choose(&members);
    members.retain(|host| world.hosts[*host].has_log());

    let leader = choose(&world.leaders()).filter(|_| one_in(3));
    leader.or(choose(&members).filter(|_| !one_in(5))).or(any)
}

/// The operator uses any manager that claims to lead, including an outdated one.
async fn run(world: &SharedWorld, command: Command, host: usize) {
    let leader = choose(&world.lock().leaders());
    let node = world.lock().hosts[host].node;
    match (command, leader) {
        (Command::ForceNewCluster, _) => {
            // It is refused unless the other managers are out of reach.
            if one_in(2) {
                cut(&mut world.lock(), host, millis(4_000..8_000), true);
            }
            let how = ForceOptions { accepts_loss: one_in(3), may_crash: true };
            commands::force(world, host, how).await;
        }
        (_, None) => {}
        (Command::Join, Some(leader)) => {
            let host = (leader + 1 + below(HOSTS as u64 - 1) as usize) % HOSTS;
            let role = if one_in(4) { NodeRole::Worker } else { NodeRole::Manager };
            commands::join(world, leader, host, role).await;
        }
        (Command::Promote, Some(leader)) => {
            let node = world.lock().hosts[below(HOSTS as u64) as usize].node;
            commands::set_role(world, leader, node, NodeRole::Manager).await;
        }
        (Command::Demote, Some(leader)) => {
            let is_unnoticed = host != leader && one_in(2);
            if is_unnoticed {
                world.lock().stop(host, Stop::Kill, millis(500..3_000));
            }
            commands::set_role(world, leader, node, NodeRole::Worker).await;
            if one_in(3) {
                sleep(millis(0..1_000)).await;
                commands::set_role(world, leader, node, NodeRole::Manager).await;
            }
        }
        (Command::Remove, Some(leader)) => {
            if host != leader && one_in(2) {
                world.lock().stop(host, Stop::Kill, millis(500..3_000));
            }
            commands::remove(world, leader, node).await;
        }
        (Command::Autolock, Some(leader)) => {
            commands::set_autolock(world, leader, !one_in(4)).await
        }
        (Command::BackUpAndRestore, Some(leader)) => {
            let backup = world.lock().hosts[leader].store().unwrap().view();
            restore(world, host, &backup).await;
        }
    }
}

async fn add_manager(world: &SharedWorld) {
    let leader = choose(&world.lock().leaders());
    let unused = (0..HOSTS).find(|host| world.lock().hosts[*host].files.is_none());
    if let (Some(leader), Some(unused)) = (leader, unused) {
        commands::join(world, leader, unused, NodeRole::Manager).await;
    }
}

/// The managers are down or out of reach for a while, and then return beside the restored cluster.
async fn restore(world: &SharedWorld, host: usize, backup: &Chain) {
    sleep(millis(0..1_000)).await;
    match one_in(2) {
        true => (0..HOSTS).for_each(|it| world.lock().stop(it, Stop::Kill, millis(300..3_000))),
        false => cut(&mut world.lock(), host, millis(1_000..4_000), true),
    }
    commands::restore(world, host, backup).await;
}

fn apply(shared: &SharedWorld, world: &mut World, fault: Fault, number: usize) {
    let process = world.hosts[number].memory.process.clone();
    match fault {
        Fault::DiskStall => process.iter().for_each(|it| it.stall_disk(millis(300..4_000))),
        Fault::StarvedThreads => {
            process.iter().for_each(|it| it.starve_jobs(Duration::from_secs(1)));
            fall_behind(shared, number, Duration::from_secs(1), millis(500..1_500));
        }
        Fault::DiskFull => fill_disk(shared, world, number),
        Fault::DiskErrors | Fault::FailedSync => {
            let host = &mut world.hosts[number];
            host.log.had_errors = true;
            host.disk.fail(Failure {
                after: below(30),
                count: if one_in(2) { 1 } else { below(200) },
                error: choose(&[Errno::IO, Errno::NOSPC, Errno::MFILE]).unwrap(),
                only_syncs: matches!(fault, Fault::FailedSync),
            });
        }
        Fault::DamagedFile(prefix) => {
            if one_in(2) {
                world.stop(number, Stop::Kill, millis(0..500));
            }
            damage_file(world, number, prefix);
        }
        Fault::DamagedKey => {
            if one_in(4) {
                world.stop(number, Stop::Kill, millis(0..500));
            }
            let host = &mut world.hosts[number];
            host.log.has_bad_key |= host.keys.damage_data_key();
        }
        Fault::LostEnd => {
            world.stop(number, Stop::Kill, millis(0..500));
            lose_end(world, number);
        }
        Fault::OlderImage if !world.hosts[number].images.is_empty() && !one_in(3) => {
            revert(world, number, choose(&world.hosts[number].images).unwrap());
        }
        Fault::OlderImage => world.hosts.iter_mut().for_each(Host::take_image),
        Fault::Misapplied => {
            world.oracle.has_misapplied = true;
            process.iter().for_each(Process::misapply_next);
        }
        Fault::Stop(how) if one_in(5) => {
            (0..HOSTS).for_each(|host| world.stop(host, how, millis(0..1_500)));
        }
        Fault::Stop(how) => world.stop(number, how, millis(0..2_500)),
        Fault::CleanStop => commands::restart(world, number, millis(0..1_500)),
        Fault::StopInDiskOperation => {
            if one_in(2) {
                world.stop(number, Stop::Kill, Duration::ZERO);
            }
            world.hosts[number].disk.kill_after(below(60));
        }
        Fault::Pause => process.into_iter().for_each(pause),
        Fault::Cut => cut(world, number, millis(300..4_000), one_in(2)),
        Fault::LossyNetwork => world.lossy_until = Instant::now() + millis(500..4_000),
        Fault::SlowLink => slow_down(world, number),
        Fault::Doctor => (0..HOSTS).for_each(|host| commands::follow_doctor(world, host)),
        Fault::RevertedMajority | Fault::Command(_) => unreachable!("these take time"),
    }
}

/// Entries are at most a few kilobytes here, so the link is slower than a real one.
fn slow_down(world: &World, host: usize) {
    for direction in [&world.uplinks[host], &world.downlinks[host]] {
        let bits_per_second = choose(&[128_000, 1_000_000]).unwrap();
        let queue = if one_in(2) { Duration::ZERO } else { millis(100..1_000) };
        direction.set_speed(Some(LinkSpeed { bits_per_second, queue }));
    }
}

/// Ends all lasting faults. Damaged files stay damaged, and slow links only lose their queues.
pub(super) fn end(world: &mut World) {
    note("the faults end");
    world.cuts.clear();
    world.lossy_until = Instant::now();
    for link in world.uplinks.iter().chain(&world.downlinks) {
        link.set_speed(link.speed().map(|speed| LinkSpeed { queue: Duration::ZERO, ..speed }));
    }
    for host in &mut world.hosts {
        host.disk.heal();
        host.starts_at = Instant::now();
        if let Some(process) = &host.memory.process {
            process.set_paused(false);
            process.stall_disk(Duration::ZERO);
            process.take_misapplication();
        }
    }

    world.have_faults_ended = true;
    if one_in(2) {
        (0..HOSTS).for_each(|host| commands::follow_doctor(world, host));
    }
}

fn later(delay: Duration, action: impl FnOnce() + Send + 'static) {
    Process::current().unwrap().spawn(Box::pin(async move {
        sleep(delay).await;
        action();
    }));
}

fn pause(process: Process) {
    process.set_paused(true);
    later(millis(200..3_000), move || process.set_paused(false));
}

fn fill_disk(shared: &SharedWorld, world: &mut World, number: usize) {
    let host = &mut world.hosts[number];
    host.log.had_errors = true;
    let slack = if one_in(2) { 0 } else { below(WAL_OPTIONS.segment_bytes) };
    // The disk may be overfull, so that purging a segment doesn't free enough.
    let excess = below(2) * 2 * WAL_OPTIONS.segment_bytes;
    host.disk.set_capacity(Some((host.disk.used() + slack).saturating_sub(excess)));

    let time = millis(1_000..6_000);
    fall_behind(shared, number, time / 2, time / 2);
    let shared = shared.clone();
    later(time, move || shared.lock().hosts[number].disk.set_capacity(None));
}

/// Often cuts the host off later, so that it needs the leader's snapshot while its own is pending.
fn fall_behind(shared: &SharedWorld, host: usize, delay: Duration, time: Duration) {
    let shared = shared.clone();
    if !one_in(3) {
        later(delay, move || {
            let world = &mut shared.lock();
            if !world.have_faults_ended {
                cut(world, host, time, true);
            }
        });
    }
}

fn cut(world: &mut World, host: usize, time: Duration, is_complete: bool) {
    for other in 0..HOSTS {
        for link in [(host, other), (other, host)] {
            if is_complete || one_in(2) {
                world.cuts.insert(link, Instant::now() + time);
            }
        }
    }
}

fn damage_file(world: &mut World, number: usize, prefix: &str) {
    let host = &mut world.hosts[number];
    let mut files = Vec::from_iter(host.disk.contents());
    files.retain(|(name, _)| name.starts_with(prefix));
    let Some((name, bytes)) = choose(&files) else { return };
    let offset = below(used_length(&bytes) as u64) as usize;

    host.log.damages += 1;
    match below(5) {
        0 | 1 => {
            note(&format!("{name} is removed"));
            host.log.may_lack_records |= snapshot::is_snapshot(&name);
            host.disk.lose(&name);
        }
        // This file has no checksum, so a changed digit would name another manager.
        _ if name == identity::FILE => host.disk.zero(&name, 0..bytes.len()),
        2 => {
            note(&format!("{name} is zeroed at byte {offset}"));
            host.disk.zero(&name, offset / 512 * 512..offset / 512 * 512 + 512);
        }
        _ if offset < bytes.len() => {
            note(&format!("{name} has a flipped bit at byte {offset}"));
            host.disk.damage(&name, offset);
        }
        _ => {}
    }
}

fn lose_end(world: &mut World, number: usize) {
    let host = &mut world.hosts[number];
    let mut files = host.disk.contents().into_iter();
    let Some((name, bytes)) = files.rfind(|(name, _)| name.starts_with("log-0")) else { return };

    let end = used_length(&bytes);
    host.log.damages += 1;
    host.disk.zero(&name, end.saturating_sub(1 + below(4_096) as usize)..end);
}

fn used_length(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

pub(super) fn revert(world: &mut World, number: usize, image: Image) {
    note(&format!("h{number} gets an older image, with Raft ID {:?}", image.log.raft_id));
    oracle::update(world);
    world.stop(number, Stop::PowerCut, millis(0..500));
    world.hosts[number].load_image(image);
    world.oracle.has_amnesia = true;
    oracle::update(world);
}

async fn revert_majority(world: &SharedWorld) {
    let Some(leader) = choose(&world.lock().leaders()) else { return };
    let mut others = world.lock().members();
    others.retain(|host| *host != leader && world.lock().hosts[*host].has_log());
    let lag = millis(300..1_500);
    for host in &others {
        world.lock().hosts[*host].take_image();
    }
    sleep(lag).await;

    // The leader either stops, or runs on unheard with the entries that the others lose.
    let absence = millis(1_000..5_000);
    let mut world = world.lock();
    match one_in(2) {
        true => world.stop(leader, Stop::Kill, absence),
        false => cut(&mut world, leader, absence, true),
    }
    for host in others {
        if let Some(image) = world.hosts[host].images.last().cloned() {
            revert(&mut world, host, image);
        }
    }
}
