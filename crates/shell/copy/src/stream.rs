//! Both ends of a stream of rounds.
//!
//! Owns: the order of frames. Does not know: what carries them; who may send.
//! Invariant: the holder never takes its copy for younger than it is. It adds up durations, and
//! compares no clocks.

use std::io::{self, Read, Write};
use std::path::PathBuf;

use base::Millis;

use crate::frame::{Data, Frame, Head, State};
use crate::round::now;
use crate::{BLOCK_BYTES, Replica, Round, Scanner, Writers, bad};

/// The home's end. It outlives its streams, so that a new one goes on without reading everything.
#[derive(Debug)]
pub struct Sender {
    pub scanner: Scanner,
    head: Head,
    /// The scanner's tree is that of the holder.
    is_confirmed: bool,
}

impl Sender {
    #[must_use]
    pub fn new(folder: PathBuf) -> Self {
        Self { scanner: Scanner::new(folder), head: Head::default(), is_confirmed: false }
    }

    /// Begins a stream.
    pub fn greet<L: Read + Write>(&mut self, link: &mut L, volume: Head) -> io::Result<()> {
        self.head = Head { seed: self.scanner.seed, round: self.head.round, ..volume };
        if ask(link, &Frame::Rounds(self.head.clone()))? == Frame::Welcome(true) {
            self.scanner.take_back();
            return Ok(());
        }
        self.scanner.reset();
        (self.head.seed, self.head.round, self.is_confirmed) = (self.scanner.seed, 0, false);
        let (mut frame, mut told) = (ask(link, &Frame::Seed(self.head.seed))?, 0);
        while let Frame::Hashes(next) = &frame {
            self.scanner.learn(next.object, &next.hashes, &mut told)?;
            frame = Frame::read(link)?;
        }
        done(&frame)
    }

    /// Returns when the holder has the round on its disk. After an error other than `ResourceBusy`
    /// the stream is of no more use.
    pub fn round<L: Read + Write>(
        &mut self,
        link: &mut L,
        writers: &mut dyn Writers,
    ) -> io::Result<Round> {
        self.is_confirmed = false;
        let round = self.scanner.round(writers, &mut |id, at, bytes| send(link, id, at, bytes))?;
        let head =
            Head { round: self.head.round + 1, moment_ms: round.moment.0, ..self.head.clone() };
        done(&ask(link, &Frame::End(State { head, tree: self.scanner.tree().clone() }))?)?;
        // In a frame of its own, which waits behind no data.
        done(&ask(link, &Frame::Commit(now().0 - round.frozen_at.0))?)?;
        self.scanner.confirm();
        (self.head.round, self.is_confirmed) = (self.head.round + 1, true);
        Ok(round)
    }

    /// Reads the whole folder; `true` if the holder has confirmed every name and byte of it. An
    /// error of `proceed` ends the work.
    pub fn has_sent_all(&mut self, proceed: &dyn Fn() -> io::Result<()>) -> io::Result<bool> {
        Ok(self.is_confirmed && self.scanner.is_all_confirmed(proceed)?)
    }
}

/// Blocks of zeros travel as a number, and become holes.
fn send(link: &mut dyn Write, object: u64, mut offset: u64, mut rest: &[u8]) -> io::Result<()> {
    const BLOCK: usize = BLOCK_BYTES as usize;
    let is_zero = |block: &[u8]| *block == [0; BLOCK];
    while let Some(is_hole) = rest.chunks(BLOCK).next().map(is_zero) {
        let alike = rest.chunks(BLOCK).take_while(|block| is_zero(block) == is_hole);
        let (run, after) = rest.split_at(alike.map(<[u8]>::len).sum());
        let (bytes, zeros) =
            if is_hole { (Vec::new(), run.len() as u32) } else { (run.to_vec(), 0) };
        Frame::Data(Data { object, offset, bytes, zeros }).write(link)?;
        (offset, rest) = (offset + run.len() as u64, after);
    }
    Ok(())
}

/// Answers the frame that began a stream.
pub fn welcome<L: Read + Write>(link: &mut L, copy: &mut Replica, head: &Head) -> io::Result<()> {
    let own = copy.head();
    if head.round > 0 && own.seed == head.seed && own.round >= head.round {
        return tell(link, &Frame::Welcome(true));
    }
    let Frame::Seed(seed) = ask(link, &Frame::Welcome(false))? else { return Err(out_of_turn()) };
    copy.hash_all(seed, &mut |hashes| Frame::Hashes(hashes).write(link))?;
    tell(link, &Frame::Done(()))
}

/// Takes one round. `accept` has to call [`Replica::commit`], or refuse; it gets the round's moment
/// by this host's `CLOCK_BOOTTIME`, unless that was before the host began.
pub fn receive_round<L: Read + Write>(
    link: &mut L,
    copy: &mut Replica,
    accept: impl FnOnce(&mut Replica, &Head, Option<Millis>) -> io::Result<()>,
) -> io::Result<()> {
    let state = loop {
        match Frame::read(link)? {
            Frame::Data(data) => copy.add(data)?,
            Frame::End(state) => break state,
            _ => return Err(out_of_turn()),
        }
    };
    copy.prepare(&state)?;
    let asked = now();
    let Frame::Commit(age) = ask(link, &Frame::Done(()))? else { return Err(out_of_turn()) };
    accept(copy, &state.head, asked.0.checked_sub(age).map(Millis))?;
    let told = tell(link, &Frame::Done(()));
    copy.apply().and(told)
}

fn tell(link: &mut dyn Write, frame: &Frame) -> io::Result<()> {
    frame.write(link)?;
    link.flush()
}

fn ask<L: Read + Write>(link: &mut L, frame: &Frame) -> io::Result<Frame> {
    tell(link, frame)?;
    Frame::read(link)
}

fn done(frame: &Frame) -> io::Result<()> {
    matches!(frame, Frame::Done(())).then_some(()).ok_or_else(out_of_turn)
}

fn out_of_turn() -> io::Error {
    bad("a frame out of turn")
}
