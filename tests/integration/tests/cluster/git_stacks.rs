//! Tests stacks that follow a repository, with real Git servers, a private registry, age and SOPS.

use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use integration::steps::login::{PASSWORD, PASSWORD_HASH, USER};
use integration::{Host, IMAGE, LONG, Lab, Registry, eventually, joined};
use serde_json::{Value, json};
use testkit::servers::{GIT_HTTP, SOPS, SSHD};

const APP: &str = "127.0.0.1:5000/team/app:1";
const LOGIN: &str = "ci:hunter2";
const URL: &str = "http://127.0.0.1:8418/repo#main:deploy";
const FOLLOW: &str = "stack follow --every 1s --registry-secret pull shop";
const SKIPPED: &str = "set SHOAL_LONG_TESTS=1 to test more of stack follow";

/// A cluster whose hosts each serve the same repository and registry on their loopback address.
struct Site {
    servers: Vec<Child>,
    registry: Registry,
    lab: Lab,
}

impl Drop for Site {
    fn drop(&mut self) {
        for server in &mut self.servers {
            let _ = server.kill();
            let _ = server.wait();
        }
    }
}

impl Site {
    fn new(managers: usize) -> Self {
        let lab = joined(managers, 0).unwrap();
        let dir = lab.folder().display().to_string();
        let registry = Registry::serve(&lab, Some(&format!("{USER}:{PASSWORD_HASH}"))).unwrap();
        lab.host(1).run(&format!("image save -o {dir}/app.tar {IMAGE}")).unwrap();
        shell(&lab, "mkdir -p app repo/deploy; tar -xf app.tar -C app; git init -qb main repo");
        registry.add_image(&lab.folder().join("app"), "team/app", "1").unwrap();

        let login = json!({ "username": USER, "password": PASSWORD });
        let config = json!({ "auths": { "127.0.0.1:5000": login } }).to_string();
        for (name, content) in [("git", LOGIN), ("pull", config.as_str())] {
            std::fs::write(lab.folder().join(name), content).unwrap();
            lab.host(1).run(&format!("secret create {name} {dir}/{name}")).unwrap();
        }

        let mut site = Self { servers: Vec::new(), registry, lab };
        site.serve(8418, &format!("{GIT_HTTP} {dir} {LOGIN}"));
        site
    }

    fn serve(&mut self, port: u16, line: &str) {
        for host in self.lab.hosts() {
            let mut command = Command::new("nsenter");
            command.arg(format!("--net=/run/netns/{}", host.namespace()));
            self.servers.push(command.args(line.split_whitespace()).spawn().unwrap());
            let sockets = || host.inside("ss", &["-ltn"])?.ok();
            eventually(line, LONG, || Ok(sockets()?.contains(&format!(":{port} ")))).unwrap();
        }
    }

    /// Commits a Compose file, and returns the commit.
    fn push(&self, text: &str) -> String {
        std::fs::write(self.lab.folder().join("repo/deploy/compose.yaml"), text).unwrap();
        let commit = "git -c user.name=t -c user.email=t@example.com commit --allow-empty -qm t";
        shell(&self.lab, &format!("cd repo; git add .; {commit}; git rev-parse HEAD"))
    }
}

fn shell(lab: &Lab, script: &str) -> String {
    let script = format!("cd {}; {script}", lab.folder().display());
    lab.host(1).inside("sh", &["-ec", &script]).unwrap().ok().unwrap().trim().to_owned()
}

fn compose(settings: &str) -> String {
    let deploy = "deploy: {update_config: {monitor: 100ms}}";
    format!("services:\n  web: {{image: '{APP}', {deploy}, {settings}}}\n")
}

fn status(host: &Host) -> Value {
    host.attempt("stack status -f json shop").unwrap().json().unwrap_or_default()
}

fn wait_for_state(host: &Host, state: &str, commit: &str) {
    let is_reached = |it: Value| it["State"] == state && it["Commit"] == commit;
    let reached = eventually(state, LONG, || Ok(is_reached(status(host))));
    assert!(reached.is_ok(), "not {state} at {commit}: {}", status(host));
}

fn spec(host: &Host) -> String {
    host.attempt("service inspect shop_web").unwrap().json().unwrap()[0]["Spec"].to_string()
}

fn sync_error(host: &Host) -> String {
    let output = host.attempt("stack sync shop").unwrap();
    assert_ne!(output.code, 0, "{}", output.out);
    output.err
}

