//! The standby's end of a stream of syncs.
//!
//! The standby never underestimates the age of its copy. It adds up durations instead of comparing
//! clocks.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use base::Millis;

use crate::frame::{Frame, Offer, SyncHeader};
use crate::stream::{exchange_frames, send_frame, unexpected_frame};
use crate::sync_pass::now;
use crate::{Replica, invalid_data};

/// Data on the standby's node that may save the primary from sending everything.
#[derive(Clone, Copy, Debug)]
pub struct ReusableData<'a> {
    /// Directories with earlier versions of the volume, best first. They are only read.
    pub directories: &'a [PathBuf],
    /// An unused path on the copy's file system, where nothing outlives a crash.
    pub scratch: &'a Path,
}

/// What [`handle_request`] has done.
#[derive(Clone, Debug)]
pub enum HandledRequest {
    /// This sync is on disk, and [`commit_sync`] has to follow.
    Prepared(SyncHeader),
    Checked,
    Built,
}

/// Responds to the greeting that began a stream.
pub fn answer_greeting<L: Read + Write>(
    link: &mut L,
    copy: &mut Replica,
    head: &SyncHeader,
    reusable: ReusableData<'_>,
) -> io::Result<()> {
    let own = copy.head();
    let can_resume = head.round > 0
        && own.seed == head.seed
        && own.round >= head.round
        && copy.damage.blocks() == 0;
    let wants_names = match own.round {
        0 => !reusable.directories.is_empty(),
        _ => !copy.has_numbers_of(head),
    };
    let is_verified = copy.checksums.verified_at().is_some();
    let response = Frame::Offer(Offer { can_resume, wants_names, is_verified });
    if can_resume {
        copy.checksums.use_seed(head.seed);
        return send_frame(link, &response);
    }
    let mut frame = exchange_frames(link, &response)?;
    if let Frame::Names(names) = &frame {
        names.tree.validate()?;
        copy.check_same_directory(head, Some(&names.tree))?;
        copy.reuse(&names.tree, reusable, &mut || link.flush())?;
        frame = Frame::read(link)?;
    }
    let Frame::Seed(seed) = frame else { return Err(unexpected_frame()) };
    copy.hash_all(seed, &mut |hashes| Frame::Hashes(hashes).write(link))?;
    send_frame(link, &Frame::Done(()))
}

/// Handles the primary's next request. A request to build the directory builds it at `dest`.
pub fn handle_request<L: Read + Write>(
    link: &mut L,
    copy: &mut Replica,
    dest: &Path,
) -> io::Result<HandledRequest> {
    let state = loop {
        match Frame::read(link)? {
            Frame::Data(data) => copy.add(data)?,
            Frame::End(state) => break state,
            Frame::Patch(patch) => break patch.apply(&copy.state.tree)?,
            Frame::Check(check) => {
                let damage = copy.check(&check)?;
                return send_frame(link, &Frame::Damage(damage)).map(|()| HandledRequest::Checked);
            }
            Frame::Build(()) => {
                copy.build(dest)?;
                return send_frame(link, &Frame::Done(())).map(|()| HandledRequest::Built);
            }
            _ => return Err(unexpected_frame()),
        }
    };
    let head = state.head.clone();
    copy.check_same_directory(&head, Some(&state.tree))?;
    copy.discard_directory(dest)?;
    copy.prepare(state)?;
    Ok(HandledRequest::Prepared(head))
}

/// Finishes a prepared sync. `accept` has to call [`Replica::commit`], or refuse. It gets the
/// sync's moment by this host's `CLOCK_BOOTTIME`, unless that was before the host booted.
pub fn commit_sync<L: Read + Write>(
    link: &mut L,
    copy: &mut Replica,
    accept: impl FnOnce(Option<Millis>) -> io::Result<()>,
) -> io::Result<()> {
    let requested_at = now();
    let Frame::Commit(age) = exchange_frames(link, &Frame::Done(()))? else {
        return Err(unexpected_frame());
    };
    accept(requested_at.0.checked_sub(age).map(Millis))?;
    let sent = send_frame(link, &Frame::Done(()));
    copy.apply()?;

    // Only a new stream compares the whole copy, so the next sync on this one wouldn't repair it.
    match copy.damage.blocks() {
        0 => sent,
        _ => Err(invalid_data("its journal is damaged; check this node's disk")),
    }
}
