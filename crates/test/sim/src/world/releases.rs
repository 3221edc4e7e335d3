//! A scenario in which a pipeline deploys a stack, repeats its last command, rolls back and removes
//! secrets, while it or the leader is lost at any step.
//!
//! It checks that the stack ends up on one release, by what a user can see: exit statuses, the
//! running containers, the stack's history and `status`.

mod client;

use std::collections::{BTreeMap, BTreeSet};

use base::Millis;
use interfaces::Clock as _;
use tokio::time::sleep;
use types::FailureAction;
use types::stack::DeployResult;

pub(super) use self::client::{Apis, new_api};
use self::client::{Command, Release, STACK};
use super::World;

const COMMANDS: usize = 5;
/// Enough for an election, an update that fails, and the stack's rollback.
const SETTLE_TIME: Millis = Millis::from_secs(240);
/// The cluster counts as settled once its containers have stayed the same for this long.
const QUIET_TIME: Millis = Millis::from_secs(30);
const STEP: Millis = Millis(500);

/// The image and the secret's content of each running container, by service.
type Running = BTreeMap<String, BTreeSet<String>>;

struct Pipeline<'a> {
    world: &'a mut World,
    releases: Vec<Release>,
    last: Option<Command>,
    /// What the user has done so far.
    history: Vec<String>,
}

impl World {
    pub(super) async fn play_releases(&mut self) -> Result<(), String> {
        let mut pipeline =
            Pipeline { world: self, releases: Vec::new(), last: None, history: Vec::new() };
        let result = pipeline.play().await;
        result.map_err(|violation| format!("{violation}, after: {}", pipeline.history.join("; ")))
    }
}

