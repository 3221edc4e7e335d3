//! Tests the secrets, volumes and health checks of tasks, and reaching into their containers from
//! any manager.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

use integration::{Host, IMAGE, LONG, SHORT, eventually, joined};

const BUSYBOX: &str = "/bin/busybox";

/// A service on the worker whose containers have a shell of the host's.
fn create(host: &Host, name: &str, options: &[&str]) {
    let shell = |target| format!("type=bind,source={BUSYBOX},target={target},readonly");
    let busybox = shell(BUSYBOX);
    let sh = shell("/bin/sh");
    let begin = ["service", "create", "-d", "--name", name, "--constraint", "node.role==worker"];
    let mounts = ["--mount", &busybox, "--mount", &sh];
    let args = [&begin[..], &mounts, options, &[IMAGE]].concat();
    host.shoal(&args).unwrap().ok().unwrap();
}

/// Runs a command in a container and returns its output.
fn inside(host: &Host, container: &str, program: &[&str]) -> String {
    let args = [&["exec", container, BUSYBOX], program].concat();
    host.shoal(&args).unwrap().ok().unwrap()
}

/// Files below a directory that hold the text.
fn files_containing(dir: &Path, text: &[u8]) -> Vec<String> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        let kind = entry.file_type().unwrap();
        if kind.is_dir() {
            found.extend(files_containing(&path, text));
        } else if kind.is_file() {
            let bytes = fs::read(&path).unwrap_or_default();
            let has = bytes.windows(text.len()).any(|window| window == text);
            found.extend(has.then(|| path.display().to_string()));
        }
    }
    found
}

/// The answer to a request whose connection stays open.
fn ask(host: &Host, path: &str, head: &str, body: &str) -> (UnixStream, String) {
    let mut socket = UnixStream::connect(host.socket()).unwrap();
    let length = body.len();
    let head = format!("POST {path} HTTP/1.1\r\nHost: x\r\n{head}Content-Length: {length}\r\n");
    write!(socket, "{head}Content-Type: application/json\r\n\r\n{body}").unwrap();
    let mut answer = [0; 4_096];
    let count = socket.read(&mut answer).unwrap();
    (socket, String::from_utf8_lossy(&answer[..count]).into_owned())
}

