//! Managers as processes of their own: killed with -9, stopped and continued.
//!
//! The test binary starts itself again as a manager that takes orders on its standard input.

use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use futures::StreamExt;
use pki::files::StoredIdentity;
use pki::{
    CertificateRole, CertificateSubject, IdentityFiles, NodeKey, NodeTls, RootCa, accept_stream,
    wall_now,
};
use store::RaftStore;
use tempfile::TempDir;
use tokio::net::TcpListener;

use crate::support::{Cluster, TIMEOUT, id, small_floor};

const CHILD: &str = "SHOAL_STORE_CHILD";

/// Not a test of its own: what a child process runs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn child() {
    let Ok(orders) = std::env::var(CHILD) else {
        return testkit::skip("it runs only as the child process of other tests");
    };
    let mut words = orders.split(' ');
    let number: u64 = words.next().unwrap().parse().unwrap();
    let addr: SocketAddr = words.next().unwrap().parse().unwrap();
    let dir = std::path::PathBuf::from(words.next().unwrap());
    let stored = IdentityFiles::new(dir.join("id")).load().unwrap().unwrap();
    let tls = NodeTls::new(&stored.key, &stored.chain_pem, &stored.roots_pem).unwrap();
    let cluster = Cluster { root: RootCa::generate(wall_now()).unwrap(), tuning: small_floor() };
    let options = cluster.options(number, addr, &dir.join("raft"), tls.clone());
    let store = RaftStore::open(options).await.unwrap();
    let listener = TcpListener::bind(addr).await.unwrap();
    let mut incoming = accept_stream(listener, &tls).unwrap().divert(store.divert());
    tokio::spawn(async move { while let Some(Ok(_)) = incoming.next().await {} });
    say("opened");
    let (lines, mut orders) = tokio::sync::mpsc::channel(1_024);
    std::thread::spawn(move || {
        for line in std::io::stdin().lock().lines() {
            if lines.blocking_send(line.unwrap()).is_err() {
                return;
            }
        }
    });
    while let Some(order) = orders.recv().await {
        tokio::spawn(run_command(store.clone(), order));
    }
}

fn say(text: &str) {
    // One write for each line, so that lines of two tasks do not mix.
    std::io::stdout().lock().write_all(format!("answer {text}\n").as_bytes()).unwrap();
}

async fn run_command(store: RaftStore<crate::support::Map>, order: String) {
    let (verb, rest) = order.split_once(' ').unwrap_or((&order, ""));
    let response = match verb {
        "boot" => store.bootstrap().await.map(|()| 0).map_err(|error| error.to_string()),
        "add" => {
            let (number, addr) = rest.split_once(' ').unwrap();
            let number = number.parse().unwrap();
            match store.add_learner(number, id(number), addr).await {
                Ok(()) => store.promote(number).await.map(|()| 0),
                Err(error) => Err(error),
            }
            .map_err(|error| error.to_string())
        }
        "propose" => {
            store.propose(rest.as_bytes().to_vec()).await.map_err(|error| error.to_string())
        }
        "leads" => Ok(u64::from(store.leadership().borrow().ready)),
        "term" => Ok(store.leadership().borrow().term),
        "has" => Ok(u64::from(store.view().values.contains_key(rest))),
        "count" => Ok(store.view().values.len() as u64),
        other => Err(format!("unknown order {other}")),
    };
    match response {
        Ok(number) => say(&format!("{order} = {number}")),
        Err(error) => say(&format!("{order} ! {error}")),
    }
}

/// A manager in a process of its own.
struct Manager {
    number: u64,
    addr: SocketAddr,
    dir: TempDir,
    running: Option<(Child, ChildStdin, Receiver<String>)>,
}

