//! Updates services and drains nodes while clients keep connecting.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use integration::{Host, IMAGE, LONG, connections, eventually, in_namespace, joined, whoami_tcp};

const CLIENTS: usize = 4;

#[test]
fn no_connection_fails_while_all_tasks_are_replaced_and_two_nodes_are_drained() {
    let mut lab = joined(1, 3).unwrap();
    lab.add_client().unwrap();
    let manager = lab.host(1);
    // No health check: a task counts as running once its program listens.
    let create = "service create -d --name web --replicas 50 -p 8080:80 --update-order start-first \
                  --update-parallelism 10";
    let create: Vec<&str> = create.split(' ').chain([IMAGE]).collect();
    manager.shoal(&create).unwrap().ok().unwrap();
    manager.wait_for_running("web", 50, LONG).unwrap();

    let created = AtomicU64::new(0);
    let is_over = AtomicBool::new(false);
    let ports: Vec<_> = lab.hosts().iter().map(|host| host.port_v4(8080)).collect();
    for port in &ports {
        eventually("the published port", LONG, || {
            let port = *port;
            in_namespace(&lab.client().netns(), move || whoami_tcp(port).map(|_| true))
        })
        .unwrap();
    }
    thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS)
            .map(|client| {
                let created = &created;
                let is_over = &is_over;
                let ports = &ports;
                let netns = lab.client().netns();
                scope.spawn(move || {
                    while !is_over.load(Ordering::Relaxed) {
                        // Use one thread in the namespace for every hundred connections.
                        let to = ports.clone();
                        let requested = in_namespace(&netns, move || {
                            (0..100)
                                .try_for_each(|n| whoami_tcp(to[(n + client) % to.len()]).map(drop))
                        });
                        if let Err(error) = requested {
                            let created = created.load(Ordering::Relaxed);
                            return Err(format!("after {created} connections: {error:#}"));
                        }
                        created.fetch_add(100, Ordering::Relaxed);
                    }
                    Ok(())
                })
            })
            .collect();
        let change = || -> anyhow::Result<()> {
            loop {
                manager.shoal(&["service", "update", "--force", "web"])?.ok()?;
                drain(manager, "h3")?;
                drain(manager, "h4")?;
                for node in ["h3", "h4"] {
                    manager.shoal(&["node", "update", "--availability", "active", node])?.ok()?;
                }
                let done = created.load(Ordering::Relaxed) >= connections();
                if done || clients.iter().any(thread::ScopedJoinHandle::is_finished) {
                    return Ok(());
                }
            }
        };
        let changed = change();
        is_over.store(true, Ordering::Relaxed);
        for client in clients {
            assert_eq!(client.join().unwrap(), Ok(()));
        }
        changed.unwrap();
    });
    eprintln!("{} connections, none failed", created.into_inner());
}

fn drain(manager: &Host, node: &str) -> anyhow::Result<()> {
    manager.shoal(&["node", "update", "--availability", "drain", node])?.ok()?;
    eventually("the drained node to be empty", LONG, || {
        let spread = manager.spread("web")?;
        Ok(!spread.contains_key(node) && spread.values().sum::<usize>() == 50)
    })
}

#[test]
fn an_update_that_fails_is_rolled_back_and_says_why() {
    let lab = joined(1, 0).unwrap();
    let manager = lab.host(1);
    let create = "service create --name web --replicas 3 --update-failure-action rollback \
                  --update-order start-first --update-monitor 1s --restart-delay 1s";
    let create: Vec<&str> = create.split(' ').chain([IMAGE]).collect();
    manager.shoal(&create).unwrap().ok().unwrap();
    let before = manager.running_tasks("web").unwrap();
    let answer = manager.shoal(&["service", "update", "--args", "no-such-mode", "web"]).unwrap();
    assert_ne!(answer.code, 0, "{answer:?}");
    assert!(answer.err.contains("rolled back"), "{answer:?}");
    let state = ["service", "inspect", "--format", "{{.UpdateStatus.State}}", "web"];
    eventually("the end of the rollback", LONG, || {
        Ok(manager.shoal(&state)?.ok()? == "rollback_completed\n")
    })
    .unwrap();
    // None of the old tasks had to be stopped.
    assert_eq!(manager.running_tasks("web").unwrap(), before);
    let reason = manager.shoal(&["explain", "service", "web"]).unwrap().ok().unwrap();
    assert!(reason.contains("update rolled back, with 3 of 3 tasks running"), "{reason}");

    manager.shoal(&["service", "update", "--env-add", "A=1", "web"]).unwrap().ok().unwrap();
    manager.shoal(&["service", "rollback", "web"]).unwrap().ok().unwrap();
    let env = ["service", "inspect", "--format", "{{.Spec.TaskTemplate.ContainerSpec.Env}}", "web"];
    assert!(!manager.shoal(&env).unwrap().ok().unwrap().contains("A=1"));
}

#[test]
fn a_service_stops_starts_and_moves_to_nodes_that_return() {
    let lab = joined(1, 1).unwrap();
    let manager = lab.host(1);
    manager.shoal(&["node", "update", "--availability", "drain", "h2"]).unwrap().ok().unwrap();
    let create = ["service", "create", "-d", "--name", "web", "--replicas", "4", IMAGE];
    manager.shoal(&create).unwrap().ok().unwrap();
    manager.wait_for_running("web", 4, LONG).unwrap();
    manager.shoal(&["node", "update", "--availability", "active", "h2"]).unwrap().ok().unwrap();
    manager.shoal(&["service", "rebalance", "web"]).unwrap().ok().unwrap();
    eventually("two tasks on each node", LONG, || {
        Ok(manager.spread("web")?.into_values().collect::<Vec<_>>() == [2, 2])
    })
    .unwrap();
    manager.shoal(&["service", "stop", "web"]).unwrap().ok().unwrap();
    manager.wait_for_running("web", 0, LONG).unwrap();
    let reason = manager.shoal(&["explain", "service", "web"]).unwrap().ok().unwrap();
    assert!(reason.contains("shoal service start web"), "{reason}");
    manager.shoal(&["service", "start", "web"]).unwrap().ok().unwrap();
    manager.wait_for_running("web", 4, LONG).unwrap();
}
