//! Everything that one run consists of: the hosts and their network, the client, the webhook, and a
//! journal of what the test has done.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use base::{IdGenerator, Timestamp};
use integration::{Host, Lab, Webhook};
use parking_lot::Mutex;
use tokio::signal::unix::{SignalKind, signal};

use crate::checks::Violation;
use crate::client::Client;
use crate::faults::USUAL_UPLINK;
use crate::machine::Machine;
use crate::plan::Plan;
use crate::shop::Release;

const POLL_PERIOD: Duration = Duration::from_millis(500);

pub(crate) struct World {
    pub plan: Plan,
    pub client: Client,
    pub webhook: Webhook,
    pub release: Mutex<Release>,
    /// The numbers of the hosts that are using their second address.
    pub renumbered: Mutex<BTreeSet<usize>>,
    /// The commands from `status` that it took to recover from the current event.
    pub manual_steps: Mutex<Vec<String>>,
    /// A snapshot has been damaged, and `status` reports its repair for an hour.
    pub has_damaged_snapshot: AtomicBool,
    /// The end of the latest pause of a host.
    pub paused_until: Mutex<Option<Instant>>,
    /// The nodes, then a spare host, then the home router.
    pub lab: Lab,
    random: Mutex<IdGenerator>,
    journal: Mutex<String>,
    /// Ends every wait once it is set.
    violation: Mutex<Option<Violation>>,
    is_finished: AtomicBool,
}

impl World {
    /// Creates the hosts, which are still off.
    pub(crate) fn new(plan: Plan, random: IdGenerator) -> Result<Self> {
        let mut lab = Lab::new(plan.shape.nodes() + 2)?;
        lab.add_client()?;
        let world = Self {
            plan,
            client: Client::new(lab.client()),
            webhook: Webhook::serve(lab.client())?,
            release: Mutex::default(),
            renumbered: Mutex::default(),
            manual_steps: Mutex::default(),
            paused_until: Mutex::default(),
            lab,
            random: Mutex::new(random),
            journal: Mutex::default(),
            violation: Mutex::default(),
            has_damaged_snapshot: AtomicBool::new(false),
            is_finished: AtomicBool::new(false),
        };

        world.connect_home()?;
        world.machines().try_for_each(Machine::install_disk)?;
        Ok(world)
    }

    /// Moves the home nodes to a second bridge, behind a router with NAT and a slow uplink.
    fn connect_home(&self) -> Result<()> {
        let script = "ip -n $1 link add home up type bridge
            ip -n $1 link add uplink up master home type veth peer name lan netns $2
            ip -n $2 addr add 192.168.1.254/24 dev lan && ip -n $2 link set lan up
            ip netns exec $2 sh -c 'echo 1 >/proc/sys/net/ipv4/ip_forward'
            ip netns exec $2 nft 'table ip router {
                chain in { type filter hook input priority 0; ct state new drop; }
                chain out { type nat hook postrouting priority 100; oif eth0 masquerade; }
            }'";
        shell(script, &[&self.lab.switch(), &self.router().namespace()])?;
        shell(USUAL_UPLINK, &[&self.router().namespace()])?;