#[test]
fn a_stack_follows_its_repository_and_a_broken_commit_changes_nothing() {
    let site = Site::new(1);
    let host = site.lab.host(1);
    host.run("stack follow -d other http://127.0.0.1:8418/hang").unwrap();
    let first = site.push(&compose(""));
    host.run(&format!("{FOLLOW} {URL} --git-secret git")).unwrap();
    assert!(spec(host).contains(&format!("{APP}@sha256:")));
    for command in ["stack ls", "service history shop_web"] {
        assert!(host.run(command).unwrap().contains(&first[..12]), "{command}");
    }

    host.run("service update -d --label-add by=hand shop_web").unwrap();
    let before = spec(host);
    shell(&site.lab, "echo A=b >outside.env; ln -s $PWD/outside.env repo/deploy/link.env");
    let second_service = format!("  zed: {{image: '{APP}', volumes: ['/nonexistent:/a']}}");
    for (text, reason) in [
        ("services: [".to_owned(), "compose.yaml"),
        (compose("env_file: link.env"), "link.env"),
        (compose("volumes: ['../../data:/data']"), "relative bind mount"),
        (compose("hostname: new") + &second_service, "Permission denied"),
    ] {
        site.push(&text);
        let error = sync_error(host);
        assert!(error.contains(reason), "{error}");
    }
    assert!(host.attempt("status").unwrap().out.contains("shop is not in sync"));

    wait_for_state(host, "synced", &site.push(&compose("")));
    assert_eq!(spec(host), before);
    assert_eq!(status(host)["Drift"], json!({ "shop_web": "changed" }));
    assert!(!format!("{}{}", host.log(), status(host)).contains("hunter2"));

    check_secrets_are_kept(&site);
    check_encrypted_files(&site);
    check_expiry_is_cancelled(&site);
    host.run("stack rm -d other").unwrap();
    host.run("service rm shop_web").unwrap();
    assert!(sync_error(host).contains("doesn't follow"));
}

fn check_secrets_are_kept(site: &Site) {
    let update = format!("update shop-age-key {}/git", site.lab.folder().display());
    for command in ["rm git", "rm pull", "rm shop-age-key", update.as_str()] {
        let error = site.lab.host(1).attempt(&format!("secret {command}")).unwrap().err;
        assert!(error.contains("in use by stack shop"), "{command}: {error}");
    }
}

fn check_expiry_is_cancelled(site: &Site) {
    let host = site.lab.host(1);
    let file = site.lab.folder().join("other.yml");
    let text = format!("services: {{web: {{image: '{IMAGE}', deploy: {{replicas: 0}}}}}}");
    std::fs::write(&file, text).unwrap();
    let deploy = format!("stack deploy -qd --resolve-image never -c {}", file.display());
    let error = host.attempt(&format!("{deploy} --expires 1h other")).unwrap().err;
    assert!(error.contains("can't expire"), "{error}");

    host.run("stack unfollow other").unwrap();
    host.run(&format!("{deploy} --expires 1h other")).unwrap();
    assert!(host.attempt(&format!("{deploy} other")).unwrap().err.contains("other expires"));

    let follow = host.attempt("stack follow -d other http://127.0.0.1:8418/hang").unwrap();
    assert!(follow.err.contains("no longer expires"), "{}", follow.err);
    assert!(!host.run("stack ls").unwrap().contains("EXPIRES"));
}

fn check_encrypted_files(site: &Site) {
    if !Path::new(SOPS).exists() || Command::new("age").arg("--version").output().is_err() {
        return testkit::skip("age or sops is missing: run `./test packages`");
    }
    let host = site.lab.host(1);
    let recipient = host.run("stack status --recipient shop").unwrap().trim().to_owned();
    shell(&site.lab, &format!("echo A=from-age | age -r {recipient} >repo/deploy/a.env"));
    let encrypt = format!("{SOPS} -e --age {recipient} b.env >repo/deploy/b.env");
    shell(&site.lab, &format!("echo B=from-sops >b.env; {encrypt}"));

    wait_for_state(host, "synced", &site.push(&compose("env_file: [a.env, b.env]")));
    assert!(spec(host).contains("A=from-age") && spec(host).contains("B=from-sops"));
    assert_eq!(status(host)["Drift"], json!({}));
    let inputs = integration::steps::web::get_json(host, "/shoal/stacks/shop/inputs").unwrap();
    assert_eq!(inputs["Files"], json!({}));

    let dir = site.lab.folder().display();
    shell(&site.lab, "age-keygen -o age.key; echo C=local | age -e -i age.key >c.env");
    std::fs::write(site.lab.folder().join("c.yml"), compose("env_file: c.env")).unwrap();
    let config = host.run(&format!("stack config -c {dir}/c.yml --age-key {dir}/age.key c"));
    assert!(config.unwrap().contains("C: local"));
}

