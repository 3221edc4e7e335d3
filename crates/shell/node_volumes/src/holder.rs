//! The duty of the node that holds a volume's copy.
//!
//! Owns: whose streams are taken, and the answers to the home. Does not know: the copy's files.
//! Invariant: the word is given, and the report renewed, before the home hears of anything.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use copy::frame::{Frame, Head};
use copy::{Replica, receive_round, welcome};
use ports::peers::PeerStream;
use ports::volumes::Word;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{mpsc, watch};
use types::{NodeId, ReplicaState, VolumeId};

use crate::duty::Duty;
use crate::link::{Link, ended, within};
use crate::slot::Found;
use crate::{Node, lock, now};

/// A stream of rounds, after its first frame.
pub(crate) struct Arrived {
    home: NodeId,
    head: Head,
    stream: PeerStream,
    breaks: watch::Receiver<()>,
}

/// Answers the questions of a stream, or hands its rounds to the volume's loop.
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
    /// Returns when the duty is over.
    pub(crate) async fn be_holder(&self, streams: &mut mpsc::Receiver<Arrived>) {
        self.slot.status().word = Word::new(now());
        if self.slot.status().found.is_none() {
            self.slot.set_found(self.volume.generation, ReplicaState::Partial);
        }
        self.node.publish();
        while let Ok(Some(arrived)) = self.during(streams.recv()).await {
            match self.blocking(|duty| duty.take_rounds(arrived)).await {
                Err(error) if error.kind() != io::ErrorKind::ConnectionAborted => {
                    self.complain(&io::Error::other(format!("the copy: {error}"))).await;
                }
                _ => {}
            }
        }
    }

    fn take_rounds(&self, Arrived { home, head, stream, breaks }: Arrived) -> io::Result<()> {
        let give_word = || self.slot.give_word(self.node.id, home, head.generation);
        let volume = |head: &Head| Head { seed: 0, round: 0, moment_ms: 0, ..head.clone() };
        give_word()?;
        let dir = self.node.copy_dir(self.slot.id);
        if Replica::peek(&dir)?.is_some_and(|own| own.created_at_ms != head.created_at_ms) {
            // Rounds of the new volume would wipe out the last that is left of the old one.
            self.keep_copy("was the copy of a volume that has been made anew")?;
            self.slot.set_found(head.generation, ReplicaState::Partial);
        }
        let (mut link, mut copy) = (Link::new(stream, self, breaks), Replica::open(&dir, &head)?);
        let mut taken = welcome(&mut link, &mut copy, &head);
        while taken.is_ok() {
            taken = receive_round(&mut link, &mut copy, |copy, round, copied_at| {
                if volume(round) != volume(&head) || head.name != self.slot.name {
                    return Err(ended("a round of another volume"));
                }
                give_word()?;
                copy.commit()?;
                let mut status = self.slot.status();
                status.found = Some(Found::copy(&head.name, round));
                (status.copied_at, status.problem) = (copied_at, None);
                drop(status);
                self.node.publish();
                give_word()
            });
        }
        if taken.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull) {
            copy.abandon()?;
        }
        taken
    }
}

const GREETING_LIMIT: Duration = Duration::from_secs(5);

/// With all labels of the volume.
const GREETING_BYTES_MAX: u32 = 1024 * 1024;

/// The home asks each second, and gives a stream up long before this.
const QUESTION_LIMIT: Duration = Duration::from_secs(30);