impl Manager {
    fn new(root: &RootCa, number: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let key = NodeKey::generate().unwrap();
        let subject = CertificateSubject {
            node: id(number),
            role: CertificateRole::Manager,
            cluster: id(999),
        };
        let expiry = base::Millis::from_secs(7_200);
        let issued =
            root.issue(&key.signing_request().unwrap(), &subject, expiry, wall_now()).unwrap();
        let chain_pem = issued.chain_pem;
        let roots_pem = root.certificate_pem();
        let files = IdentityFiles::new(dir.path().join("id"));
        files.save(&StoredIdentity { key, chain_pem, roots_pem }).unwrap();
        let addr = testkit::ports::reserve().unwrap();
        let mut manager = Self { number, addr, dir, running: None };
        manager.start();
        manager
    }

    fn start(&mut self) {
        let dir = self.dir.path().display();
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "processes::child", "--nocapture"])
            .env(CHILD, format!("{} {} {dir}", self.number, self.addr))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let input = child.stdin.take().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let (lines, answers) = sync_channel(65_536);
        std::thread::spawn(move || {
            for line in output.lines() {
                let Ok(line) = line else { return };
                // The first response follows the test harness's own output.
                if let Some((_, response)) = line.split_once("answer ")
                    && lines.send(response.to_owned()).is_err()
                {
                    return;
                }
            }
        });
        self.running = Some((child, input, answers));
        assert_eq!(self.next(TIMEOUT).as_deref(), Some("opened"));
    }

    fn order(&mut self, order: &str) {
        let (_, input, _) = self.running.as_mut().unwrap();
        writeln!(input, "{order}").unwrap();
    }

    fn next(&self, limit: Duration) -> Option<String> {
        self.running.as_ref().unwrap().2.recv_timeout(limit).ok()
    }

    /// The answer to one order; answers to earlier ones are passed over.
    fn ask(&mut self, order: &str) -> Option<Result<u64, String>> {
        self.order(order);
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let response = self.next(left)?;
            if let Some(rest) = response.strip_prefix(order) {
                return Some(match rest.split_once(" = ") {
                    Some((_, number)) => Ok(number.parse().unwrap()),
                    None => Err(rest.to_owned()),
                });
            }
        }
    }

    fn signal(&self, signal: rustix::process::Signal) {
        let child = &self.running.as_ref().unwrap().0;
        let pid = rustix::process::Pid::from_child(child);
        rustix::process::kill_process(pid, signal).unwrap();
    }

    fn kill(&mut self) {
        if let Some((mut child, _, _)) = self.running.take() {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }
}

impl Drop for Manager {
    fn drop(&mut self) {
        self.kill();
    }
}

fn cluster(count: u64) -> Vec<Manager> {
    let root = RootCa::generate(wall_now()).unwrap();
    let mut managers: Vec<_> = (1..=count).map(|number| Manager::new(&root, number)).collect();
    assert_eq!(managers[0].ask("boot"), Some(Ok(0)));
    for position in 1..managers.len() {
        let number = managers[position].number;
        let addr = managers[position].addr;
        assert_eq!(managers[0].ask(&format!("add {number} {addr}")), Some(Ok(0)));
    }
    managers
}

