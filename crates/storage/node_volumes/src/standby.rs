//! The standby's role: accepts the primary's streams, answers its lease requests, and applies its
//! syncs.
//!
//! The standby renews its lease promise before every response. The primary extends its tasks'
//! leases from those responses, so an answer without a promise could lead to two writers.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::Millis;
use interfaces::peers::PeerStream;
use interfaces::volumes::Word;
use replication::frame::{Frame, Head};
use replication::{
    Received, Replica, Reusable, commit_round, is_other_directory, receive, welcome,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{mpsc, watch};
use types::last_copy::{self, Deletion};
use types::{NodeId, ReplicaState, VolumeId, retained};

use crate::commit::Prepared;
use crate::duty::Duty;
use crate::link::{Link, ended, within};
use crate::slot::Found;
use crate::{Node, TICK, lock, now};

/// A sync stream whose greeting has been read.
pub(crate) struct Arrived {
    home: NodeId,
    head: Head,
    stream: PeerStream,
    breaks: watch::Receiver<()>,
}

/// Answers the requests on a lease stream, or hands a sync stream to the volume's worker.
pub(crate) async fn accept(node: Arc<Node>, peer: NodeId, stream: PeerStream) {
    if let Err(error) = serve(&node, peer, stream).await {
        tracing::debug!(node.id = %peer, %error, "a stream of a volume has ended");
    }
}

async fn serve(node: &Node, home: NodeId, mut stream: PeerStream) -> io::Result<()> {
    let (head, has_rounds) = match within(GREETING_LIMIT, first_frame(&mut stream)).await? {
        Frame::Rounds(head) => (head, true),
        Frame::Questions(head) => (head, false),
        _ => return Err(ended("it names no volume")),
    };
    let id: VolumeId = head.id.parse().map_err(ended)?;
    // The order may come a moment later; each one renews the report.
    let mut reports = node.report.subscribe();
    let slot = within(GREETING_LIMIT, async {
        loop {
            let slot = lock(&node.slots).get(&id).cloned();
            match slot.filter(|slot| slot.give_word(node.id, home, head.generation).is_ok()) {
                Some(slot) => return Ok(slot),
                None => reports.changed().await.map_err(ended)?,
            }
        }
    })
    .await?;
    if has_rounds {
        slot.breaks.send_replace(());
        let arrived = Arrived { home, head, stream, breaks: slot.breaks.subscribe() };
        return slot.streams.send_timeout(arrived, QUESTION_LIMIT).await.map_err(ended);
    }
    loop {
        within(QUESTION_LIMIT, async {
            let question = stream.read_u8().await?;
            slot.give_word(node.id, home, head.generation)?;
            stream.write_u8(question).await?;
            stream.flush().await
        })
        .await?;
    }
}

async fn first_frame(stream: &mut PeerStream) -> io::Result<Frame> {
    let length = stream.read_u32_le().await?;
    if length > GREETING_BYTES_MAX {
        return Err(ended(format!("a greeting of {length} bytes")));
    }
    let mut bytes = vec![0; length as usize];
    stream.read_exact(&mut bytes).await?;
    Frame::parse(&bytes)
}

impl Duty {
    /// Returns when the role has ended.
    pub(crate) async fn be_holder(&self, streams: &mut mpsc::Receiver<Arrived>) {
        // Start with a full promise, because an earlier daemon may have just given one.
        self.slot.status().word = Word::new(now());
        if self.slot.status().found.is_none() {
            self.slot.set_found(self.volume.generation, ReplicaState::Partial);
        }
        self.node.publish();
        let mut checked_silence = None;
        loop {
            let taken = match self.during(tokio::time::timeout(TICK, streams.recv())).await {
                Ok(Ok(Some(arrived))) => self.serve_stream(arrived).await,
                Ok(Err(_)) => Ok(()),
                Ok(Ok(None)) | Err(_) => return,
            };
            self.complain_of_copy(taken).await;
            // A failover may follow, and the managers have to know whether the copy is intact.
            if let Some(since) = self.silent_since().filter(|at| checked_silence != Some(*at)) {
                checked_silence = Some(since);
                let checked = self.blocking(move |duty| duty.check_during_silence(since)).await;
                self.complain_of_copy(checked).await;
            }
        }
    }

    async fn complain_of_copy(&self, result: io::Result<()>) {
        if let Some(error) = result.err().filter(|e| e.kind() != io::ErrorKind::ConnectionAborted) {
            self.complain(&io::Error::other(format!("the copy: {error}"))).await;
        }
    }

    /// When the primary was last heard, if that was long ago and there is a copy to promote.
    fn silent_since(&self) -> Option<Millis> {
        let status = self.slot.status();
        status.found.as_ref()?.copy_of?;
        status.home_heard_at.filter(|at| now().0.saturating_sub(at.0) > SUSPICIOUS_SILENCE.0)
    }

    fn check_during_silence(&self, since: Millis) -> io::Result<()> {
        let Some(head) = Replica::peek(&self.node.copy_dir(self.slot.id))? else {
            self.slot.set_found(self.volume.generation, ReplicaState::Partial);
            return Ok(());
        };
        self.slot.status().observe(Some(Found::copy(&self.slot.name, &head)));
        self.with_copy(Replica::open, &head, |copy| {
            copy.begin_check()?;
            let is_wanted = || self.check().is_ok() && self.silent_since() == Some(since);
            let began = Instant::now();
            let mut is_finished = false;
            while !is_finished && is_wanted() {
                is_finished = copy.check_alone(CHECK_BYTES)?;
                self.report_scrub(copy);
                // With many files this takes seconds, which the task would otherwise be down for.
                if (is_finished || began.elapsed() > CHECK_BEFORE_BUILD)
                    && copy.checksums().damaged_blocks() == 0
                    && is_wanted()
                {
                    copy.build(&self.node.built_dir(self.slot.id))?;
                }
            }
            Ok(())
        })
    }

    async fn serve_stream(&self, arrived: Arrived) -> io::Result<()> {
        let mut work = std::pin::pin!(self.blocking(|duty| duty.take_rounds(arrived)));
        loop {
            match tokio::time::timeout(TICK, &mut work).await {
                Ok(taken) => return taken,
                // The stream of a primary that has lost power stays open.
                Err(_) if self.silent_since().is_some() => self.slot.breaks.send_replace(()),
                Err(_) => {}
            }
        }
    }

    fn take_rounds(&self, Arrived { home, head, stream, breaks }: Arrived) -> io::Result<()> {
        self.slot.give_word(self.node.id, home, head.generation)?;
        if head.name != self.slot.name {
            return Err(ended("a stream of another volume"));
        }
        let dir = self.node.copy_dir(self.slot.id);
        let own = Replica::peek(&dir)?;
        let is_same_volume = own.is_none_or(|own| own.created_at_ms == head.created_at_ms);
        if last_copy::check(Deletion::Sync { is_same_volume }).is_err() {
            // Syncs of the new volume would wipe out the last that is left of the old one.
            self.keep_copy("was the copy of a volume that has been made anew")?;
        }
        let mut link = Link::new(stream, self, breaks);
        let taken = self.with_copy(Replica::open_for_sync, &head, |copy| {
            self.slot.status().observe(Some(Found::copy(&head.name, copy.head())));
            let taken = self.take_into(copy, &mut link, home, &head);
            if taken.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull) {
                copy.abandon()?;
            }
            taken
        });
        let is_same_volume = !taken.as_ref().is_err_and(is_other_directory);
        if last_copy::check(Deletion::Sync { is_same_volume }).is_err() {
            self.keep_copy(retained::ROLLED_BACK)?;
        } else if taken.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
            && !Replica::is_present(&dir)
        {
            tracing::error!(volume = self.slot.name, "the copy has vanished, and is made again");
        } else {
            return taken;
        }
        // The primary opens a new stream, which starts a new copy.
        self.slot.set_found(head.generation, ReplicaState::Partial);
        self.node.publish();
        Ok(())
    }

    /// Returns only with the error that ended the stream.
    fn take_into(
        &self,
        copy: &mut Replica,
        link: &mut Link,
        primary: NodeId,
        head: &Head,
    ) -> io::Result<()> {
        copy.check_same_directory(head, None)?;
        let directories = self.retained_directories();
        let scratch = self.node.scratch_dir().join(format!("{}-renumbered", self.slot.id));
        welcome(link, copy, head, Reusable { directories: &directories, scratch: &scratch })?;
        let dest = self.node.built_dir(self.slot.id);
        loop {
            let received = receive(link, copy, &dest);
            self.report_scrub(copy);
            let Received::Prepared(round) = received? else { continue };
            if round.volume() != head.volume() {
                return Err(ended("a round of another volume"));
            }
            let prepared = Prepared::new(&self.node, &self.slot, primary, round);
            commit_round(link, copy, move |copied_at| prepared.commit(copied_at))?;
            self.report_scrub(copy);
            if !head.is_extended {
                self.scrub_alone(copy)?;
            }
        }
    }

    /// Scrubs for a primary of an earlier release, which repairs damage on its next stream.
    fn scrub_alone(&self, copy: &mut Replica) -> io::Result<()> {
        let began = Instant::now();
        while !copy.check_alone(CHECK_BYTES)?
            && copy.checksums().verified_at().is_none()
            && began.elapsed() < TICK / 2
        {}
        self.report_scrub(copy);
        match copy.checksums().damaged_blocks() {
            0 => Ok(()),
            _ => Err(ended("the copy is damaged")),
        }
    }

    pub(crate) fn report_scrub(&self, copy: &Replica) {
        let damaged = copy.checksums().damaged_blocks();
        let mut status = self.slot.status();
        status.verified_at = copy.checksums().verified_at();
        let before = std::mem::replace(&mut status.damaged_blocks, damaged);
        drop(status);
        if damaged > 0 && before == 0 {
            let volume = &self.slot.name;
            tracing::error!(
                volume,
                blocks = damaged,
                "the copy is damaged; check this node's disk"
            );
        }
        if damaged != before {
            self.node.publish();
        }
    }
}

/// Leaves most of the primary's lease for checking the copy.
const SUSPICIOUS_SILENCE: Millis = Millis::from_secs(6);

const CHECK_BEFORE_BUILD: Duration = Duration::from_secs(3);

/// This much is scrubbed between two checks of the order.
pub(crate) const CHECK_BYTES: u64 = 16 * 1024 * 1024;

const GREETING_LIMIT: Duration = Duration::from_secs(5);

/// A greeting includes all labels of the volume.
const GREETING_BYTES_MAX: u32 = 1024 * 1024;

/// The primary sends a request every second, and gives up on a stream long before this.
const QUESTION_LIMIT: Duration = Duration::from_secs(30);
