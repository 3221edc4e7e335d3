//! Logs, `exec` and `cp`, between a manager and a task on a worker.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Stdio};
use std::thread::sleep;
use std::time::Duration;

use integration::steps::busybox;
use integration::steps::sites::is_long_run;
use integration::{Host, LONG, Lab, eventually, joined};

use super::{FAST, SLOW, assert_never_lost, assert_same, noise};

/// Longer than every timeout of a connection.
const LONG_PAUSE: Duration = Duration::from_secs(45);

/// Runs the service `app` on a worker with a slow uplink. It logs lines of about 100 bytes.
fn with_task(lines: usize) -> Lab {
    let lab = joined(1, 1).unwrap();
    let script = format!(
        "/bin/busybox awk 'BEGIN {{ for (n = 0; n < {lines}; n++) printf \"%099d\\n\", n }}'; \
         exec /bin/busybox sleep 999"
    );
    let options = "--name app --constraint node.hostname==h2 --stop-signal KILL";
    busybox::create(lab.host(1), options, &script);
    lab.host(1).wait_for_running("app", 1, LONG).unwrap();
    lab.host(2).limit_link(SLOW, FAST).unwrap();
    lab
}

fn spawn(host: &Host, line: &str) -> Child {
    let mut command = host.cli().unwrap();
    command.args(line.split(' ')).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Follows the logs, and checks that each line arrives once. `midway` runs after the first lines.
fn assert_follows(lab: &Lab, lines: usize, midway: impl FnOnce()) {
    let path = lab.folder().join("followed");
    let mut command = lab.host(1).cli().unwrap();
    command.args(["service", "logs", "-f", "--raw", "app"]).stdout(File::create(&path).unwrap());
    let mut follower = command.spawn().unwrap();
    let count = || fs::read_to_string(&path).unwrap().lines().count();

    eventually("the first lines", LONG, || Ok(count() > 0)).unwrap();
    midway();
    let complete = eventually("all lines", LONG, || {
        anyhow::ensure!(count() >= lines, "{} lines", count());
        Ok(true)
    });
    follower.kill().unwrap();
    follower.wait().unwrap();

    complete.unwrap();
    let expected: String = (0..lines).map(|number| format!("{number:099}\n")).collect();
    assert!(fs::read_to_string(&path).unwrap() == expected, "lines are missing or repeated");
}

#[test]
fn followed_logs_resume_after_their_upload_breaks() {
    let lab = with_task(4_000);
    let worker = lab.host(2);
    assert_follows(&lab, 4_000, || {
        // The upload is the only connection with a backlog.
        let sockets = worker.inside("ss", &["-Htn", "dport", "=", "2377"]).unwrap().ok().unwrap();
        let rows = sockets.lines().map(|row| row.split_whitespace().collect::<Vec<_>>());
        let upload = rows.max_by_key(|row| row[2].parse::<u64>().unwrap()).unwrap();
        let port = upload[3].rsplit(':').next().unwrap();
        let rule = format!(
            "table ip nat_timeout {{ chain input {{ type filter hook input priority 0; \
             tcp sport {port} reject with tcp reset; }}; }}"
        );
        lab.host(1).inside("nft", &[&rule]).unwrap().ok().unwrap();
    });
    assert!(worker.log().contains("a log upload was interrupted"));
}

#[test]
fn followed_logs_arrive_over_a_busy_link() {
    if !is_long_run() {
        return;
    }
    let lab = with_task(20_000);
    let _busy = lab.host(2).fill_queue_to(lab.host(1)).unwrap();
    assert_follows(&lab, 20_000, || {});
    assert_never_lost(lab.host(1), lab.host(2));
}

#[test]
fn readers_may_pause_and_streams_may_be_idle() {
    if !is_long_run() {
        return;
    }
    let lab = with_task(30_000);
    let manager = lab.host(1);
    let idle = format!("exec app.1 /bin/busybox sleep {}", LONG_PAUSE.as_secs());
    let mut events = spawn(manager, "events --filter type=config");
    let attached = spawn(manager, "attach --no-stdin app.1");
    let commands = [
        ("service logs --raw app", 3_000_000),
        ("exec app.1 /bin/busybox head -c 2000000 /dev/urandom", 2_000_000),
        (&idle, 0),
    ];
    let running = commands.map(|(line, bytes)| (line, bytes, spawn(manager, line)));

    sleep(LONG_PAUSE);
    for (line, bytes, child) in running {
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        assert_eq!(output.stdout.len(), bytes, "{line}");
    }

    super::create_configs(&lab, 1);
    let event = BufReader::new(events.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    assert!(event.contains("config create"), "{event}");
    for mut idle in [events, attached] {
        idle.kill().unwrap();
        let output = idle.wait_with_output().unwrap();
        assert_eq!(output.status.code(), None, "{}", String::from_utf8_lossy(&output.stderr));
    }
    assert_never_lost(manager, lab.host(2));
}

#[test]
fn files_are_copied_in_both_directions() {
    if !is_long_run() {
        return;
    }
    let lab = with_task(0);
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    worker.unlimit_link().unwrap();
    worker.limit_link(SLOW, SLOW).unwrap();
    let _busy = worker.fill_queue_to(manager).unwrap();

    let file = noise(&lab.folder().join("there"), 2_000_000);
    let back = lab.folder().join("back");
    manager.run(&format!("cp {} app.1:/file", file.display())).unwrap();
    manager.run(&format!("cp app.1:/file {}", back.display())).unwrap();
    assert_same(&file, &back);
    assert_never_lost(manager, worker);
}

#[test]
fn commands_fail_if_the_node_hangs_during_their_transfer() {
    if !is_long_run() {
        return;
    }
    let lab = with_task(30_000);
    let manager = lab.host(1);
    manager.run("exec app.1 /bin/busybox dd if=/dev/urandom of=/file bs=1M count=5").unwrap();
    let lines = ["service logs app", "exec app.1 /bin/busybox cat /file", "cp app.1:/file -"];
    let mut running = lines.map(|line| (line, spawn(manager, line)));
    for (_, child) in &mut running {
        let mut output = child.stdout.take().unwrap();
        output.read_exact(&mut [0]).unwrap();
        std::thread::spawn(move || std::io::copy(&mut output, &mut std::io::sink()));
    }

    lab.host(2).freeze().unwrap();
    for (line, mut child) in running {
        let status = eventually(line, LONG, || Ok(child.try_wait()?)).unwrap();
        let error = child.wait_with_output().unwrap().stderr;
        assert!(!status.success() && !error.is_empty(), "{line}: {status}");
        let is_exec = line.starts_with("exec");
        assert_eq!(String::from_utf8_lossy(&error).contains("may still be running"), is_exec);
    }
}
