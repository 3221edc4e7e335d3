//! Runs a database under load while its host is lost or its volume moves, and checks which
//! transactions survive.
//!
//! Every host has its own client the whole time. If two databases ever accept writes at once, both
//! are seen, even behind a cut link.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use parking_lot::{Mutex, MutexGuard};

use crate::postgres::{self, Client};
use crate::{Host, LONG, Lab, cleanup, containers, eventually, in_namespace};

/// A way to lose the database's host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// Its daemon, shims and containers are killed.
    Plug,
    /// Like `Plug`, after the standby's daemon was killed at a random time and restarted.
    PlugAfterStandby,
    /// The standby's daemon restarts after the primary is killed, and no longer knows the copy's
    /// age. The task waits until the loss is accepted.
    PlugBeforeStandby,
    /// Its link is cut, but it keeps running.
    Cut,
    /// The primary and the standby are killed and both come back. Nothing may be lost.
    Both,
    /// It is killed, and comes back at once without its volumes.
    Disk,
}

/// Accounts whose sum is zero, and a ledger with the number of each transaction.
pub struct Bank<'a> {
    lab: &'a Lab,
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<Result<()>>>,
    /// Transactions that earlier losses have taken.
    lost: BTreeSet<usize>,
}

#[derive(Default)]
struct Shared {
    transactions: Mutex<Vec<Transaction>>,
    is_over: AtomicBool,
}

/// Times are since 1970.
#[derive(Clone, Debug)]
struct Transaction {
    host: String,
    begun: Duration,
    confirmed: Option<Duration>,
}

impl Host {
    /// Cuts its link, and kills all that runs on it.
    ///
    /// # Errors
    /// Fails if the daemon is not running.
    pub fn pull_plug(&self) -> Result<()> {
        anyhow::ensure!(self.exit_status()?.is_none(), "the daemon does not run");
        self.power_off()
    }

    /// Like [`Self::pull_plug`], whether or not the daemon is running.
    ///
    /// # Errors
    /// Fails if the link cannot be cut.
    pub fn power_off(&self) -> Result<()> {
        self.cut()?;
        self.kill_quietly();
        cleanup::remove_all_below(self.folder());
        Ok(())
    }

    /// Brings it back after [`Self::pull_plug`], as with a new disk for its volumes.
    ///
    /// # Errors
    /// Fails if it does not start.
    pub fn start_without_volumes(&self) -> Result<()> {
        #[expect(clippy::disallowed_methods, reason = "the test's own files")]
        std::fs::remove_dir_all(self.data_dir().join("volumes"))?;
        self.reconnect().and_then(|()| self.start())
    }

    /// A column of `volume ls --cluster`, for each volume of that name.
    ///
    /// # Errors
    /// Fails with the command's output if the command fails.
    pub fn volume_column(&self, name: &str, column: &str) -> Result<Vec<String>> {
        let format = format!("{{{{.Name}}}}={{{{.{column}}}}}");
        let lines = self.shoal(&["volume", "ls", "--cluster", "--format", &format])?.lines()?;
        let own = |line: &String| Some(line.strip_prefix(name)?.strip_prefix('=')?.to_owned());
        Ok(lines.iter().filter_map(own).collect())
    }

    /// Waits for the host's retained volume and returns its name.
    ///
    /// # Errors
    /// Fails if it has none in time.
    pub fn retained_volume(&self) -> Result<String> {
        eventually("a kept volume", LONG, || {
            Ok(self.shoal(&["volume", "ls", "-q", "-f", "name=.kept-"])?.lines()?.pop())
        })
    }
}

impl<'a> Bank<'a> {
    /// Starts an empty database, for a caller that brings its own load.
    ///
    /// # Errors
    /// Fails if any step fails.
    pub fn without_load(lab: &'a Lab, labels: &[&str]) -> Result<Self> {
        postgres::create(lab, labels)?;
        Ok(Self { lab, shared: Arc::default(), clients: Vec::new(), lost: BTreeSet::new() })
    }

    /// Starts the database with accounts of 1 kB each, and 100 transactions a second.
    ///
    /// # Errors
    /// Fails if any step fails.
    pub fn open(lab: &'a Lab, accounts: usize, labels: &[&str]) -> Result<Self> {
        postgres::create(lab, labels)?;
        let (_, mut client) = postgres::find(lab.hosts().iter())?;
        client.query(&format!(
            "create extension amcheck; create table ledger (number int primary key); \
             create table accounts as select id, 0 as balance, repeat(md5(id::text), 30) as note \
             from generate_series(0, {accounts}) id; alter table accounts add primary key (id)"
        ))?;
        client.query("vacuum freeze analyze accounts")?;
        client.query("checkpoint")?;
        let shared = Arc::new(Shared::default());
        let client = |host: &Host| {
            let shared = Arc::clone(&shared);
            let netns = host.netns();
            let name = host.name().to_owned();
            std::thread::spawn(move || in_namespace(&netns, move || shared.work(&name, accounts)))
        };
        Ok(Self {
            lab,
            clients: lab.hosts().iter().map(client).collect(),
            shared,
            lost: BTreeSet::new(),
        })
    }

