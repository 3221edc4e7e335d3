//! A model of the keepers of volumes: folders, copies, and the messages between home and holder.
//!
//! Owns: data as the time for which it was written, and the invariants about data.
//! Does not know: who decides; the holder's word is the daemon's own.
//! Invariant: a daemon that starts has forgotten all but its disk.

use std::collections::BTreeMap;

use agent::VolumeEnds;
use base::Millis;
use ports::Clock;
use ports::volumes::{HolderAnswer, Word};
use testkit::fake::SimClock;
use types::volume_policy::WORD;
use types::{
    ArrivalKind, LocalVolume, NodeId, NodeVolumes, ReplicaReport, ReplicaState, Volume, VolumeId,
    VolumePhase,
};

const SECOND: u64 = 1_000;

#[derive(Default)]
pub(crate) struct Disks {
    nodes: BTreeMap<NodeId, Keeper>,
    /// The data of each generation, wherever its folder is by now.
    written: BTreeMap<(VolumeId, u64), Millis>,
    /// Homes whose disk is not mounted, and until when.
    unmounted: BTreeMap<NodeId, Millis>,
    pub openings: (u64, u64),
}

struct Keeper {
    ends: VolumeEnds,
    clock: SimClock,
    parts: BTreeMap<VolumeId, Part>,
    reported: Millis,
}

#[derive(Default)]
struct Part {
    name: String,
    folder: Option<Data>,
    /// With the time of its round, by this node's clock.
    copy: Option<(Data, Millis)>,
    memory: Memory,
}

#[derive(Clone, Copy)]
struct Data {
    generation: u64,
    written: Millis,
}

#[derive(Default)]
struct Memory {
    word: Option<(u64, Word)>,
    heard: Option<Millis>,
    asked: Millis,
    sent: Millis,
    progress: Option<ReplicaState>,
}

/// A question of a home, with or without a round; the same comes back as the answer.
#[derive(Clone, Copy)]
pub(crate) struct Message {
    pub from: NodeId,
    pub to: NodeId,
    is_answer: bool,
    volume: VolumeId,
    generation: u64,
    asked: Millis,
    sent: Millis,
    round: Option<(Data, ReplicaState)>,
}

impl Disks {
    pub(crate) fn start_daemon(&mut self, node: NodeId, ends: VolumeEnds, clock: SimClock) {
        let mut parts = self.nodes.remove(&node).map(|old| old.parts).unwrap_or_default();
        parts.values_mut().for_each(|part| part.memory = Memory::default());
        self.nodes.insert(node, Keeper { ends, clock, parts, reported: Millis::ZERO });
    }

    /// Takes the disk from a node, if it knows itself as the home of volumes with copies.
    pub(crate) fn unmount(&mut self, node: NodeId, until: Millis) {
        let orders = self.nodes[&node].ends.orders.borrow();
        let is_fit = |one: &Volume| {
            one.home == Some(node) && one.was_copied && one.phase != VolumePhase::Opening
        };
        if !orders.is_empty() && orders.iter().all(|order| is_fit(&order.volume)) {
            self.unmounted.insert(node, until);
        }
    }

    /// A container on the node has written to the volume for so long.
    pub(crate) fn write(&mut self, node: NodeId, id: VolumeId, span: Millis) -> Result<(), String> {
        let folder =
            self.nodes.get_mut(&node).and_then(|keeper| keeper.parts.get_mut(&id)?.folder.as_mut());
        let folder = folder.filter(|_| !self.unmounted.contains_key(&node));
        let folder = folder.ok_or_else(|| format!("a task runs on {node} without its volume"))?;
        if self.written.keys().any(|(of, generation)| *of == id && *generation > folder.generation)
        {
            return Err(format!(
                "{node} writes generation {} after a later one was opened",
                folder.generation
            ));
        }
        folder.written.0 += span.0;
        self.written.insert((id, folder.generation), folder.written);
        Ok(())
    }

    /// Lets a node's keeper follow its orders, and returns its questions.
    pub(crate) fn step(&mut self, node: NodeId, now: Millis) -> Result<Vec<Message>, String> {
        let Some(keeper) = self.nodes.get_mut(&node) else { return Ok(Vec::new()) };
        let (own, mut sent) = (keeper.clock.monotonic(), Vec::new());
        self.unmounted.retain(|_, until| *until > now);
        if self.unmounted.contains_key(&node) {
            keeper.send(NodeVolumes { local: Vec::new(), ..keeper.report(own) }, own);
            return Ok(sent);
        }
        for volume in keeper.ends.orders.borrow().iter().map(|order| &order.volume) {
            let part = keeper.parts.entry(volume.id).or_default();
            part.name.clone_from(&volume.name);
            if volume.home != Some(node) {
                part.folder.take_if(|_| volume.phase != VolumePhase::Opening);
                part.copy.take_if(|_| volume.holder != Some(node));
                if volume.holder == Some(node) {
                    part.word(volume.generation, own);
                }
            } else if part.folder.is_some_and(|folder| folder.generation == volume.generation) {
                sent.extend(part.ask(volume, (own, now)));
            } else if let Some(written) = part.open(volume, own)? {
                let before =
                    self.written.get(&(volume.id, volume.generation - 1)).map_or(0, |at| at.0);
                check_loss(volume, Millis(before - written.0))?;
                self.written.insert((volume.id, volume.generation), written);
                match volume.arrival.map(|arrival| arrival.kind) {
                    Some(ArrivalKind::Move) => self.openings.1 += 1,
                    Some(_) => self.openings.0 += 1,
                    None => {}
                }
            }
        }
        keeper.send(keeper.report(own), own);
        Ok(sent)
    }

