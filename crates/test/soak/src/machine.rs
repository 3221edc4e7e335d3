//! A test host with its own disk and a power switch.
//!
//! A host that loses power loses its processes, its run directory, its boot ID and the state of its
//! network stack. Its unsynced pages survive; `tests/machines/guest/power` tests the loss of those.

use std::path::PathBuf;

use anyhow::Result;
use integration::{FakeSystemd, Host};

use crate::world::{World, shell};

const LOG_LEVEL: &str = "info,openraft=warn";

#[derive(Clone, Copy)]
pub(crate) struct Machine<'a> {
    pub world: &'a World,
    /// Starts at 1.
    pub number: usize,
}

impl PartialEq for Machine<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.number == other.number
    }
}

impl std::fmt::Display for Machine<'_> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(self.host().name())
    }
}

impl<'a> Machine<'a> {
    pub(crate) fn host(self) -> &'a Host {
        self.world.lab.host(self.number)
    }

    pub(crate) fn is_manager(self) -> bool {
        self.number <= self.world.plan.shape.managers()
    }

    pub(crate) fn is_at_home(self) -> bool {
        let shape = self.world.plan.shape;
        (shape.nodes() - shape.home_nodes() + 1..=shape.nodes()).contains(&self.number)
    }

    pub(crate) fn is_running(self) -> bool {
        self.host().exit_status().is_ok_and(|status| status.is_none())
    }

    pub(crate) fn address(self) -> String {
        let subnet = if self.is_at_home() { "192.168.1" } else { "10.254.0" };
        let offset = if self.world.renumbered.lock().contains(&self.number) { 100 } else { 0 };
        format!("{subnet}.{}", self.number + offset)
    }

    /// A file that belongs to the host, but isn't on its disk.
    pub(crate) fn file(self, kind: &str) -> PathBuf {
        self.world.lab.folder().join(format!("{self}.{kind}"))
    }

    pub(crate) fn install_disk(self) -> Result<()> {
        let script = "truncate -s 3G $1 && mkfs.ext4 -q -m 0 -J size=16 $1 && \
            mount -o loop,noinit_itable --make-shared $1 $2 && mkdir $2/run && ln -s $3 $2/log";
        shell(script, &[&self.file("disk"), &self.host().folder(), &self.file("log")])?;

        FakeSystemd::of(self.host()).install()?;
        let level = std::env::var("SHOAL_LOG_LEVEL").unwrap_or_else(|_| LOG_LEVEL.to_owned());
        self.host().set_daemon_options(&["--log-level", &level]);
        Ok(())
    }

    /// Turns a host that is off into a new one.
    pub(crate) fn erase_disk(self) -> Result<()> {
        self.world.note(&format!("{self} gets a new disk"));
        shell("rm -rf --one-file-system $1", &[&self.host().data_dir()]).map(drop)
    }

    pub(crate) fn power_on(self) -> Result<()> {
        self.boot()?;
        self.unlock()
    }

    /// Like [`Self::power_on`], but leaves a manager locked.
    pub(crate) fn boot(self) -> Result<()> {
        self.world.note(&format!("{self} boots"));
        let host = self.host();
        FakeSystemd::of(host).change_boot_id()?;
        shell("mount -t tmpfs -o mode=755 run $1", &[&host.run_dir()])?;

        // The interface waits in the switch's namespace while the host's own is replaced.
        let script = "ip -n $1 link set eth0 netns $2 name $3
            ip netns del $1 && ip netns add $1
            ip -n $2 link set $3 netns $1 name eth0
            ip -n $1 link set lo up && ip -n $1 link set eth0 up
            ip -n $1 addr add $4/24 dev eth0 && ip -n $1 route add default via ${4%.*}.254";
        let switch = self.world.lab.switch();
        shell(script, &[&host.namespace(), &switch, &host.name(), &self.address()])?;

        host.reconnect()?;
        host.start()?;
        self.world.note(&format!("{self} has started its daemon"));
        Ok(())
    }

    pub(crate) fn power_off(self) -> Result<()> {
        self.world.note(&format!("{self} is switched off"));
        self.host().power_off()
    }

    /// Does what the systemd units do at shutdown.
    pub(crate) fn shut_down(self) -> Result<()> {
        self.run("system stop")?;
        self.stop_daemon()?;
        self.power_off()
    }

    pub(crate) fn stop_daemon(self) -> Result<()> {
        self.world.note(&format!("{self} stops its daemon"));
        self.host().stop()
    }

    pub(crate) fn start_daemon(self) -> Result<()> {
        self.host().start()?;
        self.world.note(&format!("{self} has started its daemon"));
        self.unlock()
    }
}
