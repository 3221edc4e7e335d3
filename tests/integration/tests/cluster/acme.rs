//! Tests certificates from Pebble, Let's Encrypt's test CA, which runs on the lab's client.

use std::io::{BufRead as _, BufReader};

use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use integration::steps::advice::follow_advice;
use integration::steps::web::{curl, lab_with_client, wait_for_status};
use integration::{Host, IMAGE, LONG, Lab, eventually};
use serde_json::json;

/// The requests that an order consists of.
const ORDER_STEPS: [&str; 5] = ["/order-plz", "/authZ/", "/chalZ/", "/finalize-order/", "/certZ/"];
pub(crate) const NINETY_DAYS: Duration = Duration::from_secs(90 * 24 * 60 * 60);

pub(crate) struct Pebble {
    processes: [Child; 2],
    /// Pebble logs each request as it arrives.
    log: Receiver<String>,
}

impl Pebble {
    /// Makes the cluster use it. All names resolve to `door`.
    pub(crate) fn serve(lab: &Lab, door: &Host, lifetime: Duration) -> Self {
        let address = lab.client().address();
        let file = |name: &str| lab.folder().join(name).display().to_string();
        let now = base::Timestamp(std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64);
        let (ca, key) = pki::web::generate_ca("pebble", now).unwrap();
        let pair = pki::web::issue((&ca, &key), address, now).unwrap();
        let config = json!({ "pebble": {
            "listenAddress": format!("{address}:14000"),
            "managementListenAddress": format!("{address}:15000"),
            "certificate": file("pebble.pem"),
            "privateKey": file("pebble.pem"),
            "httpPort": 80,
            "certificateValidityPeriod": lifetime.as_secs(),
        }});
        let record = r#"{\"host\":\"$2.\",\"value\":\"$3\"}"#;
        let hook = format!(
            "#!/bin/sh\n[ $1 = clean ] || curl -sSf --noproxy '*' \
             -d \"{record}\" http://{address}:8055/set-txt\n"
        );
        for (name, text) in [
            ("pebble-ca.pem", ca),
            ("pebble.pem", pair.chain + &pair.key),
            ("pebble.json", config.to_string()),
            ("hook", hook),
            ("shoal.toml", format!("acme_dns_hook = \"{}\"", file("hook"))),
        ] {
            std::fs::write(file(name), text).unwrap();
        }
        lab.client().inside("chmod", &["+x", &file("hook")]).unwrap().ok().unwrap();
        let inside = |program: &str| {
            let mut command = Command::new("nsenter");
            command.arg(format!("--net={}", lab.client().netns().display())).arg(program);
            command
        };
        let dns = inside("pebble-challtestsrv")
            .args([
                "-defaultIPv4",
                door.address(),
                "-defaultIPv6=",
                "-http01=",
                "-https01=",
                "-tlsalpn01=",
            ])
            .stdout(Stdio::null())
            .spawn();
        let mut ca = inside("pebble")
            .args(["-config", &file("pebble.json"), "-dnsserver", "127.0.0.1:8053"])
            .envs([
                ("PEBBLE_VA_NOSLEEP", "1"),
                ("PEBBLE_AUTHZREUSE", "0"),
                ("PEBBLE_WFE_NONCEREJECT", "0"),
            ])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(ca.stdout.take().unwrap()).lines();
        let (sender, log) = sync_channel(10_000);
        std::thread::spawn(move || {
            lines.map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        let pebble = Self { processes: [dns.unwrap(), ca], log };

        let root = format!("https://{address}:15000/roots/0");
        let fetch = [
            "-sSf",
            "--noproxy",
            "*",
            "--cacert",
            &file("pebble-ca.pem"),
            "-o",
            &file("ca.pem"),
            &root,
        ];
        eventually("Pebble", LONG, || Ok(lab.client().inside("curl", &fetch)?.code == 0))
            .expect("the package pebble is needed");
        for host in lab.hosts() {
            host.set_wrapper_command(&["env", &format!("SSL_CERT_FILE={}", file("pebble-ca.pem"))]);
            host.set_daemon_options(&["--config", &file("shoal.toml")]);
            host.stop().unwrap();
            host.start().unwrap();
        }
        let update = format!("swarm update --acme-url https://{address}:14000/dir");
        eventually("the setting", LONG, || lab.host(1).run(&update).map(|_| true)).unwrap();
        pebble
    }

    fn wait_for_request(&self, path: &str) {
        let wanted = format!("POST {path}");
        while !self.log.recv_timeout(LONG).expect(path).contains(&wanted) {}
    }
}

impl Drop for Pebble {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

fn leader(lab: &Lab) -> &Host {
    lab.host(3).wait_for_nodes(3, LONG).unwrap();
    let name = lab.host(3).leader().unwrap();
    lab.hosts().iter().find(|host| host.name() == name).unwrap()
}

#[test]
fn a_certificate_is_issued_although_the_leader_is_killed_at_each_step() {
    let lab = lab_with_client(3, 0);
    let door = lab.host(3);
    let pebble = Pebble::serve(&lab, door, NINETY_DAYS);
    door.run(&format!("service create --name shop --http shop.test {IMAGE}")).unwrap();
    for (number, step) in ["/sign-me-up"].into_iter().chain(ORDER_STEPS).enumerate() {
        let leader = leader(&lab);
        pebble.log.try_iter().for_each(drop);
        std::thread::scope(|scope| {
            // The command may lose its connection, but the certificate below shows its effect.
            scope.spawn(|| {
                leader.attempt(&format!("service update -d --http {number}.example.com shop"))
            });
            pebble.wait_for_request(step);
            leader.kill().unwrap();
        });
        leader.start().unwrap();
        for host in lab.hosts() {
            wait_for_status(&lab, host, &format!("https://{number}.example.com/"), "200");
        }
    }
    assert!(lab.hosts().iter().all(|host| !host.log().contains("could not validate")));
}

/// Kills the leader at one step, or at each of them if `SHOAL_LONG_TESTS` is set.
#[test]
fn a_certificate_is_renewed_when_due_although_the_leader_is_killed() {
    let lab = lab_with_client(3, 0);
    let door = lab.host(3);
    let pebble = Pebble::serve(&lab, door, Duration::from_secs(30));
    door.run(&format!("service create -d --name shop --http shop.example.com {IMAGE}")).unwrap();
    let served = |host| curl(&lab, host, "-o /dev/null -w %{certs} https://shop.example.com/");
    wait_for_status(&lab, door, "https://shop.example.com/", "200");
    let is_long_run = testkit::is_long_run();
    for step in ORDER_STEPS.into_iter().filter(|it| is_long_run || *it == "/finalize-order/") {
        let leader = leader(&lab);
        let before = served(door).unwrap();
        assert!(before.contains("Pebble"), "{before}");
        pebble.log.try_iter().for_each(drop);
        pebble.wait_for_request(step);
        leader.kill().unwrap();
        leader.start().unwrap();
        for host in lab.hosts() {
            eventually("the new certificate", LONG, || Ok(served(host)? != before)).unwrap();
        }
    }
}

#[test]
fn certificates_are_renewed_wildcards_use_the_hook_and_failures_are_reported() {
    let lab = lab_with_client(1, 0);
    let manager = lab.host(1);
    let pebble = Pebble::serve(&lab, manager, NINETY_DAYS);
    let started = std::time::Instant::now();
    manager
        .run(&format!(
            "service create -d --name shop --http shop.example.com,*.shop.example.com {IMAGE}"
        ))
        .unwrap();
    wait_for_status(&lab, manager, "https://shop.example.com/", "200");
    println!("served with a valid certificate after {:?}", started.elapsed());
    wait_for_status(&lab, manager, "https://any.shop.example.com/", "200");
    pebble.log.try_iter().for_each(drop);
    manager.run("web renew shop.example.com").unwrap();
    pebble.wait_for_request("/certZ/");
    assert_eq!(manager.run("web rotate-keys").unwrap().matches("Replaced the key").count(), 2);

    let block = "table inet fault { chain input { type filter hook input priority 0; \
                 tcp dport 14000 reject with tcp reset; }; }";
    lab.client().inside("nft", &[block]).unwrap().ok().unwrap();
    manager.attempt("web renew shop.example.com").unwrap().failure().unwrap();
    lab.client().inside("nft", &["delete table inet fault"]).unwrap().ok().unwrap();
    follow_advice(&lab, manager, "certificate-failed");

    drop(pebble);
    let failure = manager.attempt("web rotate-keys").unwrap().failure().unwrap();
    assert!(failure.contains("run `shoal web renew shop.example.com`"), "{failure}");
    let failure = manager.attempt("web renew shop.example.com").unwrap().failure().unwrap();
    assert!(failure.contains("cannot renew shop.example.com"), "{failure}");
    eventually("the reason", LONG, || {
        Ok(manager.run("explain shop")?.contains("cannot renew the certificate"))
    })
    .unwrap();
    assert!(
        manager.attempt("status --format {{.Kind}}").unwrap().out.contains("certificate-failed")
    );
    wait_for_status(&lab, manager, "https://shop.example.com/", "200");
}