    /// Returns the answer, if the message is a question that gets one.
    pub(crate) fn deliver(&mut self, message: Message, now: Millis) -> Option<Message> {
        let Message { from, to, generation, asked, .. } = message;
        let keeper = self.nodes.get_mut(&to).filter(|_| !self.unmounted.contains_key(&to))?;
        let (own, part) = (keeper.clock.monotonic(), keeper.parts.get_mut(&message.volume)?);
        if message.is_answer {
            let answer = HolderAnswer { holder: from, generation, asked, synced: None };
            keeper.ends.answers.send_modify(|answers| _ = answers.insert(message.volume, answer));
            part.memory.progress = message.round.map(|(_, state)| state).or(part.memory.progress);
            return None;
        }
        let orders = keeper.ends.orders.borrow();
        let volume = &orders.iter().find(|order| order.volume.id == message.volume)?.volume;
        let is_expected =
            (volume.home, volume.holder, volume.generation) == (Some(from), Some(to), generation);
        if !is_expected || !part.word(generation, own).give(own) {
            return None;
        }
        part.memory.heard = Some(own);
        let frozen = Millis(own.0.saturating_sub(now.0 - message.sent.0));
        part.copy = message.round.map(|(data, _)| (data, frozen)).or(part.copy);
        Some(Message { from: to, to: from, is_answer: true, ..message })
    }
}

/// A home that is cut off writes on until its lease ends; that part is kept there.
fn check_loss(volume: &Volume, lost: Millis) -> Result<(), String> {
    let named = volume.arrival.and_then(|arrival| arrival.loss);
    let allowed = named.map_or(0, |loss| loss.min(volume.policy().max_loss).0 + WORD.0);
    match lost.0 <= allowed && named <= Some(volume.policy().max_loss) {
        true => Ok(()),
        false => Err(format!("{lost:?} of writes are lost, {named:?} were named")),
    }
}

impl Part {
    fn word(&mut self, generation: u64, own: Millis) -> &mut Word {
        self.memory.word.take_if(|(of, _)| *of != generation);
        &mut self.memory.word.get_or_insert((generation, Word::new(own))).1
    }

    /// Returns the data of the folder, once it is open.
    fn open(&mut self, volume: &Volume, own: Millis) -> Result<Option<Millis>, String> {
        let written = match volume.arrival.map(|arrival| arrival.kind) {
            None => Millis::ZERO,
            Some(ArrivalKind::Failover) if self.word(volume.generation - 1, own).close() > own => {
                return Ok(None);
            }
            Some(_) => match self.copy.take() {
                Some((data, _)) if data.generation + 1 == volume.generation => data.written,
                _ => {
                    return Err(format!(
                        "{} opens without a whole copy of the newest generation",
                        volume.name
                    ));
                }
            },
        };
        (self.folder, self.memory) =
            (Some(Data { generation: volume.generation, written }), Memory::default());
        Ok(Some(written))
    }

    fn ask(&mut self, volume: &Volume, (own, now): (Millis, Millis)) -> Option<Message> {
        let memory = &mut self.memory;
        memory.progress.take_if(|_| volume.phase == VolumePhase::Open);
        let holder = volume.holder.filter(|_| memory.asked.0 + SECOND <= own.0)?;
        let state = match volume.phase {
            VolumePhase::Open => ReplicaState::Open,
            VolumePhase::Sealing => ReplicaState::Sealed { version: volume.version },
            _ => ReplicaState::CaughtUp { holder },
        };
        let is_due = state != ReplicaState::Open
            || memory.sent.0 + volume.policy().round_period().0 <= own.0;
        (memory.asked, memory.sent) = (own, if is_due { own } else { memory.sent });
        let round = self.folder.filter(|_| is_due).map(|data| (data, state));
        Some(Message {
            from: volume.home?,
            to: holder,
            is_answer: false,
            volume: volume.id,
            generation: volume.generation,
            asked: own,
            sent: now,
            round,
        })
    }
}

impl Keeper {
    fn report(&self, own: Millis) -> NodeVolumes {
        let mut report = NodeVolumes { free_bytes: u64::MAX, ..NodeVolumes::default() };
        for (id, part) in &self.parts {
            let plain = |data: Data, state| {
                ReplicaReport::new(*id, part.name.clone(), data.generation, state)
            };
            let since = |then: Millis| Millis(own.0 - then.0);
            let copy = part.copy.map(|(data, at)| ReplicaReport {
                copy_age: Some(since(at)),
                home_silence: part.memory.heard.map(since),
                ..plain(data, ReplicaState::Whole)
            });
            report.replicas.extend(
                part.folder
                    .map(|data| plain(data, part.memory.progress.unwrap_or(ReplicaState::Open)))
                    .or(copy),
            );
            report.local.extend(
                part.folder
                    .map(|_| LocalVolume { name: part.name.clone(), ..LocalVolume::default() }),
            );
        }
        report
    }

    fn send(&mut self, report: NodeVolumes, own: Millis) {
        let states = |report: &NodeVolumes| {
            report.replicas.iter().map(|one| (one.generation, one.state)).collect::<Vec<_>>()
        };
        if self.reported.0 + SECOND <= own.0
            || self.ends.report.borrow().as_ref().map(states) != Some(states(&report))
        {
            self.reported = own;
            self.ends.report.send_replace(Some(report));
        }
    }
}