/// Proposes to each in turn until one stores it; who did.
fn propose(managers: &mut [Manager], text: &str, but: Option<usize>) -> usize {
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        for (position, manager) in managers.iter_mut().enumerate() {
            if Some(position) != but
                && manager.running.is_some()
                && manager.ask("leads") == Some(Ok(1))
                && matches!(manager.ask(&format!("propose {text}")), Some(Ok(_)))
            {
                return position;
            }
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    panic!("{text} is not stored");
}

#[test]
fn acknowledged_entries_survive_a_kill() {
    let mut managers = cluster(1);
    let manager = &mut managers[0];
    let mut responded = Vec::new();
    for life in 0..5 {
        for number in 0..2_000 {
            manager.order(&format!("propose {life}.{number}=x"));
        }
        // Killed in the middle of it.
        let many = 50 + life * 180;
        let deadline = Instant::now() + TIMEOUT;
        let mut count = 0;
        while count < many {
            assert!(Instant::now() < deadline);
            let response = manager.next(TIMEOUT).unwrap();
            if let Some(done) = response.strip_prefix("propose ")
                && let Some((pair, _)) = done.split_once(" = ")
            {
                responded.push(pair.trim_end_matches("=x").to_owned());
                count += 1;
            }
        }
        manager.kill();
        manager.start();
        let deadline = Instant::now() + TIMEOUT;
        while manager.ask("leads") != Some(Ok(1)) {
            assert!(Instant::now() < deadline);
        }
        for key in &responded {
            assert_eq!(manager.ask(&format!("has {key}")), Some(Ok(1)), "life {life}: {key}");
        }
    }
}

#[test]
fn a_killed_leader_is_replaced_and_catches_up() {
    let mut managers = cluster(3);
    let mut waits = Vec::new();
    for trial in 0..5 {
        let leader = propose(&mut managers, &format!("before{trial}=x"), None);
        managers[leader].kill();
        let started = Instant::now();
        propose(&mut managers, &format!("after{trial}=x"), None);
        waits.push(started.elapsed());
        managers[leader].start();
        let key = format!("has after{trial}");
        let deadline = Instant::now() + TIMEOUT;
        while managers[leader].ask(&key) != Some(Ok(1)) {
            assert!(Instant::now() < deadline, "not caught up");
        }
    }
    waits.sort();
    testkit::time_goal("the median failover", waits[2], Duration::from_millis(2_500));
}

#[test]
fn a_paused_leader_resumes_as_a_follower_and_loses_nothing() {
    let mut managers = cluster(3);
    let leader = propose(&mut managers, "before=x", None);
    managers[leader].signal(rustix::process::Signal::STOP);
    // The leader only receives this when it resumes, still believing that it leads.
    managers[leader].order("propose stale=x");
    let next = propose(&mut managers, "meanwhile=x", Some(leader));
    assert_ne!(next, leader);
    std::thread::sleep(Duration::from_millis(1_500));
    managers[leader].signal(rustix::process::Signal::CONT);
    let deadline = Instant::now() + TIMEOUT;
    while managers[leader].ask("has meanwhile") != Some(Ok(1)) {
        assert!(Instant::now() < deadline, "not caught up");
    }
    assert_eq!(managers[leader].ask("has before"), Some(Ok(1)));
    let last = propose(&mut managers, "after=x", None);
    assert_ne!(managers[leader].ask("leads"), Some(Ok(u64::from(last != leader))));
    // StoredIdentity nowhere, or everywhere: whatever became of it, all agree.
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let found: Vec<_> = managers.iter_mut().map(|manager| manager.ask("has stale")).collect();
        if found.iter().all(|response| *response == found[0]) {
            break;
        }
        assert!(Instant::now() < deadline, "{found:?}");
    }
}

/// A process that does nothing, as fast as it can, until it is dropped.
struct Busy(Child);

impl Busy {
    fn start() -> Self {
        Self(Command::new("sh").args(["-c", "while :; do :; done"]).spawn().unwrap())
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// `SHOAL_BUSY_SECONDS` makes it longer.
#[test]
fn busy_cores_cause_no_election() {
    let seconds = std::env::var("SHOAL_BUSY_SECONDS").ok().and_then(|text| text.parse().ok());
    let time = Duration::from_secs(seconds.unwrap_or(10));
    let mut managers = cluster(3);
    let leader = propose(&mut managers, "before=x", None);
    let term = managers[leader].ask("term");
    let cores = std::thread::available_parallelism().map_or(2, std::num::NonZero::get);
    let busy: Vec<_> = (0..2 * cores).map(|_| Busy::start()).collect();
    let mut written = 0;
    let until = Instant::now() + time;
    while Instant::now() < until {
        if matches!(managers[leader].ask(&format!("propose {written}=x")), Some(Ok(_))) {
            written += 1;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    drop(busy);
    println!("{written} writes while all cores were busy for {time:?}");
    assert_eq!(managers[leader].ask("term"), term);
    assert!(written > 0);
}