    /// Gives the volume other labels, which restarts the database.
    ///
    /// # Errors
    /// Fails with the command's output if the command fails.
    pub fn set_labels(&self, labels: &[&str]) -> Result<()> {
        let update = ["service", "update", "-q", "--mount-add", &postgres::mount(labels), "db"];
        self.lab.host(1).shoal(&update)?.ok().map(drop)
    }

    /// The database's host.
    ///
    /// # Errors
    /// Fails if none answers in time.
    pub fn primary(&self) -> Result<&'a Host> {
        Ok(postgres::find(self.lab.hosts().iter())?.0)
    }

    /// Waits for a copy that is newer than this call, and returns its standby.
    ///
    /// # Errors
    /// Fails if there is none in time.
    pub fn standby(&self) -> Result<&'a Host> {
        let since = now();
        eventually("a new copy", 5 * LONG, || {
            let waited = (now() - since).as_secs();
            let copy = self.lab.host(1).volume_column("data", "Copy")?.concat();
            let (name, age) = copy.split_once(", ").context(copy.clone())?;
            let age: u64 = age.trim_end_matches(" s old").parse().context(copy.clone())?;
            Ok(self.lab.hosts().iter().find(|host| host.name() == name && age <= waited))
        })
    }

    /// Moves the volume, checks that nothing is lost, and returns the downtime.
    ///
    /// # Errors
    /// Fails if any step fails.
    pub fn move_to(&mut self, host: &Host) -> Result<Duration> {
        let primary = self.primary()?;
        let since = now();
        self.first_answer(primary, since)?;
        self.lab.host(1).shoal(&["volume", "move", "data", host.name()])?.ok()?;
        let first = self.first_answer(host, since)?;
        self.check(host, None)?;
        first.checked_sub(self.last_answer(primary)).context("two databases took writes")
    }

    /// Fails the database's host at a random time, checks the remaining data, and brings the host
    /// back. Returns the time until the first response.
    ///
    /// # Errors
    /// Fails if any step fails.
    pub fn lose(&mut self, loss: Loss) -> Result<Duration> {
        let primary = self.primary()?;
        let standby = self.standby()?;
        let some_time = || sleep(Duration::from_millis(u64::from(now().subsec_micros()) % 4_000));
        if loss == Loss::PlugAfterStandby {
            some_time();
            standby.kill().and_then(|()| standby.start())?;
            self.standby()?;
        }
        some_time();
        let since = now();
        if loss == Loss::Cut {
            primary.cut()?
        } else {
            primary.pull_plug()?
        }
        if loss == Loss::Both {
            standby.pull_plug()?;
            let dead = now();
            [primary, standby]
                .iter()
                .try_for_each(|host| host.reconnect().and_then(|()| host.start()))?;
            let first = self.first_answer(primary, dead)?;
            return self.check(primary, None).map(|()| first - since);
        }
        if loss == Loss::Disk {
            primary.start_without_volumes()?;
        }
        let is_there = |host: &&Host| host.name() != primary.name();
        let manager = self.lab.hosts().iter().find(is_there).context("no other host")?;
        if loss == Loss::PlugBeforeStandby {
            standby.kill().and_then(|()| standby.start())?;
            eventually("the reason of the wait", LONG, || {
                Ok(manager.shoal(&["explain", "service", "db"])?.ok()?.contains("is not known"))
            })?;
            ensure!(self.last_answer(standby) < since, "it was started unasked");
            manager.shoal(&["volume", "start", "data", "--accept-loss"])?.ok()?;
        }
        let first = self.first_answer(standby, since)?;
        let words = manager.shoal(&["explain", "service", "db"])?.ok()?;
        let named =
            words.split("the copy of ").nth(1).and_then(|rest| rest.split_inclusive('Z').next());
        let moment = named.and_then(base::time::parse_rfc3339_ns).context(words.clone())?;
        self.check(standby, Some(Duration::from_nanos(moment))).context(words)?;
        primary.reconnect()?;
        if ![Loss::Cut, Loss::Disk].contains(&loss) {
            primary.start()?;
        }
        if loss != Loss::Disk {
            let kept = primary.retained_volume()?;
            let dir = primary.data_dir().join("volumes").join(&kept);
            ensure!(dir.join("_data/pg/PG_VERSION").exists());
            primary.shoal(&["volume", "rm", &kept])?.ok()?;
        }
        ensure!(self.last_answer(primary) < first, "two databases took writes");
        manager.wait_for_nodes(self.lab.hosts().len(), LONG)?;
        Ok(first - since)
    }

    /// Takes the standby's host down for longer than a lease, and brings it back. Returns the
    /// longest gap between responses.
    ///
    /// # Errors
    /// Fails if the database was restarted.
    pub fn lose_standby(&mut self) -> Result<Duration> {
        let primary = self.primary()?;
        let standby = self.standby()?;
        let tasks = containers(primary)?;
        let since = now();
        standby.pull_plug()?;
        sleep(TWO_LEASES);
        self.first_answer(primary, now())?;
        ensure!(containers(primary)? == tasks, "the database was restarted");
        let all = self.shared.transactions().clone();
        let answers: Vec<Duration> =
            all.iter().filter_map(|item| item.confirmed).filter(|at| *at > since).collect();
        standby.reconnect().and_then(|()| standby.start())?;
        primary.wait_for_nodes(self.lab.hosts().len(), LONG)?;
        self.check(primary, None)?;
        let gaps = answers.windows(2).map(|pair| pair[1].saturating_sub(pair[0]));
        gaps.max().context("no answer")
    }

    /// Restores a backup that was made under load, and checks it as a copy.
    ///
    /// # Errors
    /// Fails if any step fails.
    pub fn back_up_and_restore(&mut self) -> Result<()> {
        let manager = self.lab.host(1);
        let primary = self.primary()?;
        manager.shoal(&["volume", "backup", "data"])?.ok()?;
        let times =
            manager.shoal(&["volume", "backups", "data", "--format", "{{.Time}}"])?.lines()?;
        let moment = times.last().and_then(|time| base::time::parse_rfc3339_ns(time));
        let moment = Duration::from_nanos(moment.context("no backup is listed")?);
        self.first_answer(primary, now())?;
        self.shared.is_over.store(true, Ordering::Relaxed);
        eventually("the clients' end", LONG, || {
            Ok(self.clients.iter().all(JoinHandle::is_finished))
        })?;
        self.shared.transactions().iter_mut().for_each(|item| item.host = "the old data".into());
        manager.shoal(&["volume", "restore", "data"])?.ok()?;
        self.check(primary, Some(moment))
    }

    fn first_answer(&self, host: &Host, since: Duration) -> Result<Duration> {
        eventually(&format!("an answer on {}", host.name()), LONG, || {
            let all = self.shared.transactions();
            let own = all.iter().filter(|item| item.host == host.name() && item.begun > since);
            Ok(own.filter_map(|item| item.confirmed).min())
        })
    }

    fn last_answer(&self, host: &Host) -> Duration {
        let all = self.shared.transactions();
        let own = all.iter().filter(|item| item.host == host.name());
        own.filter_map(|item| item.confirmed).max().unwrap_or_default()
    }

    /// Of the transactions on other hosts, `host` must have all that were confirmed before
    /// `moment`, and none that began after it.
    fn check(&mut self, host: &Host, moment: Option<Duration>) -> Result<()> {
        let all = self.shared.transactions().clone();
        let (_, mut client) = postgres::find([host].into_iter())?;
        let there: BTreeSet<i64> = client.query("select number from ledger")?.into_iter().collect();
        ensure!(client.query("select sum(balance) from accounts")? == [0], "half a transaction");
        client.query("select 1 from bt_index_check('accounts_pkey', true)")?;
        for (number, item) in all.iter().enumerate() {
            let moment = moment.filter(|_| item.host != host.name());
            if there.contains(&i64::try_from(number)?) {
                // The moment is named in whole milliseconds.
                let is_later = moment.is_some_and(|at| item.begun.as_millis() > at.as_millis());
                ensure!(!is_later && !self.lost.contains(&number), "{item:?} is there: {moment:?}");
            } else if let Some(confirmed) = item.confirmed.filter(|_| self.lost.insert(number)) {
                ensure!(moment.is_some_and(|at| confirmed >= at), "{item:?} is lost: {moment:?}");
            }
        }
        ensure!(!there.is_empty(), "no transaction was made");
        Ok(())
    }
}