/// Checks that a program ends when its terminal is closed, on whichever node it runs.
fn a_terminal_that_is_closed_hangs_up(host: &Host) {
    let sleeps = || host.shoal(&["top", "web.1"]).unwrap().ok().unwrap().contains("sleep 4321");
    let program = r#"{"AttachStdin":true,"Tty":true,"Cmd":["/bin/busybox","sleep","4321"]}"#;
    let (_, created) = ask(host, "/v1.50/containers/web.1/exec", "", program);
    let id = created.split('"').nth(3).unwrap();
    let upgrade = "Connection: Upgrade\r\nUpgrade: tcp\r\n";
    let (client, answer) = ask(host, &format!("/exec/{id}/start"), upgrade, r#"{"Tty":true}"#);
    assert!(answer.starts_with("HTTP/1.1 101"), "{answer}");
    eventually("the program to run", SHORT, || Ok(sleeps())).unwrap();
    drop(client);
    eventually("the program to end", SHORT, || Ok(!sleeps())).unwrap();
}

#[test]
fn any_manager_reaches_into_containers_of_other_nodes() {
    let lab = joined(2, 1).unwrap();
    create(lab.host(1), "web", &["--mount", "type=volume,source=data,target=/data"]);
    lab.host(1).wait_for_running("web", 1, LONG).unwrap();
    for manager in [lab.host(1), lab.host(2)] {
        assert_eq!(inside(manager, "web.1", &["echo", "hello"]), "hello\n");
        let wrong = ["exec", "web", BUSYBOX, "sh", "-c", "echo no >&2; exit 42"];
        let answer = manager.shoal(&wrong).unwrap();
        assert_eq!((answer.code, answer.err.as_str()), (42, "no\n"), "streams and exit code");
        let top = manager.shoal(&["top", "web.1"]).unwrap().ok().unwrap();
        assert!(top.starts_with("UID") && top.contains("whoami"), "{top}");
        let format = "{{.Name}} {{.PIDs}}";
        let stats = ["stats", "--no-stream", "--format", format, "web.1"];
        let stats = manager.shoal(&stats).unwrap().ok().unwrap();
        assert!(stats.starts_with("web.1.") && !stats.ends_with(" 0\n"), "{stats}");
    }
    let file = lab.folder().join("file");
    fs::write(&file, "from here\n").unwrap();
    let file = file.to_str().unwrap();
    lab.host(2).shoal(&["cp", file, "web.1:/data/there"]).unwrap().ok().unwrap();
    assert_eq!(inside(lab.host(1), "web.1", &["cat", "/data/there"]), "from here\n");
    let back = lab.folder().join("back");
    lab.host(1).shoal(&["cp", "web.1:/data", back.to_str().unwrap()]).unwrap().ok().unwrap();
    assert_eq!(fs::read_to_string(back.join("there")).unwrap(), "from here\n");

    a_terminal_that_is_closed_hangs_up(lab.host(1));

    // A worker knows its own containers only.
    let own = lab.host(3).shoal(&["ps", "-q"]).unwrap().lines().unwrap();
    assert_eq!(inside(lab.host(3), &own[0], &["echo", "own"]), "own\n");
    let error = lab.host(1).shoal(&["exec", "nope", "true"]).unwrap().failure().unwrap();
    assert!(error.contains("No such container: nope"), "{error}");

    let before = lab.host(1).running_tasks("web").unwrap();
    lab.host(1).shoal(&["kill", "web.1"]).unwrap().ok().unwrap();
    eventually("another task in its place", LONG, || {
        let now = lab.host(1).running_tasks("web")?;
        Ok(now.len() == 1 && now[0].id != before[0].id)
    })
    .unwrap();
    assert_eq!(inside(lab.host(2), "web.1", &["cat", "/data/there"]), "from here\n");
}

#[test]
fn secrets_reach_their_tasks_and_are_not_on_disk_in_cleartext() {
    let lab = joined(1, 1).unwrap();
    let manager = lab.host(1);
    let write = |name: &str, text: &str| {
        let path = lab.folder().join(name);
        fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let item = write("one", "correct horse");
    let two = write("two", "battery staple");
    manager.shoal(&["secret", "create", "password", &item]).unwrap().ok().unwrap();
    let template = write("template", "name={{.Service.Name}} slot={{.Task.Slot}}");
    let args = ["config", "create", "--template-driver", "golang", "app.conf", &template];
    manager.shoal(&args).unwrap().ok().unwrap();
    let secret = "source=password,target=/etc/password,mode=0440,uid=7,in-place";
    create(manager, "web", &["--secret", secret, "--config", "app.conf"]);
    let task = manager.wait_for_running("web", 1, LONG).unwrap().remove(0);
    let read = |path: &str| inside(manager, "web.1", &["cat", path]);
    assert_eq!(read("/etc/password"), "correct horse");
    assert_eq!(read("/app.conf"), "name=web slot=1");
    assert_eq!(inside(manager, "web.1", &["stat", "-c", "%a %u", "/etc/password"]), "440 7\n");

    // New content reaches the very same container.
    manager.shoal(&["secret", "update", "password", &two]).unwrap().ok().unwrap();
    eventually("the new password", LONG, || Ok(read("/etc/password") == "battery staple")).unwrap();
    assert_eq!(manager.running_tasks("web").unwrap(), [task]);

    for host in lab.hosts() {
        for text in ["correct horse", "battery staple"] {
            let text = text.as_bytes();
            assert_eq!(files_containing(&host.data_dir(), text), [""; 0], "on {}", host.name());
        }
    }
    for args in [&["secret", "inspect", "password"][..], &["service", "inspect", "web"]] {
        let shown = manager.shoal(args).unwrap().ok().unwrap();
        assert!(!shown.contains("battery") && !shown.contains("YmF0dGVyeSBzdGFwbGU"), "{shown}");
    }
    let error = manager.shoal(&["secret", "rm", "password"]).unwrap().failure().unwrap();
    assert!(error.contains("in use by the following service: web"), "{error}");
}

#[test]
fn an_unhealthy_task_leaves_dns_at_once_and_fails_when_it_has_exited() {
    let lab = joined(1, 1).unwrap();
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    manager.run("network create -d overlay back").unwrap();
    // The process ignores this signal, so it uses its whole grace period.
    let options = "--network back --endpoint-mode dnsrr --restart-condition none \
                   --stop-signal SIGWINCH --stop-grace-period 1h --health-interval 200ms \
                   --health-retries 1 --mount type=tmpfs,target=/data --health-cmd";
    let options = Vec::from_iter(options.split_whitespace().chain(["test ! -e /data/ill"]));
    create(manager, "db", &options);
    create(manager, "client", &["--network", "back"]);
    let task = manager.wait_for_running("db", 1, LONG).unwrap().remove(0);
    let client = manager.wait_for_running("client", 1, LONG).unwrap().remove(0);
    let is_listed = || worker.resolve(&client.id, "a", "db").is_ok_and(|all| !all.is_empty());
    eventually("its address", SHORT, || Ok(is_listed())).unwrap();

    inside(manager, "db.1", &["touch", "/data/ill"]);
    eventually("its address to go", SHORT, || Ok(!is_listed())).unwrap();
    let shown = manager.tasks("db").unwrap().remove(0);
    assert!(shown.state == "Running" && shown.error.contains("unhealthy"), "{shown:?}");
    assert_eq!(manager.run("service ls -f name=db --format {{.Replicas}}").unwrap().trim(), "0/1");

    // Neither a new daemon nor a check that passes saves it.
    let name = format!("db.1.{}", task.id);
    inside(worker, &name, &["rm", "/data/ill"]);
    worker.kill().unwrap();
    worker.start().unwrap();
    assert!(integration::containers(worker).unwrap().contains(&task.id));
    assert_eq!(manager.tasks("db").unwrap()[0].state, "Running");
    worker.run(&format!("kill --signal TERM {name}")).unwrap();
    eventually("the task to fail", SHORT, || {
        let shown = manager.tasks("db")?.remove(0);
        Ok(shown.state == "Failed" && shown.error.contains("unhealthy"))
    })
    .unwrap();
}

#[test]
fn a_task_runs_once_it_is_healthy_and_is_replaced_when_it_is_not() {
    let lab = joined(1, 1).unwrap();
    let manager = lab.host(1);
    let health = ["--health-cmd", "test -e /data/well", "--health-interval", "500ms"];
    let options = [&health[..], &["--health-retries", "2", "--health-start-period", "2m"]].concat();
    let volume = ["--mount", "type=volume,source=data,target=/data"];
    create(manager, "web", &[&options[..], &volume].concat());
    eventually("a task that starts", LONG, || {
        Ok(manager.tasks("web")?.iter().any(|task| task.state == "Starting"))
    })
    .unwrap();
    // A task is already "Starting" just before its container's process exists.
    eventually("an exec in the starting task", LONG, || {
        Ok(manager.shoal(&["exec", "web.1", BUSYBOX, "touch", "/data/well"])?.ok().is_ok())
    })
    .unwrap();
    let task = manager.wait_for_running("web", 1, SHORT).unwrap().remove(0);
    inside(manager, "web.1", &["rm", "/data/well"]);
    eventually("the ill one to end", LONG, || {
        let tasks = manager.tasks("web")?;
        let ended = tasks.iter().find(|item| item.id == task.id);
        Ok(ended.is_some_and(|item| item.state == "Failed" && item.error.contains("unhealthy")))
    })
    .unwrap();
}
