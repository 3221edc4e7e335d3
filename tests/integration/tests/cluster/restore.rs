//! Loses all managers, and restores the cluster from a backup file.

use integration::steps::backups::{backup, cluster, restore};
use integration::steps::cli::{CREATE, run, save_as_windows};
use integration::steps::images::create_image;
use integration::{Host, IMAGE, LONG, SHORT, booted, containers, eventually};

const SERVICES: &str = "service ls --format {{.ID}}/{{.Name}}/{{.Replicas}}/{{.Image}}/{{.Ports}}";

fn wait_for_services(host: &Host, wanted: &str) {
    eventually("the services of before", SHORT, || {
        let listed = run(host, SERVICES);
        anyhow::ensure!(listed == wanted, "{listed}\n{wanted}\n{}", run(host, "swarm unknown"));
        Ok(true)
    })
    .unwrap();
}

#[test]
fn nodes_reconnect_and_tasks_newer_than_the_backup_keep_running() {
    let lab = cluster(3);
    let manager = lab.host(1);
    let worker = lab.host(2);
    let newer = lab.host(3);
    run(manager, "secret create word /etc/passwd");
    run(manager, &format!("{CREATE} --name web --secret word -p 8080:80 {IMAGE}"));
    run(manager, &format!("{CREATE} --name changed {IMAGE}"));
    let old_image = create_image(manager, IMAGE, "my/app", 10);
    let tokens =
        || ["worker", "manager"].map(|role| run(manager, &format!("swarm join-token -q {role}")));
    let old_tokens = tokens();
    backup(&lab, manager);
    let new_image = create_image(manager, IMAGE, "my/app", 10);
    assert_ne!(new_image, old_image);
    save_as_windows(&lab.folder().join("key"));
    newer.join(manager, "worker").unwrap();
    run(manager, "service update -q --env-add AFTER=file changed");
    run(manager, "service scale web=3");
    run(manager, &format!("{CREATE} --name later --replicas 2 {IMAGE}"));
    let running = || [worker, newer].map(|host| containers(host).unwrap());
    let services = run(manager, SERVICES);
    let before = running();
    run(manager, &format!("{CREATE} --name unwanted {IMAGE}"));

    manager.kill().unwrap();
    #[expect(clippy::disallowed_methods, reason = "the test's own files")]
    std::fs::remove_dir_all(manager.data_dir().join("swarm")).unwrap();
    manager.start().unwrap();
    let output = restore(&lab, manager).ok().unwrap();
    assert!(output.contains("later") && output.contains("not in the backup"), "{output}");
    assert!(output.contains("The join tokens have changed"), "{output}");
    assert!(tokens().iter().all(|token| !old_tokens.contains(token)));
    // The node remembers them through a restart.
    worker.kill().unwrap();
    worker.start().unwrap();
    run(worker, &format!("swarm rejoin {}", manager.address()));
    eventually("four unknown tasks", SHORT, || {
        Ok(run(manager, "swarm unknown").matches("running").count() == 4)
    })
    .unwrap();
    run(manager, "swarm unknown --remove unwanted");
    run(manager, "service adopt later");
    // A worker's report alone doesn't change a service.
    assert!(!run(manager, "service inspect changed").contains("AFTER=file"));
    let differences = run(manager, "service adopt --dry-run changed");
    assert!(differences.contains(r#"Env: + "AFTER=file""#), "{differences}");
    run(manager, "service adopt changed");
    wait_for_services(manager, &services);
    assert!(run(manager, "service inspect changed").contains("AFTER=file"));
    eventually("the port", SHORT, || manager.whoami(newer.port_v4(8080)).map(|_| true)).unwrap();
    eventually("the containers of before", SHORT, || Ok(running() == before)).unwrap();
    assert_eq!(run(manager, "swarm unknown"), "");
    for host in [manager, newer] {
        let container = run(host, "create my/app");
        assert_eq!(run(host, &format!("inspect --format {{{{.Image}}}} {container}")), new_image);
        run(host, &format!("rm {container}"));
    }

    manager.kill().unwrap();
    manager.start().unwrap();
    run(manager, "service scale web=4");
    assert!(running().iter().zip(&before).all(|(now, before)| now.is_superset(before)));
}

#[test]
fn a_node_follows_only_one_of_two_restores() {
    let lab = cluster(4);
    let [old, worker, first, follower] = [1, 2, 3, 4].map(|number| lab.host(number));
    run(old, &format!("{CREATE} --name web {IMAGE}"));
    follower.join(old, "manager").unwrap();
    backup(&lab, follower);
    let services = run(old, SERVICES);
    let before = containers(worker).unwrap();
    assert!(restore(&lab, first).failure().unwrap().contains("the swarm has a leader"));
    assert!(restore(&lab, worker).failure().unwrap().contains("already part of a swarm"));
    for host in [old, follower] {
        host.kill().unwrap();
    }
    assert!(restore(&lab, first).ok().unwrap().contains("Not reconnected yet: h2"));
    run(worker, &format!("swarm rejoin {}", first.address()));
    wait_for_services(first, &services);

    #[expect(clippy::disallowed_methods, reason = "the test's own files")]
    std::fs::remove_dir_all(old.data_dir().join("swarm")).unwrap();
    old.start().unwrap();
    let second = format!("{}:2400", old.address());
    run(
        old,
        &format!(
            "swarm restore --listen-addr {second} --advertise-addr {second} \
             --key-file {0}/key {0}/file",
            lab.folder().display()
        ),
    );
    let rejected = worker.shoal(&["swarm", "rejoin", &second]).unwrap().failure().unwrap();
    assert!(rejected.contains("is already connected to the leader at"), "{rejected}");

    // Restore a third time, at the address that the worker is already calling.
    first.kill().unwrap();
    #[expect(clippy::disallowed_methods, reason = "the test's own files")]
    std::fs::remove_dir_all(first.data_dir().join("swarm")).unwrap();
    first.start().unwrap();
    restore(&lab, first).ok().unwrap();
    eventually("a refusal", SHORT, || {
        Ok(first.log().contains("belongs to another restore of the swarm"))
    })
    .unwrap();
    run(worker, &format!("swarm rejoin {}", first.address()));
    eventually("the worker", SHORT, || Ok(run(first, "swarm unknown").is_empty())).unwrap();
    assert_eq!(containers(worker).unwrap(), before);

    // A manager that wasn't lost after all rejoins as a worker, and can be promoted.
    follower.start().unwrap();
    run(follower, &format!("swarm rejoin {}", first.address()));
    eventually("a worker", SHORT, || {
        Ok(follower.shoal(&["node", "ls"])?.err.contains("Worker nodes"))
    })
    .unwrap();
    run(first, "node promote h4");
    eventually("two managers", SHORT, || Ok(run(first, "node ls").contains("Reachable"))).unwrap();
}

#[test]
fn a_scheduled_backup_shows_its_failures_and_brings_the_cluster_back_on_an_empty_host() {
    let lab = booted(2).unwrap();
    let first = lab.host(1);
    let second = lab.host(2);
    let shoal = |host: &Host, line: &str| host.shoal(&line.split(' ').collect::<Vec<_>>()).unwrap();
    run(first, &format!("swarm init --advertise-addr {}", first.address()));
    run(first, "secret create before /etc/passwd");
    let [key, share, down] = ["key", "share", "away"].map(|name| lab.folder().join(name));
    let schedule = format!("swarm backup --key-file {} --schedule @daily", key.display());
    assert!(shoal(first, "swarm backup --status").failure().unwrap().contains("no cluster backup"));
    assert!(
        shoal(first, &format!("{schedule} s3://vault")).failure().unwrap().contains("--secret")
    );
    run(first, &format!("{schedule} {}", share.display()));
    assert!(run(first, "info").contains(" s ago"));
    let secret_key = std::fs::read_to_string(&key).unwrap();
    assert!(!run(first, "swarm backup --status").contains(secret_key.trim()));

    // A day later, the share is not mounted at first.
    run(first, "secret create after /etc/passwd");
    first.stop().unwrap();
    std::fs::rename(&share, &down).unwrap();
    first.set_clock_offset("+1d");
    first.start().unwrap();
    eventually("the failure", LONG, || {
        Ok(shoal(first, "swarm backup --status").failure()?.contains("mount the share"))
    })
    .unwrap();
    let changed = shoal(first, &format!("{schedule} {}", share.display())).failure().unwrap();
    assert!(changed.contains("mount the share"), "{changed}");
    assert!(!share.exists());
    std::fs::rename(&down, &share).unwrap();
    eventually("the retry", LONG, || shoal(first, "swarm backup --status").ok().map(|_| true))
        .unwrap();

    first.kill().unwrap();
    second.stop().unwrap();
    second.set_clock_offset("+1d");
    second.start().unwrap();
    let address = second.address();
    let key = key.display();
    let share = share.display();
    let output =
        run(second, &format!("swarm restore --advertise-addr {address} --key-file {key} {share}"));
    assert!(output.starts_with(&format!("Restored from {share}/swarm-")), "{output}");
    assert_eq!(run(second, "secret ls -q").lines().count(), 2);
    run(second, "swarm backup --schedule off");
    assert!(
        shoal(second, "swarm backup --status").failure().unwrap().contains("no cluster backup")
    );
}