impl Drop for Bank<'_> {
    fn drop(&mut self) {
        // A client that is waiting for a response exits when the lab's databases stop.
        self.shared.is_over.store(true, Ordering::Relaxed);
    }
}

impl Shared {
    fn transactions(&self) -> MutexGuard<'_, Vec<Transaction>> {
        self.transactions.lock()
    }

    fn work(&self, host: &str, accounts: usize) -> Result<()> {
        let mut connected = None;
        let mut started = now();
        while !self.is_over.load(Ordering::Relaxed) {
            sleep((started + PERIOD).saturating_sub(now()));
            let client = connected.take().or_else(|| Client::connect().ok());
            started = now();
            let Some(mut client) = client else { continue };
            let mut all = self.transactions();
            let number = all.len();
            all.push(Transaction { host: host.to_owned(), begun: started, confirmed: None });
            drop(all);
            let sql = format!(
                "update accounts set balance = balance + 7 where id = {}; \
                 update accounts set balance = balance - 7 where id = 0; \
                 insert into ledger values ({number})",
                number * 2_654_435_761 % accounts
            );
            if client.query(&sql).is_ok() {
                self.transactions()[number].confirmed = Some(now());
                connected = Some(client);
            }
        }
        Ok(())
    }
}

fn now() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

const PERIOD: Duration = Duration::from_millis(10);
const TWO_LEASES: Duration = Duration::from_secs(30);
