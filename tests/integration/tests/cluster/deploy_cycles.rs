//! Deploys, updates and removes stacks over and over, to show that the daemons' memory levels off.

use std::sync::atomic::{AtomicUsize, Ordering};

use integration::{Host, IMAGE, LONG, Lab, containers, eventually, joined};

/// The default number of cycles. `SHOAL_CYCLES` overrides it.
const CYCLES: usize = 4;
/// A run of this many cycles has filled every cache by its middle.
const LONG_RUN: usize = 4_000;
const PARALLEL_STACKS: usize = 16;
const SAMPLES: usize = 10;

/// Every cycle has new names, so that nothing which is kept by name can be reused.
fn cycle(lab: &Lab, number: usize, port: usize) {
    let host = lab.host(1 + number % 3);
    let dir = lab.folder().join(format!("stack-{port}"));
    std::fs::create_dir_all(&dir).unwrap();
    let file = dir.join("stack.yml");
    let text = format!(
        "services:
           web:
             image: {IMAGE}
             ports: ['{port}:80']
             configs: [site]
             deploy: {{ update_config: {{ monitor: 1ms }} }}
configs:
  site: {{ file: ./site }}
"
    );
    std::fs::write(&file, text).unwrap();
    for version in ["first", "second"] {
        std::fs::write(dir.join("site"), format!("{version} {number}")).unwrap();
        host.run(&format!("stack deploy --resolve-image never -c {} s{number}", file.display()))
            .unwrap();
    }
    host.run(&format!("stack rm s{number}")).unwrap();
}

/// The daemon's anonymous memory in MiB, which leaves out the pages of its binary.
fn heap(host: &Host) -> f64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", host.pid().unwrap())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    line.trim_end_matches("kB").trim().parse::<f64>().unwrap() / 1024.
}

#[test]
fn deploy_cycles_leave_nothing_behind() {
    let cycles = std::env::var("SHOAL_CYCLES").map_or(CYCLES, |text| text.parse().unwrap());
    let lab = joined(3, 0).unwrap();
    let samples = if cycles > CYCLES { SAMPLES } else { 1 };
    for host in lab.hosts().iter().filter(|_| samples > 1) {
        host.stop().unwrap();
        host.set_daemon_options(&["--log-level", "info"]);
        host.start().unwrap();
        eventually("a leader", LONG, || host.leader().map(|_| true)).unwrap();
    }
    lab.host(1).run("alert add idle --after 24h --url http://127.0.0.1:1").unwrap();
    let mut heaps: Vec<Vec<f64>> = Vec::new();
    for sample in 0..samples {
        let next = AtomicUsize::new(cycles * sample / samples);
        let end = cycles * (sample + 1) / samples;
        let take = || Some(next.fetch_add(1, Ordering::Relaxed)).filter(|number| *number < end);
        std::thread::scope(|scope| {
            for port in (9_000..).take(PARALLEL_STACKS) {
                let lab = &lab;
                scope.spawn(move || std::iter::from_fn(take).for_each(|at| cycle(lab, at, port)));
            }
        });
        heaps.push(lab.hosts().iter().map(heap).collect());
        let leader = lab.host(1).leader().unwrap();
        println!("{end} cycles: {:.1?} MiB, leader {leader}", heaps[sample]);
    }
    for command in ["service ls -q", "config ls -q", "network ls -q -f name=_default"] {
        assert_eq!(lab.host(1).run(command).unwrap(), "", "{command}");
    }
    assert!(lab.hosts().iter().all(|host| containers(host).unwrap().is_empty()));
    if cycles >= LONG_RUN {
        let total = |range: std::ops::Range<usize>| heaps[range].iter().flatten().sum::<f64>();
        assert!(total(7..10) <= 1.1 * total(4..7), "{heaps:.1?}");
    }
}
