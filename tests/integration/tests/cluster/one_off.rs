//! Tests one-off commands, forwarded ports and secrets in variables, for a task on another node.

use integration::steps::busybox::{create, script};
use integration::{Host, LONG, joined, program};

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
