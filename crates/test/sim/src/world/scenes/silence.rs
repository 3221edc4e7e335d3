//! Scripted scenarios for how long the leader waits for silent nodes.

use super::*;

/// One manager and four workers, with the default timers and one task each.
async fn calm_cluster() -> World {
    let mut world = World::new(SimPlan { hosts: 5, ..SimPlan::for_overload(2) }).await;
    world.use_default_timing().await;
    sleep(Duration::from_secs(20)).await;
    world.deploy("web", 5, None).await;
    assert_eq!(world.settle().await, Ok(()));
    world
}

async fn replacements_after(world: &World, seconds: u64) -> usize {
    sleep(Duration::from_secs(seconds)).await;
    world.group.committed().task_count() - 5
}

pub fn a_lost_worker_is_replaced_after_its_grace_period() {
    in_virtual_time(async {
        let mut world = calm_cluster().await;
        world.cut(4, true);
        assert_eq!(replacements_after(&world, 13).await, 0);
        sleep(Duration::from_millis(200)).await;
        assert_eq!(replacements_after(&world, 2).await, 1);
    });
}

pub fn a_mass_outage_is_waited_out_and_then_replaced_slowly() {
    in_virtual_time(async {
        let mut world = calm_cluster().await;
        (1..5).for_each(|host| world.cut(host, true));
        assert_eq!(replacements_after(&world, 60).await, 0);
        assert_eq!(world.group.committed().nodes().filter(|it| it.is_awaited()).count(), 4);

        // The next leader waits too.
        world.kill_daemon(0);
        world.start_daemon(0);
        assert_eq!(replacements_after(&world, 60).await, 0);
        for host in 1..5 {
            world.cut(host, false);
            assert_eq!(replacements_after(&world, 8).await, 0);
        }
        assert_eq!(replacements_after(&world, 30).await, 0);

        (1..5).for_each(|host| world.cut(host, true));
        assert_eq!(replacements_after(&world, 118).await, 0);
        for count in 1..5 {
            assert_eq!(replacements_after(&world, 10).await, count);
        }
    });
}

pub fn the_brake_does_not_delay_a_volume_failover() {
    for has_new_leader in [false, true] {
        in_virtual_time(async {
            let mut world = World::new(SimPlan { hosts: 9, ..SimPlan::for_overload(2) }).await;
            let mut links = PeerLinks::default();
            world.use_default_timing().await;
            assert!(world.update_availability(world.hosts[0].node, Availability::Pause).await);
            world.create_database().await;
            assert_eq!(world.pass(&mut links, 400).await, Ok(()));

            let before = world.group.committed().volumes().next().cloned().expect("a volume");
            let mut bystander = 0;
            for host in 1..9 {
                let node = Some(world.hosts[host].node);
                if node != before.standby {
                    world.kill_daemon(host);
                    world.hosts[host].host.reboot();
                    bystander = if node == before.primary { bystander } else { host };
                }
            }
            if has_new_leader {
                world.kill_daemon(0);
                world.start_daemon(0);
            }

            // An arrival prolongs every other wait.
            assert_eq!(world.pass(&mut links, 120).await, Ok(()));
            world.start_daemon(bystander);
            assert_eq!(world.pass(&mut links, 110).await, Ok(()));
            let running = world.seen().0.pop().map(|(host, _)| world.hosts[host].node);
            assert_eq!(running, Some(before.standby.expect("a standby")), "{has_new_leader}");
        });
    }
}

pub fn sessions_survive_store_errors() {
    in_virtual_time(async {
        let mut world = calm_cluster().await;
        (0..5).for_each(|host| drop(world.net.take_dialled(host)));
        world.group.stall_disks(Millis::from_secs(60));
        world.hosts[4].host.exit_nth(0, 1);

        assert_eq!(replacements_after(&world, 70).await, 1);
        assert_eq!(world.settle().await, Ok(()));
        assert!((0..5).all(|host| world.net.take_dialled(host).is_empty()));
    });
}
