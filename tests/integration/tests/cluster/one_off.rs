//! Tests one-off commands, forwarded ports and secrets in variables, for a task on another node.

use std::io::{Write, read_to_string};
use std::net::{Shutdown, TcpStream};
use std::time::Instant;

use anyhow::ensure;
use integration::steps::busybox::{create, script};
use integration::{BackgroundCommand, Host, IMAGE, LONG, Lab, SHORT, eventually, joined, program};

const APP: &str = "--name app --constraint node.role==worker --stop-signal KILL";

/// Runs a shell script on the host, in which `$shoal` is the CLI.
fn shell(host: &Host, text: &str) -> String {
    let shoal = program("shoal", "SHOAL_BIN", false).unwrap();
    let cli = format!("{} -H unix://{}", shoal.display(), host.socket().display());
    let text = format!("cd {}; shoal='{cli}'; {text}", host.folder().display());
    host.inside("sh", &["-c", &text]).unwrap().ok().unwrap()
}

#[test]
fn commands_ports_and_secret_variables_work_across_nodes() {
    let lab = joined(1, 1).unwrap();
    let manager = lab.host(1);
    let worker = lab.host(2);
    shell(manager, "printf hunter2-in-memory | $shoal secret create pw -");
    let options = "--name app --constraint node.role==worker --secret source=pw,env=PW";
    create(manager, options, "exec /whoami");
    manager.wait_for_running("app", 1, LONG).unwrap();

    // The secret is printed in pieces, because the command's log may still exist during the search.
    let run = "echo in | $shoal service run -i -e A=b app -- \
               sh -c 'read x; IFS=-; echo $x $A $PW; exit 7'";
    assert_eq!(shell(manager, &format!("{run}; echo $?")).trim(), "in b hunter2 in memory\n7");
    let missing = manager.attempt("service run --entrypoint /missing app -- x").unwrap();
    assert_eq!(missing.code, 127, "{}", missing.err);
    let unread = "($shoal service run app -- yes; echo $? >code) | true; cat code";
    assert_eq!(shell(manager, unread).trim(), "141");
    assert_eq!(manager.run("service ls --format {{.Name}}").unwrap().trim(), "app");

    assert_eq!(script(manager, "app", "echo $PW").unwrap().trim(), "hunter2-in-memory");
    assert!(!manager.run("inspect app app.1").unwrap().contains("hunter2"));
    let dirs = format!("{} {}", worker.data_dir().display(), worker.run_dir().display());
    assert_eq!(shell(worker, &format!("grep -rls hunter2-in-memory {dirs}; true")), "");
    assert!(!worker.log().contains("hunter2"));

    let forward = "mkfifo ready; $shoal port-forward app 8099:80 >ready & read line <ready
        curl -s --noproxy '*' -m 30 --retry 5 --retry-all-errors -o reply -w '%{http_code}' \
            http://127.0.0.1:8099/health
        kill $!";
    assert_eq!(shell(manager, forward).trim(), "200");
}

/// Returns a cluster whose worker runs the service `app`, and a one-off command that never exits.
fn start_endless_command() -> (Lab, BackgroundCommand) {
    let lab = joined(1, 1).unwrap();
    let manager = lab.host(1);
    create(manager, APP, "exec /whoami");
    manager.wait_for_running("app", 1, LONG).unwrap();

    let line = "service run --entrypoint /whoami app -- --port 81";
    let command = BackgroundCommand::start(manager, line, "").unwrap();
    eventually("the command", LONG, || Ok(command.output()?.contains("listening"))).unwrap();
    wait_for_containers(lab.host(2), 2);
    (lab, command)
}

fn wait_for_containers(host: &Host, count: usize) {
    let has_count = || Ok(host.run("ps -aq")?.lines().count() == count);
    eventually(&format!("{count} containers"), LONG, has_count).unwrap();
}

#[test]
fn ctrl_c_stops_a_command_and_removes_its_job() {
    let (lab, command) = start_endless_command();
    command.interrupt().unwrap();

    let started = Instant::now();
    let output = command.finish(|| {
        ensure!(started.elapsed() < LONG, "the CLI ignores SIGINT");
        Ok(())
    });
    let output = output.unwrap();
    assert_eq!(output.code, 130, "{output:?}");
    assert_eq!(lab.host(1).run("service ls --format {{.Name}}").unwrap(), "app\n");
    wait_for_containers(lab.host(2), 1);
}