#[test]
fn a_push_is_live_in_time_and_unrelated_commits_restart_nothing() {
    if !testkit::is_long_run() {
        return testkit::skip(SKIPPED);
    }
    let site = Site::new(1);
    let host = site.lab.host(1);
    site.push(&compose(""));
    host.run(&format!("{FOLLOW} {URL} --git-secret git")).unwrap();

    let text = compose("hostname: new");
    let pushed = Instant::now();
    wait_for_state(host, "synced", &site.push(&text));
    testkit::time_goal("deploying a push", pushed.elapsed(), Duration::from_secs(6));

    let tasks = host.run("service ps -q shop_web").unwrap();
    for number in 1..=100 {
        shell(&site.lab, &format!("echo {number} >repo/deploy/README"));
        let commit = site.push(&text);
        if number % 5 == 0 {
            wait_for_state(host, "synced", &commit);
        }
    }
    assert_eq!(host.run("service ps -q shop_web").unwrap(), tasks);

    let broken = compose("entrypoint: /missing");
    wait_for_state(host, "failed", &site.push(&broken));
    wait_for_state(host, "failed", &site.push(&broken));
    assert_eq!(host.log().matches("deploying a commit").count(), 3);
}

#[test]
fn a_repository_is_built_over_ssh_only_with_a_known_host_key() {
    if !testkit::is_long_run() {
        return testkit::skip(SKIPPED);
    }
    let mut site = Site::new(1);
    let dir = site.lab.folder().display().to_string();
    shell(&site.lab, "ssh-keygen -qt ed25519 -N '' -f key; echo 127.0.0.1 $(cat key.pub) >hosts");
    let options = format!("-o StrictModes=no -o PidFile=none -o AuthorizedKeysFile={dir}/key.pub");
    site.serve(
        22,
        &format!("{SSHD} -Df /dev/null -h {dir}/key -o ListenAddress=127.0.0.1 {options}"),
    );
    shell(&site.lab, &format!("printf 'FROM {APP}\\nCOPY . /src' >repo/deploy/Dockerfile"));
    site.push(&compose("build: .").replace(APP, "127.0.0.1:5000/team/built"));

    let host = site.lab.host(1);
    host.run(&format!("secret create key {dir}/key")).unwrap();
    let url = format!("root@127.0.0.1:{dir}/repo#main:deploy");
    let follow = format!("{FOLLOW} {url} --git-secret key --role admin --build");
    assert!(host.attempt(&follow).unwrap().err.contains("Host key verification failed"));
    host.run(&format!("{follow} --known-hosts {dir}/hosts")).unwrap();
    host.wait_for_running("shop_web", 1, LONG).unwrap();
}

#[test]
fn a_sync_deploys_only_the_branch_and_only_what_exists() {
    let site = Site::new(1);
    let host = site.lab.host(1);
    site.push(&compose("hostname: tagged"));
    let submodule = "git config -f .gitmodules submodule.s.path deploy/s; git config -f \
                     .gitmodules submodule.s.url http://127.0.0.1:8418/none; mkdir deploy/s; git \
                     update-index --add --cacheinfo 160000,$(git rev-parse HEAD),deploy/s";
    shell(&site.lab, &format!("cd repo; git tag main; {submodule}"));
    let branch = site.push(&compose(""));
    host.run(&format!("{FOLLOW} {URL} --git-secret git")).unwrap();
    assert_eq!(status(host)["Commit"], branch);

    let before = spec(host);
    let pointer = r"version https://git-lfs.github.com/spec/v1\noid sha256:4d7a\nsize 9\n";
    shell(&site.lab, &format!("printf '{pointer}' >repo/deploy/geo"));
    for (text, reason) in [
        (format!("configs: {{geo: {{file: geo}}}}\n{}", compose("configs: [geo]")), "Git LFS"),
        (compose("env_file: [{path: s/a.env, required: false}]"), "cannot fetch the submodule"),
        (compose("").replace("app:1", "app:2"), "waiting for image"),
    ] {
        site.push(&text);
        let error = sync_error(host);
        assert!(error.contains(reason), "{error}");
        assert_eq!(spec(host), before);
    }

    site.registry.add_image(&site.lab.folder().join("app"), "team/app", "2").unwrap();
    eventually("the new image", LONG, || Ok(spec(host).contains("app:2"))).unwrap();
}

