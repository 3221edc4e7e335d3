//! A service whose secret comes from a driver, while the provider and the leader fail.

use anyhow::{Context, Result, ensure};
use integration::{LONG, SecretProvider, Task};

use super::Event;
use crate::checks::{Violation, expect_effect, recover};
use crate::world::World;

pub(super) const EVENTS: &[Event] =
    &[Event::new("secret-provider-fails", secret_provider_fails).exclusive()];

const SERVICE: &str = "ledger";

fn secret_provider_fails(world: &World) -> Result<()> {
    let vault = SecretProvider::default();
    world.running_managers().try_for_each(|node| vault.serve(node.host(), "vault"))?;
    world.run("secret create --driver vault ledger-key")?;
    world.run(&format!(
        "service create -q --name {SERVICE} --init --secret ledger-key \
         --mount type=bind,source=/usr,target=/usr,readonly shop/base /bin/sleep 1d"
    ))?;
    let old = running_task(world)?;

    world.note("the secret provider is sealed");
    vault.set_sealed(true);
    world.run(&format!("service restart -d {SERVICE}"))?;
    world.pause(world.random_below(5))?;
    let leader = world.leader()?;
    world.note(&format!("the daemon of {leader} is killed"));
    leader.host().kill()?;
    leader.start_daemon()?;

    world.retry(90, || {
        let explanation = world.query(&format!("explain {SERVICE}"))?;
        ensure!(explanation.contains("the vault is sealed"), "{explanation}");
        Ok(())
    })?;
    ensure!(running_task(world)?.id == old.id, Violation::StableTaskReplaced(old.id));

    vault.set_sealed(false);
    let new = world.retry(90, || {
        Some(running_task(world)?).filter(|it| it.id != old.id).context("the old task still runs")
    })?;
    let value = world.query(&format!("exec {SERVICE} /bin/cat /run/secrets/ledger-key"))?;
    expect_effect(vault.values(&new.id) == [value], "the new task doesn't have its own value")?;
    expect_effect(vault.values(&old.id).len() == 1, "a running task's value was fetched again")?;

    world.run(&format!("service rm {SERVICE}"))?;
    world.run("secret rm ledger-key")?;
    recover(world)
}

fn running_task(world: &World) -> Result<Task> {
    Ok(world.manager()?.host().wait_for_running(SERVICE, 1, LONG)?.remove(0))
}
