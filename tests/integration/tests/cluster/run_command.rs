//! Tests `shoal run` and the other commands for standalone containers, both from scripts and
//! interactively.

use std::fs::File;
use std::io::{Read, Write};
use std::process::{Child, Command, Stdio};

use integration::{Lab, Layer, Registry, SHORT, booted, create_layout, eventually, program};
use nix::pty::{Winsize, openpty};
use nix::sys::signal::{Signal, kill};
use nix::sys::termios::tcgetattr;
use nix::unistd::Pid;

/// A node in no cluster, with the image `box`, whose entry point is busybox.
struct Node(Lab);

impl Node {
    fn start() -> Self {
        let node = Self(booted(1).unwrap());
        let import =
            r#"tar -chC / bin/busybox | shoal import -c 'ENTRYPOINT ["/bin/busybox"]' - box"#;
        node.prints(&format!("{import} | cut -c 1-7"), "sha256:");
        node
    }

    /// A shell script in the lab's directory, whose `shoal` asks this node.
    fn script(&self, line: &str) -> String {
        let shoal = program("shoal", "SHOAL_BIN", false).unwrap().canonicalize().unwrap();
        let dir = self.0.folder();
        let socket = self.0.host(1).socket();
        format!(
            "cd {dir:?}; export PATH={:?}:$PATH DOCKER_CONFIG=$PWD \
             SHOAL_HOST=unix://{socket:?}; {line}",
            shoal.parent().unwrap()
        )
    }

    /// Compares word by word.
    #[track_caller]
    fn prints(&self, line: &str, expected: &str) {
        let answer = self.0.host(1).inside("sh", &["-c", &self.script(line)]).unwrap();
        let words = answer.out.split_whitespace().collect::<Vec<_>>().join(" ");
        assert_eq!((words.as_str(), answer.code), (expected, 0), "{line}: {}", answer.err);
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", &self.script(&format!("exec {line}"))]);
        command
    }

    fn wait_for_log(&self, container: &str, text: &str) {
        let logs = || self.0.host(1).shoal(&["logs", container])?.ok();
        eventually(text, SHORT, || Ok(logs()?.contains(text))).unwrap();
    }
}

fn exit_code(mut child: Child) -> Option<i32> {
    eventually("the command's end", SHORT, || Ok(child.try_wait()?)).unwrap().code()
}

#[test]
fn run_passes_on_the_streams_and_the_exit_code() {
    let node = Node::start();
    let run = "shoal run --rm --name job";
    for (line, expected) in [
        (
            format!("{run} box sh -c 'echo a; echo b >&2; exit 42' 2>err; echo $?; cat err"),
            "a 42 b",
        ),
        (format!("seq 200000 | {run} -i box cat | wc -l"), "200000"),
        (format!("{run} --entrypoint nosuch box; echo $?"), "127"),
        (format!("{run} --entrypoint /bin box; echo $?"), "126"),
        (format!("{run} --cidfile id --pull never nosuch; echo $?; test ! -e id"), "125"),
        (format!("{run} --cidfile id box true; wc -c <id"), "64"),
        (format!("{run} --cidfile id box true; echo $?; shoal ps -aq"), "125"),
    ] {
        node.prints(&line, expected);
    }
    let layout = node.0.folder().join("layout");
    create_layout(&layout, &[Layer { below: "/bin".as_ref(), files: vec!["busybox".into()] }])
        .unwrap();
    let registry = Registry::serve(&node.0, None).unwrap();
    registry.add_image(&layout, "app", "latest").unwrap();
    node.prints(&format!("{run} 127.0.0.1:5000/app /busybox echo pulled"), "pulled");
}