#[test]
fn the_leader_removes_the_job_of_a_killed_cli() {
    if !testkit::is_long_run() {
        return testkit::skip("it waits for the lease to expire: set SHOAL_LONG_TESTS=1");
    }

    let (lab, command) = start_endless_command();
    drop(command);

    wait_for_containers(lab.host(2), 1);
    assert_eq!(lab.host(1).run("service ls --format {{.Name}}").unwrap(), "app\n");
}

#[test]
fn a_command_fails_when_its_node_is_lost() {
    if !testkit::is_long_run() {
        return testkit::skip("it waits for a node to be down: set SHOAL_LONG_TESTS=1");
    }

    let (lab, command) = start_endless_command();
    lab.host(2).cut().unwrap();
    lab.host(2).kill().unwrap();

    expect_failure(command, "its node was lost");
    assert_eq!(lab.host(1).run("service ls --format {{.Name}}").unwrap(), "app\n");
}

#[test]
fn a_command_is_stopped_when_its_input_is_cut_off() {
    if !testkit::is_long_run() {
        return testkit::skip("it waits for 30 s: set SHOAL_LONG_TESTS=1");
    }

    let lab = joined(1, 1).unwrap();
    let manager = lab.host(1);
    create(manager, APP, "exec /whoami");
    manager.wait_for_running("app", 1, LONG).unwrap();

    // The command never reads, so most of the input is still unsent when the daemon dies.
    let line = "service run -i --entrypoint /whoami app -- --port 81";
    let command = BackgroundCommand::start(manager, line, &"x".repeat(32 << 20)).unwrap();
    eventually("the command", LONG, || Ok(command.output()?.contains("listening"))).unwrap();
    manager.kill().unwrap();
    manager.start().unwrap();

    expect_failure(command, "its input may be incomplete");
    wait_for_containers(lab.host(2), 1);
}

fn expect_failure(command: BackgroundCommand, message: &str) {
    let started = Instant::now();
    let output = command.finish(|| {
        ensure!(started.elapsed() < LONG * 2, "the CLI hangs");
        Ok(())
    });
    let output = output.unwrap();
    assert!(output.code == 1 && output.err.contains(message), "{output:?}");
}

#[test]
fn a_forwarded_port_passes_on_a_half_close_and_follows_a_replaced_task() {
    let lab = joined(1, 1).unwrap();
    let manager = lab.host(1);
    // The server responds only after the end of its input.
    let server = "exec /bin/busybox nc -ll -p 81 -e /bin/busybox sh -c 'read x; echo $x $V'";
    create(manager, &format!("{APP} --update-monitor 1ms -e V=1"), server);
    manager.wait_for_running("app", 1, LONG).unwrap();

    let forward = BackgroundCommand::start(manager, "port-forward app 0:81", "").unwrap();
    eventually("the local port", LONG, || Ok(forward.output()?.ends_with('\n'))).unwrap();
    let output = forward.output().unwrap();
    let address = output.split(' ').nth(1).unwrap();

    let responds = |expected: &str| -> anyhow::Result<bool> {
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(SHORT))?;
        stream.write_all(b"ping")?;
        stream.shutdown(Shutdown::Write)?;

        let response = read_to_string(stream)?;
        ensure!(response == expected, "the response is {response:?}");
        Ok(true)
    };
    eventually("the first task", LONG, || responds("ping 1\n")).unwrap();

    manager.run("service update -q --env-add V=2 app").unwrap();
    eventually("the second task", LONG, || responds("ping 2\n")).unwrap();
}

#[test]
fn a_health_check_reads_a_secret_variable() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    shell(host, "printf hunter2 | $shoal secret create pw -");

    let options = "--name app --secret source=pw,env=PW --health-cmd 'test x$PW = xhunter2' \
                   --health-interval 200ms \
                   --mount type=bind,source=/bin/busybox,target=/bin/sh,readonly";
    shell(host, &format!("$shoal service create -d {options} {IMAGE}"));
    eventually("a healthy container", LONG, || Ok(host.run("ps")?.contains("(healthy)"))).unwrap();
}