#[test]
fn the_stored_error_of_a_crashing_commit_names_its_field_and_quotes_no_log() {
    let site = Site::new(1);
    let host = site.lab.host(1);
    let commit = site.push(&format!("services: {{web: {{image: '{APP}', command: [--bogus]}}}}"));
    host.attempt(&format!("{FOLLOW} {URL} --git-secret git")).unwrap();
    wait_for_state(host, "failed", &commit);

    let error = status(host)["Error"].to_string();
    assert!(error.contains("service shop_web exited with code 125"), "{error}");
    assert!(error.contains("`command` of service web in the stack's file and push it"), "{error}");
    assert!(!error.contains("unknown arguments"), "{error}");
}

#[test]
fn a_sync_reports_a_refused_login_and_retries_a_paused_update() {
    let site = Site::new(1);
    let host = site.lab.host(1);
    site.push(&compose(""));
    shell(&site.lab, "echo ci:wrong >wrong");
    host.run(&format!("secret create wrong {}/wrong", site.lab.folder().display())).unwrap();
    let refused = host.attempt(&format!("{FOLLOW} {URL} --git-secret wrong")).unwrap();
    assert!(refused.failure().unwrap().contains("refused the login"));
    host.run(&format!("{FOLLOW} {URL} --git-secret git --role admin")).unwrap();

    let late = site.lab.folder().join("late");
    let mount = format!("volumes: [{{type: bind, source: {}, target: /a}}]", late.display());
    let commit = site.push(&compose(&mount));
    wait_for_state(host, "failed", &commit);
    std::fs::create_dir(&late).unwrap();
    host.run("stack sync shop").unwrap();
    wait_for_state(host, "synced", &commit);
}

#[test]
fn a_commit_that_awaits_promotion_prunes_nothing_and_can_still_fail() {
    let site = Site::new(1);
    let host = site.lab.host(1);
    site.push(&format!("{}  cache: {{image: '{APP}'}}", compose("")));
    host.run(&format!("{FOLLOW} {URL} --git-secret git --prune")).unwrap();
    let has_cache = || host.run("service ls").unwrap().contains("shop_cache");

    let manual = "labels: {shoal.canary: 1 manual}, update_config";
    let commit = site.push(&compose("hostname: held").replace("update_config", manual));
    for command in ["stack sync shop", "stack sync shop", "stack status shop"] {
        let output = host.attempt(command).unwrap();
        let text = output.out + &output.err;
        assert!(text.contains("service promote") && has_cache(), "{text}");
    }

    host.run("service rollback -q shop_web").unwrap();
    wait_for_state(host, "failed", &commit);
    host.run("stack sync shop").unwrap();
    assert!(has_cache());
    host.run("service promote -q shop_web").unwrap();
    eventually("the prune", LONG, || Ok(!has_cache())).unwrap();
}

#[test]
fn a_waiting_sync_does_not_undo_a_rollback() {
    let site = Site::new(1);
    let host = site.lab.host(1);
    site.push(&compose(""));
    host.run(&format!("{FOLLOW} {URL} --git-secret git")).unwrap();
    let canary = "labels: {shoal.canary: 1 for 10m}, update_config";
    site.push(&compose("hostname: held").replace("update_config", canary));
    eventually("the canary", LONG, || Ok(spec(host).contains("held"))).unwrap();

    let requested = status(host)["Requested"].clone();
    std::thread::scope(|scope| {
        let sync = scope.spawn(|| sync_error(host));
        eventually("the request", LONG, || Ok(status(host)["Requested"] != requested)).unwrap();
        host.run("service rollback -d shop_web").unwrap();
        assert!(sync.join().unwrap().contains("shop_web"));
    });
    assert!(!spec(host).contains("held"));
}