#[test]
fn each_command_has_its_effect_when_it_returns() {
    let node = Node::start();
    let create = "shoal create --name one -p 127.0.0.1:8080:80 -l a.b=c --stop-timeout 0";
    node.prints(&format!("{create} box sleep 600 | wc -c"), "65");
    for (line, expected) in [
        ("shoal start one nosuch one; echo $?", "one one 1"),
        ("shoal rename one web && shoal port web", "80/tcp -> 127.0.0.1:8080"),
        (
            r#"shoal ps -l --format '{{.Label "a.b"}} {{.Ports}} {{.Networks}}'"#,
            "c 127.0.0.1:8080->80/tcp bridge",
        ),
        ("shoal pause web && shoal ps --format {{.State}} && shoal unpause web", "web paused web"),
        (
            "shoal update --pids-limit 9 web && shoal inspect -f {{.HostConfig.PidsLimit}} web",
            "web 9",
        ),
        ("shoal exec web /bin/busybox touch /made && shoal diff web | grep made", "A /made"),
        ("shoal restart web && shoal export web | tar -t | grep made", "web made"),
        ("shoal commit -c 'LABEL a.b=d' web next >id && shoal run next ls /made", "/made"),
        ("shoal rm web; echo $?; shoal container stop web && shoal wait web", "1 web 137"),
        ("shoal events --since 1h --until 0s -f event=rename --format {{.Action}}", "rename"),
        ("shoal container prune -f --filter label=a.b=c | head -1", "Deleted Containers:"),
        ("shoal ps -a --format {{.Image}} && shoal system prune -f >out && shoal ps -aq", "next"),
        ("echo typed | shoal start -i $(shoal create -i box cat)", "typed"),
        ("shoal run -d --name db --restart always --stop-timeout 0 box sleep 600 >id", ""),
        ("shoal system stop && shoal ps -q && shoal rm -f nosuch db", "db"),
    ] {
        node.prints(line, expected);
    }
}

#[test]
fn signals_and_keys_reach_the_program_and_detach_keys_leave_it_running() {
    let node = Node::start();
    let line =
        r#"shoal run --name trap box sh -c 'trap "exit 7" HUP; echo ready; sleep 600 & wait'"#;
    let run = node.command(line).stdout(Stdio::null()).spawn().unwrap();
    node.wait_for_log("trap", "ready");
    kill(Pid::from_raw(run.id().try_into().unwrap()), Signal::SIGHUP).unwrap();
    assert_eq!(exit_code(run), Some(7));

    let pty =
        openpty(&Winsize { ws_row: 31, ws_col: 97, ws_xpixel: 0, ws_ypixel: 0 }, None).unwrap();
    let mut keyboard = File::from(pty.master);
    let terminal = pty.slave;
    let mode = || tcgetattr(&terminal).unwrap().local_flags;
    let usual = mode();
    let in_terminal = |line: &str| {
        let side = || terminal.try_clone().unwrap();
        let child = node.command(line).stdin(side()).stdout(side()).spawn().unwrap();
        eventually("a raw terminal", SHORT, || Ok(mode() != usual)).unwrap();
        child
    };
    let script = "read a; stty size; read code; echo leaving; exit $code";
    let run = in_terminal(&format!(
        "shoal run -it --rm --name shell --detach-keys ctrl-a,x box sh -c '{script}'"
    ));
    keyboard.write_all(b"\r").unwrap();
    node.wait_for_log("shell", "31 97");
    keyboard.write_all(b"\x01x").unwrap();
    assert_eq!((exit_code(run), mode()), (Some(0), usual));
    let attach = in_terminal("shoal attach shell");
    keyboard.write_all(b"4\r").unwrap();
    assert_eq!((exit_code(attach), mode()), (Some(4), usual));
    // The marker ends the read, whatever was printed before it.
    File::from(terminal).write_all(b"\0").unwrap();
    let shown = std::io::BufReader::new(keyboard).bytes().map_while(Result::ok);
    let shown: String = shown.take_while(|byte| *byte != 0).map(char::from).collect();
    assert!(shown.contains("leaving"), "{shown}");
}