        for node in self.nodes().filter(|node| node.is_at_home()) {
            let port = format!("port{}", node.number);
            shell("ip -n $1 link set $2 master home", &[&self.lab.switch(), &port])?;
        }
        Ok(())
    }

    pub(crate) fn node(&self, number: usize) -> Machine<'_> {
        Machine { world: self, number }
    }

    pub(crate) fn nodes(&self) -> impl Iterator<Item = Machine<'_>> {
        (1..=self.plan.shape.nodes()).map(|number| self.node(number))
    }

    /// A host that is not part of the cluster.
    pub(crate) fn spare(&self) -> Machine<'_> {
        self.node(self.plan.shape.nodes() + 1)
    }

    fn machines(&self) -> impl Iterator<Item = Machine<'_>> {
        self.nodes().chain([self.spare()])
    }

    pub(crate) fn router(&self) -> &Host {
        self.lab.host(self.plan.shape.nodes() + 2)
    }

    /// The path of a file that outlives every host, like one on a network share or a laptop.
    pub(crate) fn path(&self, name: &str) -> String {
        self.lab.folder().join(name).display().to_string()
    }

    pub(crate) fn random_below(&self, bound: u64) -> u64 {
        self.random.lock().random_below(bound)
    }

    pub(crate) fn any_node(&self, fits: impl Fn(Machine<'_>) -> bool) -> Result<Machine<'_>> {
        let nodes: Vec<_> = self.nodes().filter(|node| fits(*node)).collect();
        ensure!(!nodes.is_empty(), "no node fits this event");
        Ok(nodes[self.random_below(nodes.len() as u64) as usize])
    }

    pub(crate) fn pause(&self, seconds: u64) -> Result<()> {
        let end = Instant::now() + Duration::from_secs(seconds);
        while self.check_running().map(|()| Instant::now() < end)? {
            std::thread::sleep(POLL_PERIOD);
        }
        Ok(())
    }

    /// Repeats `attempt` until it succeeds, and returns its last error after `seconds`.
    pub(crate) fn retry<T>(
        &self,
        seconds: u64,
        mut attempt: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        let end = Instant::now() + Duration::from_secs(seconds);
        loop {
            self.check_running()?;
            match attempt() {
                Err(_) if Instant::now() < end => std::thread::sleep(2 * POLL_PERIOD),
                result => return result.with_context(|| format!("after {seconds} s")),
            }
        }
    }

    fn check_running(&self) -> Result<()> {
        self.violation.lock().clone().map_or(Ok(()), Err)?;
        ensure!(!self.is_finished.load(Ordering::Relaxed), "interrupted");
        Ok(())
    }

    /// Fails the run from another thread.
    pub(crate) fn report(&self, violation: Violation) {
        self.violation.lock().get_or_insert(violation);
    }

    pub(crate) fn finish(&self) {
        self.is_finished.store(true, Ordering::Relaxed);
    }

    /// Lets Ctrl-C end the run in order, because the daemons and mounts would outlive this process.
    pub(crate) fn stop_on_signal(self: &Arc<Self>) -> Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
        let mut terminate = runtime.block_on(async { signal(SignalKind::terminate()) })?;
        let world = Arc::downgrade(self);
        std::thread::spawn(move || {
            runtime.block_on(async {
                tokio::select! {
                    biased;
                    _ = tokio::signal::ctrl_c() => {}
                    _ = terminate.recv() => {}
                }
            });
            world.upgrade().inspect(|world| world.finish());
        });
        Ok(())
    }

    pub(crate) fn note(&self, text: &str) {
        *self.journal.lock() += &format!("{} {}\n", wall_time(Instant::now()), text.trim_end());
    }

    pub(crate) fn save_logs(&self, dir: &Path) -> Result<()> {
        self.note("=== the final state");
        for command in [
            "status",
            "node ls",
            "volume ls --cluster",
            "stack ps --no-trunc shop",
            "explain shop_db",
            "service logs --timestamps --tail 30 shop_db",
        ] {
            // The journal records a failure too.
            drop(self.run(command));
        }

        fs::create_dir_all(dir)?;
        fs::write(dir.join("journal"), &*self.journal.lock())?;
        fs::write(dir.join("client"), self.client.log())?;
        fs::write(dir.join("alerts"), self.webhook.received("/").join("\n"))?;
        for machine in self.machines() {
            fs::write(dir.join(machine.host().name()), machine.host().log())?;
        }
        Ok(())
    }
}

impl Drop for World {
    fn drop(&mut self) {
        // The cgroups of a host are found through its disk, which the lab is about to unmount.
        self.machines().for_each(|machine| drop(machine.power_off()));
    }
}

/// Converts a time for comparison with the daemons' logs.
pub(crate) fn wall_time(at: Instant) -> Timestamp {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    Timestamp(now.saturating_sub(at.elapsed()).as_millis() as u64)
}

/// Runs a script with these values as `$1`, `$2` and so on, and returns its output.
pub(crate) fn shell(script: &str, values: &[&dyn AsRef<OsStr>]) -> Result<String> {
    // An empty IFS and `-f` keep each value in one word.
    let mut command = Command::new("timeout");
    command.args(["120", "sh", "-efc", &format!("IFS=; {script}"), "sh"]);
    let output = command.args(values).output()?;
    ensure!(output.status.success(), "`{script}`: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
