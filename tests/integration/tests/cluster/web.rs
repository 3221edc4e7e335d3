//! Tests services that are served by host name, with curl as the client.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use integration::steps::login::{PASSWORD, PASSWORD_HASH, USER};
use integration::steps::web::{curl, get_json, lab_with_client, status, wait_for_status};
use integration::{Host, IMAGE, LONG, eventually};

const PORT_REUSE_SETTING: &str = "/proc/sys/net/ipv4/tcp_tw_reuse";
const RIVALS: usize = 9;

fn is_listening(host: &Host) -> bool {
    !host.inside("ss", &["-Hltn", "sport = :443"]).unwrap().ok().unwrap().trim().is_empty()
}

#[test]
fn only_one_of_several_concurrent_requests_gets_a_name() {
    let lab = lab_with_client(3, 0);
    let expect_one_winner = |command: &(dyn Fn(usize) -> String + Sync)| {
        let failures: Vec<String> = std::thread::scope(|scope| {
            let attempt = |number: usize| {
                let host = lab.host(1 + number % 3);
                scope.spawn(move || host.attempt(&command(number)).unwrap().failure().ok())
            };
            let attempts: Vec<_> = (0..RIVALS).map(attempt).collect();
            attempts.into_iter().filter_map(|it| it.join().unwrap()).collect()
        });
        assert_eq!(failures.len(), RIVALS - 1, "{failures:?}");
        assert!(failures.iter().all(|it| it.contains("already used by service")), "{failures:?}");
    };

    let create = "service create -d --no-resolve-image --replicas 0";
    for number in 0..RIVALS {
        lab.host(1).run(&format!("{create} --name old{number} {IMAGE}")).unwrap();
    }
    for round in 0..3 {
        expect_one_winner(&|it| {
            format!("{create} --name new{round}-{it} --http new{round}.test {IMAGE}")
        });
        expect_one_winner(&|it| {
            format!("service update -d --label-add shoal.http=old{round}.test old{it}")
        });
    }
}

