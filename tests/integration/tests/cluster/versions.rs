//! Tests the version history, and rollbacks of a stack together with its config.

use integration::{Host, IMAGE, LONG, eventually, joined};

/// The task prints its config and `V`, and exits if the config has a typo.
fn stack_file(version: u32) -> String {
    format!(
        "services:
           web:
             image: {IMAGE}
             entrypoint: [/bin/busybox, sh, -c]
             command: ['read text </site; test $$text != typo && exec /bin/busybox sleep 1000']
             stop_signal: KILL
             environment: {{ V: '{version}' }}
             volumes: ['/bin/busybox:/bin/busybox:ro']
             configs: [{{ source: site, target: /site }}]
             deploy:
               update_config: {{ failure_action: rollback, monitor: 2s }}
               rollback_config: {{ monitor: 1s }}
configs:
  site: {{ file: ./site }}
"
    )
}

/// Waits until the only task has this config and this value of `V`.
fn expect_running(host: &Host, expected: &str) {
    eventually(expected, LONG, || {
        let id = host.run("ps -q")?;
        let script = "read text </site; echo $text $V";
        let shown = host.shoal(&["exec", id.trim(), "/bin/busybox", "sh", "-c", script])?.ok()?;
        anyhow::ensure!(shown.trim() == expected, "{shown}");
        Ok(true)
    })
    .unwrap();
}

#[test]
fn every_kind_of_rollback_restores_the_config() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let deploy = |config: &str, version: u32| {
        let file = lab.folder().join("stack.yml");
        std::fs::write(&file, stack_file(version)).unwrap();
        std::fs::write(lab.folder().join("site"), format!("{config}\n")).unwrap();
        host.attempt(&format!("stack deploy --resolve-image never -c {} shop", file.display()))
    };
    deploy("first", 1).unwrap().ok().unwrap();
    deploy("second", 2).unwrap().ok().unwrap();
    host.run("stack rollback shop").unwrap();
    expect_running(host, "first 1");

    deploy("typo", 1).unwrap().failure().unwrap();
    expect_running(host, "first 1");
    let status = host.attempt("status --format {{.Kind}}").unwrap();
    assert_eq!(status.out.trim(), "update-rolled-back");

    host.run("service scale -d shop_web=0").unwrap();
    let undone = host.attempt("service rollback -d shop_web").unwrap();
    assert!(undone.code == 0 && undone.err.contains("--to"), "{undone:?}");

    host.kill().unwrap();
    host.start().unwrap();
    eventually("the history", LONG, || {
        let files = host.run("service history --format {{.Version}}={{.Files}} shop_web")?;
        let expected =
            "5=shop_site:1\n4=shop_site:3\n3=shop_site:1\n2=shop_site:2\n1=shop_site:1\n";
        anyhow::ensure!(files == expected, "{files}");
        Ok(true)
    })
    .unwrap();
    host.run("service rollback --to 2 shop_web").unwrap();
    expect_running(host, "second 2");
    host.run("status").unwrap();
}