impl Pipeline<'_> {
    async fn play(&mut self) -> Result<(), String> {
        let first = Command::Deploy(self.new_release(None));
        self.run(first).await?;
        self.check_settled(true).await?;

        for number in 1..=COMMANDS {
            let command = self.next_command();
            let is_acknowledged = match self.random(3) {
                0 => self.run_with_loss(command).await?,
                _ => self.run(command).await?,
            };
            if number == COMMANDS || self.random(2) == 0 {
                self.check_settled(is_acknowledged).await?;
            } else {
                let pause = Millis(self.random(12_000));
                self.pass(pause).await?;
            }
        }
        Ok(())
    }

    fn random(&mut self, limit: u64) -> u64 {
        self.world.random.random_below(limit)
    }

    fn new_release(&mut self, broken: Option<&'static str>) -> Release {
        let actions = [FailureAction::Pause, FailureAction::Rollback];
        let release = Release {
            number: self.releases.len() + 1,
            broken,
            has_extra: self.random(2) == 0,
            secret: ["key-a", "key-b"][self.random(2) as usize],
            failure_action: actions[self.random(2) as usize],
            is_atomic: self.random(2) == 0,
        };
        self.releases.push(release);
        release
    }

    fn next_command(&mut self) -> Command {
        match (self.random(8), self.last) {
            (0 | 1, Some(last @ Command::Deploy(_))) => last,
            (2, _) => Command::RollBack,
            (3, _) => Command::RemoveSecrets,
            (4 | 5, _) => Command::Deploy(self.new_release(None)),
            (choice, _) => {
                Command::Deploy(self.new_release(Some(["web", "worker"][choice as usize % 2])))
            }
        }
    }

    fn start(&mut self, command: Command) -> tokio::task::JoinHandle<Result<(), types::Fault>> {
        self.history.push(command.to_string());
        self.last = Some(command);
        self.world.faults += 1;
        let id = format!("deploy-{}", self.world.faults);
        tokio::spawn(client::run(self.world.group.clone(), self.world.apis.clone(), command, id))
    }

    /// Returns `true` if the command has succeeded.
    async fn run(&mut self, command: Command) -> Result<bool, String> {
        let client = self.start(command);
        self.finish(command, client).await
    }

    async fn finish(
        &mut self,
        command: Command,
        client: tokio::task::JoinHandle<Result<(), types::Fault>>,
    ) -> Result<bool, String> {
        while !client.is_finished() {
            self.pass(Millis(50)).await?;
        }
        match (client.await, command) {
            (Ok(Err(fault)), Command::Deploy(_)) => Err(format!("a deploy was refused: {fault}")),
            (Ok(Err(fault)), _) => {
                self.history.push(format!("it fails: {fault}"));
                Ok(false)
            }
            (result, _) => Ok(result.is_ok()),
        }
    }

    /// Kills the client, the leader or both, during the request or during the update that follows.
    async fn run_with_loss(&mut self, command: Command) -> Result<bool, String> {
        let client = self.start(command);
        let limit = [30, 10_000][self.random(2) as usize];
        let delay = self.random(limit);
        self.pass(Millis(delay)).await?;

        let loss = self.random(3);
        if loss != 0 {
            self.history.push(format!("the client is killed after {delay} ms"));
            client.abort();
        }
        if let Some(leader) = self.world.group.leader().filter(|_| loss != 1)
            && self.world.hosts.iter().all(|host| host.down_until.is_none())
        {
            self.history.push(format!("the leader is killed after {delay} ms"));
            self.world.kill_daemon(leader);
            let outage = 1_000 + self.random(8_000);
            self.world.hosts[leader].down_until =
                Some(Millis(self.world.clock.monotonic().0 + outage));
        }
        self.finish(command, client).await
    }

    async fn pass(&mut self, time: Millis) -> Result<(), String> {
        let end = self.world.clock.monotonic().0 + time.0;
        loop {
            let left = end.saturating_sub(self.world.clock.monotonic().0);
            sleep(Millis(left.min(STEP.0)).as_duration()).await;
            self.world.heal_due(self.world.clock.monotonic());
            self.check_deploys_are_whole()?;
            if left <= STEP.0 {
                return Ok(());
            }
        }
    }

    /// No service is ever ahead of the others, except one that has rolled back by itself.
    fn check_deploys_are_whole(&self) -> Result<(), String> {
        let view = self.world.group.committed();
        let has_returned = |service: &&std::sync::Arc<types::Service>| {
            service.update.as_ref().is_some_and(|update| update.is_automatic_rollback())
        };
        let others = view.services().filter(|service| !has_returned(service));
        let images = BTreeSet::from_iter(others.map(|it| &it.spec.task.container.image));
        match images.len() <= 1 || self.has_stopped() {
            true => Ok(()),
            false => Err(format!("the stack's services have the images {images:?}")),
        }
    }

    fn has_stopped(&self) -> bool {
        self.problems().iter().any(|message| message.contains("has stopped"))
    }

    fn problems(&self) -> Vec<String> {
        let view = self.world.group.committed();
        let found =
            problems::find_problems(&view, &problems::LiveFacts::default(), self.world.clock.now());
        found.into_iter().map(|problem| problem.message).collect()
    }

    fn running(&self) -> Running {
        let view = self.world.group.committed();
        let mut running = Running::new();
        for (host, id) in self.world.seen().0 {
            let task = id.parse().ok().and_then(|id| view.task(id));
            let template = task.and_then(|task| view.revision(task.service, task.revision));
            let name =
                task.and_then(|task| view.service(task.service)).map(|it| it.spec.name.clone());
            let container = template.map(|template| &template.spec.container);
            let content = self.world.hosts[host].host.files_of(&id).pop();
            let text = container.zip(content).map(|(container, secret)| {
                format!("{} {}", container.image, String::from_utf8_lossy(&secret.content.0))
            });
            running.entry(name.unwrap_or_default()).or_default().insert(text.unwrap_or_default());
        }
        running
    }

    /// Waits until the containers of some good release have been the only ones for a while.
    async fn settled_release(&mut self) -> Result<Option<Release>, String> {
        let mut quiet = 0;
        let mut last = None;
        for _ in 0..SETTLE_TIME.0 / 2_000 {
            self.pass(Millis(2_000)).await?;
            let running = self.running();
            let found =
                self.releases.iter().find(|it| it.broken.is_none() && it.containers() == running);
            quiet = if found.copied() == last { quiet + 2_000 } else { 0 };
            last = found.copied();
            let is_paused = || self.problems().iter().any(|message| message.contains("paused"));
            if quiet >= QUIET_TIME.0 && (last.is_some() || is_paused()) {
                break;
            }
        }
        Ok(last)
    }

    async fn check_settled(&mut self, is_acknowledged: bool) -> Result<(), String> {
        self.history.push("wait".to_owned());
        let found = self.settled_release().await?;
        state::verify(&self.world.group.committed())?;
        let seen = || format!("{:?} run, and status says {:?}", self.running(), self.problems());

        let must_be_whole = match self.last.filter(|_| is_acknowledged) {
            Some(Command::Deploy(release)) if release.broken.is_none() => {
                if found != Some(release)
                    || self.last_result().await != Some(DeployResult::Succeeded)
                {
                    return Err(format!("a good deploy hasn't succeeded: {}", seen()));
                }
                true
            }
            Some(Command::Deploy(release)) => release.rolls_back() && !self.has_stopped(),
            Some(Command::RollBack) => true,
            Some(Command::RemoveSecrets) | None => false,
        };
        match found {
            None if must_be_whole => Err(format!("the stack isn't on a good release: {}", seen())),
            None if self.problems().is_empty() => Err(format!("status is silent: {}", seen())),
            _ => Ok(()),
        }
    }

    async fn last_result(&self) -> Option<DeployResult> {
        let request = client::request(&self.world.group, &self.world.apis, "").await;
        Some(request.stack_history(STACK).ok()?.last()?.result)
    }
}