#[test]
fn a_name_stays_claimed_if_its_client_disconnects() {
    let lab = lab_with_client(3, 0);
    let name = lab.host(1).leader().unwrap();
    let leader = lab.hosts().iter().find(|host| host.name() == name).unwrap();
    let send = |service: String, host: &str| {
        let spec = serde_json::json!({
            "Name": service,
            "Labels": { "shoal.http": format!("{host}.test") },
            "TaskTemplate": { "ContainerSpec": { "Image": IMAGE } },
            "Mode": { "Replicated": { "Replicas": 0 } },
        });
        let body = spec.to_string();
        let request = format!(
            "POST /services/create HTTP/1.1\r\nHost: shoal\r\nConnection: close\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut stream = UnixStream::connect(leader.socket()).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        stream
    };

    let rounds = 40;
    for round in 0..rounds {
        let host = format!("host{round}");
        let impatient = send(format!("first{round}"), &host);
        std::thread::sleep(Duration::from_micros(500 * round));
        drop(impatient);
        send(format!("second{round}"), &host).read_to_end(&mut Vec::new()).unwrap();
    }
    let services = leader.run("service ls -q").unwrap();
    assert_eq!(services.lines().count() as u64, rounds);
}

#[test]
fn a_rollback_warns_about_a_name_that_is_taken() {
    let lab = lab_with_client(1, 0);
    let manager = lab.host(1);
    let create = "service create -d --replicas 0 --http shop.test";
    manager.run(&format!("{create} --name old {IMAGE}")).unwrap();
    manager.run("service update -d --label-rm shoal.http old").unwrap();
    manager.run(&format!("{create} --name new {IMAGE}")).unwrap();

    let output = manager.attempt("service rollback -d old").unwrap();
    assert!(output.err.contains("shop.test is already used by service new"), "{}", output.err);
    output.ok().unwrap();
}

#[test]
fn a_name_is_served_by_every_node_until_its_service_is_removed() {
    let lab = lab_with_client(1, 1);
    let manager = lab.host(1);
    let worker = lab.host(2);
    assert!(!is_listening(manager));
    manager
        .run(&format!(
            "service create --name shop --http shop.test \
             --label shoal.http-redirect=www.shop.test {IMAGE}"
        ))
        .unwrap();
    for host in lab.hosts() {
        wait_for_status(&lab, host, "--http2 https://shop.test/", "200");
        wait_for_status(&lab, host, "--http1.1 https://shop.test/", "200");
    }
    let redirect = |url: &str| curl(&lab, worker, &format!("-w %{{redirect_url}} {url}")).unwrap();
    assert_eq!(redirect("http://shop.test/a?b"), "https://shop.test/a?b");
    assert_eq!(redirect("http://www.shop.test/a"), "https://shop.test/a");
    assert_eq!(status(&lab, worker, "http://other.test/").unwrap(), "404");
    let taken = manager.attempt(&format!("service create -d --name copy --http shop.test {IMAGE}"));
    assert!(taken.unwrap().failure().unwrap().contains("already used by service shop"));

    let users = lab.folder().join("users");
    std::fs::write(&users, format!("{USER}:{PASSWORD_HASH}\r\n")).unwrap();
    manager.run(&format!("secret create staff {}", users.display())).unwrap();
    manager
        .run(&format!(
            "service create -d --name admin --http shop.test/admin \
             --label shoal.http-auth=staff --label shoal.http-strip=true {IMAGE}"
        ))
        .unwrap();
    wait_for_status(&lab, worker, "https://shop.test/admin/json", "401");
    wait_for_status(
        &lab,
        worker,
        &format!("-u {USER}:{PASSWORD} https://shop.test/admin/json"),
        "200",
    );
    let requests = || {
        let stats = get_json(manager, "/shoal/web/stats").unwrap();
        assert_eq!(stats["Missing"], serde_json::json!([]));
        stats["Names"]["shop.test"]["Requests"].as_u64().unwrap()
    };
    // Each wait above has sent at least one request.
    let counted = requests();
    assert!(counted >= 7, "{counted}");
    for path in ["/x/../admin/", "/%61dmin/", "/%61dmin/;/../json", "/%2fadmin"] {
        let args = format!("--path-as-is https://shop.test{path}");
        assert_eq!(status(&lab, worker, &args).unwrap(), "400", "{path}");
    }
    assert_eq!(status(&lab, worker, "--path-as-is https://shop.test//admin").unwrap(), "401");

    let failure = |command: &str| manager.attempt(command).unwrap().failure().unwrap();
    assert!(failure("secret rm staff").contains("in use by shop.test of service admin"));
    assert!(failure("secret update staff /etc/passwd").contains("in use by shop.test"));

    manager.run("web renew shop.test").unwrap();
    let listed = manager.run("web ls --format {{.Name}},{{.Service}},{{.Issuer}}").unwrap();
    assert_eq!(
        listed,
        "shop.test,shop,cluster\nshop.test/admin,admin,cluster\nwww.shop.test,shop,cluster\n"
    );
    assert_eq!(requests(), counted + 5, "rejected paths count too, and a renewal loses nothing");

    manager.run("service rm shop admin").unwrap();
    eventually("the ports to close", LONG, || Ok(!lab.hosts().iter().any(is_listening))).unwrap();
}

#[test]
fn no_request_fails_during_an_update_a_drain_and_an_upgrade() {
    let lab = lab_with_client(1, 1);
    let manager = lab.host(1);
    let worker = lab.host(2);
    manager
        .run(&format!(
            "service create --name shop --replicas 2 --update-monitor 1s --http shop.test {IMAGE}"
        ))
        .unwrap();
    wait_for_status(&lab, worker, "https://shop.test/", "200");
    let is_done = AtomicBool::new(false);
    let send = |protocol: &str| {
        while !is_done.load(Ordering::Relaxed) {
            let statuses =
                status(&lab, worker, &format!("{protocol} --rate 100/s https://shop.test/?[1-50]"));
            assert_eq!(statuses.unwrap(), "200".repeat(50), "{protocol}");
        }
    };
    let change = || {
        manager.run("service update --env-add A=1 shop")?;
        manager.run(&format!("node update --availability drain {}", worker.name()))?;
        eventually("the drain", LONG, || {
            Ok(manager.spread("shop")?.get(manager.name()) == Some(&2))
        })?;
        worker.kill()?;
        worker.use_another_build()?;
        worker.start()?;
        eventually("the new proxy", LONG, || {
            Ok(worker.log().matches("starting the HTTP proxy").count() == 2)
        })?;
        manager.run("service update --env-add A=2 shop")
    };
    std::thread::scope(|scope| {
        scope.spawn(|| send("--http1.1"));
        scope.spawn(|| send("--http2"));
        let changed = change();
        is_done.store(true, Ordering::Relaxed);
        changed.unwrap();
    });
}

#[test]
fn a_stack_creates_and_updates_the_secrets_that_only_its_labels_name() {
    let lab = lab_with_client(1, 0);
    let host = lab.host(1);
    let file = lab.folder().join("wiki.yml");
    let labels = "{shoal.http: wiki.test, shoal.http-auth: staff}";
    let service = format!("{{image: {IMAGE}, deploy: {{labels: {labels}}}}}");
    std::fs::write(
        &file,
        format!("services: {{web: {service}}}\nsecrets: {{staff: {{file: users}}}}"),
    )
    .unwrap();
    for (user, expected) in [(USER, "200"), ("other", "401")] {
        std::fs::write(lab.folder().join("users"), format!("{user}:{PASSWORD_HASH}")).unwrap();
        host.run(&format!("stack deploy -c {} wiki", file.display())).unwrap();
        wait_for_status(&lab, host, &format!("-u {USER}:{PASSWORD} https://wiki.test/"), expected);
    }
}

#[test]
fn a_proxy_that_was_killed_or_hangs_is_replaced() {
    let lab = lab_with_client(1, 0);
    let host = lab.host(1);
    host.run(&format!("service create --name shop --http shop.test {IMAGE}")).unwrap();
    let signal = |name: &str| {
        let pid = std::fs::read_to_string(host.run_dir().join("webd/webd.pid")).unwrap();
        host.inside("sh", &["-c", &format!("kill -{name} {pid}")]).unwrap().ok().unwrap();
    };
    wait_for_status(&lab, host, "https://shop.test/", "200");
    // Without this, a few hundred abandoned requests a second use up the ports for a task.
    let pid_file = host.run_dir().join("webd/webd.pid");
    let read = format!("nsenter -n -t $(cat {}) cat {PORT_REUSE_SETTING}", pid_file.display());
    assert_eq!(host.inside("sh", &["-c", &read]).unwrap().ok().unwrap().trim(), "1");
    signal("KILL");
    wait_for_status(&lab, host, "https://shop.test/", "200");
    host.kill().unwrap();
    signal("STOP");
    host.start().unwrap();
    wait_for_status(&lab, host, "https://shop.test/", "200");
}

#[test]
fn traefik_labels_work_after_one_setting_and_unknown_restrictions_block_the_route() {
    let lab = lab_with_client(1, 0);
    let manager = lab.host(1);
    let router = "traefik.http.routers.blog";
    manager
        .run(&format!(
            "service create --name blog --label traefik.enable=true \
             --label {router}.rule=Host(`blog.test`) --label {router}.tls=true {IMAGE}"
        ))
        .unwrap();
    assert!(!is_listening(manager));
    manager.run("swarm update --traefik-labels on").unwrap();
    wait_for_status(&lab, manager, "https://blog.test/", "200");
    let updated = manager
        .attempt(&format!("service update -d --label-add {router}.middlewares=sso@file blog"))
        .unwrap();
    assert!(updated.err.contains("sso@file"), "{updated:?}");
    wait_for_status(&lab, manager, "https://blog.test/", "503");
    eventually("the reason", LONG, || Ok(manager.run("explain blog")?.contains("not served")))
        .unwrap();
}

#[test]
fn a_client_without_a_certificate_or_token_stays_out_under_any_name() {
    let lab = lab_with_client(1, 0);
    let host = lab.host(1);
    let file = |name: &str| lab.folder().join(name).display().to_string();
    for name in ["staff", "stranger"] {
        let path = file(name);
        let create = format!(
            "req -x509 -newkey ed25519 -nodes -subj /CN=staff -keyout {path}.key -out {path} \
             -addext basicConstraints=CA:FALSE"
        );
        host.inside("openssl", &Vec::from_iter(create.split(' '))).unwrap().ok().unwrap();
    }
    host.run(&format!("secret create staff {}", file("staff"))).unwrap();
    host.run("swarm update --api-name api.test").unwrap();
    for flags in ["--http open.test", "--http staff.test --label shoal.http-clients=staff"] {
        host.run(&format!("service create -d {flags} {IMAGE}")).unwrap();
    }
    let with = |name: &str| format!("--cert {0} --key {0}.key https://staff.test/", file(name));
    wait_for_status(&lab, host, &with("staff"), "200");
    wait_for_status(&lab, host, "https://open.test/", "200");

    assert!(status(&lab, host, &with("stranger")).is_err());
    for (args, expected) in [
        ("https://staff.test/", "403"),
        ("-H Host:staff.test https://open.test/", "421"),
        ("-H X-Forwarded-Proto:https http://staff.test/", "308"),
        ("https://api.test/services", "401"),
        ("-H Host:api.test https://open.test/services", "401"),
        ("-H X-Forwarded-Proto:https http://api.test/_ping", "403"),
    ] {
        assert_eq!(status(&lab, host, args).unwrap(), expected, "{args}");
    }
}
