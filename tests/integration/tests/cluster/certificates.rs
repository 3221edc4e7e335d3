//! Checks that certificates are renewed in time, and that an expired one is rejected with the
//! reason.

use integration::{Host, IMAGE, LONG, booted, eventually};

fn init(lab: &integration::Lab) {
    let first = lab.host(1);
    let args = ["swarm", "init", "--advertise-addr", first.address(), "--cert-expiry", "1h"];
    first.shoal(&args).unwrap().ok().unwrap();
    lab.host(2).join(first, "worker").unwrap();
    first.wait_for_nodes(2, LONG).unwrap();
}

#[test]
fn a_certificate_is_renewed_before_it_expires() {
    let lab = booted(2).unwrap();
    init(&lab);
    let expires = || {
        let args = ["node", "inspect", "--format", "{{.CertificateExpiresAt}}", "h2"];
        lab.host(1).shoal(&args)?.ok()
    };
    let before = expires().unwrap();
    for host in lab.hosts() {
        host.stop().unwrap();
        host.set_clock_offset("+50m");
    }
    for host in lab.hosts() {
        host.start().unwrap();
    }
    eventually("a new certificate", LONG, || Ok(expires()? > before)).unwrap();
    lab.host(1).wait_for_nodes(2, LONG).unwrap();
}

#[test]
fn an_expired_certificate_is_refused_with_the_reason() {
    let lab = booted(2).unwrap();
    init(&lab);
    let worker = lab.host(2);
    worker.stop().unwrap();
    worker.set_clock_offset("+3h");
    worker.start().unwrap();
    eventually("the reason on the worker", LONG, || {
        let info = worker.shoal(&["info", "--format", "{{.Swarm.Error}}"])?.ok()?;
        anyhow::ensure!(info.contains("expired"), "{info}");
        Ok(true)
    })
    .unwrap();
    let args = ["service", "create", "-d", "--name", "x", "--replicas", "0", IMAGE];
    lab.host(1).shoal(&args).unwrap().ok().unwrap();
}

#[test]
fn a_node_that_the_managers_find_expired_is_refused_until_it_joins_again() {
    let lab = booted(2).unwrap();
    init(&lab);
    let manager = lab.host(1);
    let worker = lab.host(2);
    let expires = || {
        let args = ["node", "inspect", "--format", "{{.CertificateExpiresAt}}", "h1"];
        manager.shoal(&args)?.ok()
    };
    let before = expires().unwrap();
    worker.stop().unwrap();
    // The manager renews its own certificate while the worker is down.
    restart_at(manager, "+50m");
    eventually("the manager's new certificate", LONG, || Ok(expires()? > before)).unwrap();
    restart_at(manager, "+65m");

    // The worker's clock is behind, so it still considers its certificate valid.
    worker.start().unwrap();
    eventually("the managers' refusal", LONG, || {
        anyhow::ensure!(worker.log().contains("CertificateExpired"), "{}", worker.log_tail(3));
        Ok(true)
    })
    .unwrap();
    let status = ["node", "ls", "--filter", "name=h2", "--format", "{{.Status}}"];
    eventually("the worker to be down", LONG, || {
        Ok(manager.shoal(&status)?.ok()?.starts_with("Down"))
    })
    .unwrap();

    // With the correct time, the worker reports the problem and a fix that works.
    restart_at(worker, "+65m");
    eventually("the reason on the worker", LONG, || {
        let info = worker.shoal(&["info", "--format", "{{.Swarm.Error}}"])?.ok()?;
        anyhow::ensure!(info.contains("leave the swarm and join again"), "{info}");
        Ok(true)
    })
    .unwrap();
    worker.shoal(&["swarm", "leave"]).unwrap().ok().unwrap();
    worker.join(manager, "worker").unwrap();
    eventually("the worker to be ready", LONG, || {
        let lines = manager.shoal(&status)?.lines()?;
        Ok(lines.iter().any(|line| line.starts_with("Ready")))
    })
    .unwrap();
}

#[test]
fn managers_recover_after_all_their_certificates_expired() {
    let lab = booted(3).unwrap();
    let first = lab.host(1);
    let args = ["swarm", "init", "--advertise-addr", first.address(), "--cert-expiry", "1h"];
    first.shoal(&args).unwrap().ok().unwrap();
    for number in [2, 3] {
        lab.host(number).join(first, "manager").unwrap();
    }
    for host in lab.hosts() {
        host.stop().unwrap();
        host.set_clock_offset("+3h");
        host.spawn().unwrap();
    }
    eventually("the managers to lead again", LONG, || {
        // A manager answers reads even without a leader.
        first.run("node update --label-add a=b h1").map(|_| true)
    })
    .unwrap();
    first.wait_for_nodes(3, LONG).unwrap();
    let args = ["service", "create", "-d", "--name", "x", "--replicas", "0", IMAGE];
    first.shoal(&args).unwrap().ok().unwrap();
}

fn restart_at(host: &Host, offset: &str) {
    if host.exit_status().unwrap().is_none() {
        host.stop().unwrap();
    }
    host.set_clock_offset(offset);
    host.start().unwrap();
}
