//! Faults of the network and the disk, which last until their guard is dropped.

use std::ffi::{OsStr, OsString};

use anyhow::Result;
use integration::Host;

use crate::machine::Machine;
use crate::world::{World, shell};

/// Sets the uplink of the home router in the namespace `$1`.
pub(crate) const USUAL_UPLINK: &str =
    "tc -n $1 qdisc replace dev eth0 root tbf rate 16mbit burst 16k latency 1s";

#[must_use]
pub(crate) struct Fault<'a> {
    world: &'a World,
    /// A script that gets `subject` as `$1`.
    repair: &'static str,
    subject: OsString,
}

impl Drop for Fault<'_> {
    fn drop(&mut self) {
        let result = shell(self.repair, &[&self.subject]).map(drop);
        self.world.note(&format!("the fault ends: {result:?}"));
    }
}

impl World {
    /// Drops the packets that arrive at a host and match an nftables expression.
    pub(crate) fn drop_packets(&self, host: &Host, matching: &str) -> Result<Fault<'_>> {
        self.note(&format!("{} drops packets: {matching}", host.name()));
        let script = "ip netns exec $1 nft \"table ip fault { chain in { \
            type filter hook prerouting priority -400; iifname { eth0, lan } $2 drop; }; }\"";
        shell(script, &[&host.namespace(), &matching])?;
        Ok(self.fault("ip netns exec $1 nft delete table ip fault", host.namespace()))
    }

    /// Keeps the packets of these nodes from reaching `receiver`. NAT hides which home node sent a
    /// packet, so naming one of them blocks them all.
    pub(crate) fn block<'a>(
        &self,
        receiver: Machine<'_>,
        senders: impl IntoIterator<Item = Machine<'a>>,
    ) -> Result<Fault<'_>> {
        let source = |sender: Machine<'_>| match sender.is_at_home() && !receiver.is_at_home() {
            true => self.router().address().to_owned(),
            false => sender.address(),
        };
        let sources: Vec<String> = senders.into_iter().map(source).collect();
        self.drop_packets(receiver.host(), &format!("ip saddr {{ {} }}", sources.join(", ")))
    }

    pub(crate) fn limit_uplink(&self, rate: &str) -> Result<Fault<'_>> {
        self.note(&format!("the home's uplink is limited to {rate}"));
        let router = self.router().namespace();
        shell(
            "tc -n $1 qdisc replace dev eth0 root tbf rate $2 burst 16k latency 1s",
            &[&router, &rate],
        )?;
        Ok(self.fault(USUAL_UPLINK, router))
    }

    pub(crate) fn fill_disk(&self, machine: Machine<'_>) -> Result<Fault<'_>> {
        self.note(&format!("the disk of {machine} fills up"));
        let filler = machine.host().folder().join("filler");
        // ext4 keeps the blocks that it could allocate before it ran out.
        shell("! fallocate -l 4G $1 && ! cat /dev/zero >>$1", &[&filler])?;
        Ok(self.fault("rm $1", filler))
    }

    fn fault(&self, repair: &'static str, subject: impl AsRef<OsStr>) -> Fault<'_> {
        Fault { world: self, repair, subject: subject.as_ref().to_owned() }
    }
}