#[test]
fn the_next_leader_finishes_a_deploy_from_git() {
    if !testkit::is_long_run() {
        return testkit::skip(SKIPPED);
    }
    let site = Site::new(3);
    let name = site.lab.host(1).leader().unwrap();
    let (leader, others): (Vec<&Host>, Vec<&Host>) =
        site.lab.hosts().iter().partition(|host| host.name() == name);
    leader[0].run(&format!("node update --availability drain {name}")).unwrap();
    site.push(&compose(""));
    let host = others[0];
    host.run(&format!("{FOLLOW} {URL} --git-secret git")).unwrap();

    let commit = site.push(&compose("hostname: second").replace("100ms", "8s"));
    eventually("the update", LONG, || Ok(spec(host).contains("second"))).unwrap();
    assert_eq!(status(host)["State"], "syncing");
    leader[0].kill().unwrap();

    wait_for_state(host, "synced", &commit);
    let history = host.run("service history shop_web").unwrap();
    assert_eq!(history.matches(&commit[..12]).count(), 1, "{history}");
}

#[test]
fn a_broken_commit_prunes_nothing_and_does_not_delay_its_fix() {
    if !testkit::is_long_run() {
        return testkit::skip(SKIPPED);
    }
    let site = Site::new(1);
    let host = site.lab.host(1);
    site.push(&compose(""));
    host.run(&format!("{FOLLOW} {URL} --git-secret git --prune")).unwrap();

    let renamed = |settings: &str| compose(settings).replace("web:", "new:");
    site.push(&renamed("healthcheck: {test: [CMD, /missing], start_period: 1h}"));
    eventually("the deploy", LONG, || Ok(host.run("service ls")?.contains("shop_new"))).unwrap();
    assert!(host.run("service ls").unwrap().contains("shop_web"));

    wait_for_state(host, "synced", &site.push(&renamed("")));
    assert!(!host.run("service ls").unwrap().contains("shop_web"));
}

#[test]
fn a_rollback_restores_pruned_services_and_an_old_secret_is_drift() {
    if !testkit::is_long_run() {
        return testkit::skip(SKIPPED);
    }
    let site = Site::new(1);
    let host = site.lab.host(1);
    let text = format!("secrets: {{p: {{file: p}}}}\n{}", compose("secrets: [p]"));
    shell(&site.lab, "echo old >repo/deploy/p");
    site.push(&format!("{text}  extra: {{image: '{APP}'}}"));
    host.run(&format!("{FOLLOW} {URL} --git-secret git --prune")).unwrap();
    shell(&site.lab, "echo new >repo/deploy/p");
    wait_for_state(host, "synced", &site.push(&text));
    assert_eq!(status(host)["Drift"], json!({}));

    assert!(host.attempt("stack rollback -d shop").unwrap().err.contains("Created again"));
    assert_eq!(status(host)["Drift"], json!({ "shop_extra": "added", "shop_web": "changed" }));
}

#[test]
fn a_migration_survives_following_again_pruning_and_expiry() {
    if !testkit::is_long_run() {
        return testkit::skip(SKIPPED);
    }
    let site = Site::new(1);
    let host = site.lab.host(1);
    let file = site.lab.folder().join("repo/deploy/compose.yaml");
    let deploy = format!("stack deploy -qd --resolve-image never -c {} shop", file.display());
    let text = compose("").replace(APP, IMAGE);
    let migration = "volumes: ['/bin/busybox:/bin/sh:ro', '/bin/busybox:/bin/sleep:ro'], \
                     deploy: {labels: {shoal.pre-deploy: /bin/sleep 600}, ";
    site.push(&text.replace("deploy: {", migration));
    host.run(&deploy).unwrap();
    let states = || host.run("service ps --format {{.CurrentState}} shop_web");
    eventually("the migration", LONG, || Ok(states()?.contains("Running"))).unwrap();
    host.run(&format!("{deploy} --expires 1s")).unwrap();
    let is_delayed = || Ok(host.log().contains("is running its pre-deploy command"));
    eventually("the expiry", LONG, is_delayed).unwrap();

    site.push(&text.replace("web:", "new:"));
    assert!(host.attempt(&format!("{deploy} --prune")).unwrap().err.contains("cannot prune"));
    let follow = format!("{FOLLOW} {URL} --git-secret git --role admin --prune --wait-timeout 5s");
    assert!(host.attempt(&follow).unwrap().err.contains("still syncing"));
    let services = host.run("service ls").unwrap();
    assert!(services.contains("shop_web") && !services.contains("shop_new"), "{services}");
}
