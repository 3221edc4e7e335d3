//! The primary's end of a stream of syncs.
//!
//! A stream begins with a greeting, in which the standby either resumes or reports the hashes of
//! all it has. Each sync is then data, the tree, and a commit.

use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use safefs::Root;
use types::NodeId;
use types::lineage::Lineage;

use crate::blocks::BLOCK;
use crate::frame::{BlockData, CopyState, Frame, SyncHeader, TreePatch};
use crate::listing::identity;
use crate::sync_pass::now;
use crate::verify::Verification;
use crate::{
    DirectoryWriters, FileTree, GroupSyncError, Scanner, SyncStats, capture_together, invalid_data,
    sync_counter,
};

/// Sends one directory to a standby. It outlives its streams, so that a new stream can resume
/// without reading everything.
#[derive(Debug)]
pub struct ReplicationSender {
    pub scanner: Scanner,
    /// The node that the directory's lineage counts the syncs for.
    pub standby: Option<NodeId>,
    /// Only one sender of a directory may advance its sync counter.
    pub counts_syncs: bool,
    head: SyncHeader,
    /// The standby has exactly the scanner's tree and hashes.
    pub(crate) is_confirmed: bool,
    /// The tree of the last sync on the present stream.
    base: Option<Arc<FileTree>>,
    pub(crate) verification: Verification,
}

impl ReplicationSender {
    #[must_use]
    pub fn new(dir: PathBuf) -> Self {
        Self {
            scanner: Scanner::new(dir),
            standby: None,
            counts_syncs: true,
            head: SyncHeader::default(),
            is_confirmed: false,
            base: None,
            verification: Verification::default(),
        }
    }

    /// Has the next greeting compare all data on both sides instead of resuming.
    pub fn start_over(&mut self) {
        self.head.round = 0;
        self.is_confirmed = false;
    }

    /// Begins a stream.
    pub fn greet<L: Read + Write>(&mut self, link: &mut L, volume: SyncHeader) -> io::Result<()> {
        let directory = identity(&self.scanner.dir.metadata()?);
        if directory != self.head.directory {
            self.start_over();
        }
        let seed = self.scanner.seed;
        self.head =
            SyncHeader { seed, round: self.head.round, is_extended: true, directory, ..volume };
        self.head.progress = sync_counter::read(&self.scanner.dir);
        self.head.lineage = sync_counter::read_lineage(&self.scanner.dir).to_bytes();
        self.base = None;
        let Frame::Offer(offer) = exchange_frames(link, &Frame::Rounds(self.head.clone()))? else {
            return Err(unexpected_frame());
        };
        if !offer.can_resume || !offer.is_verified {
            self.verification.restart();
        }
        if offer.can_resume {
            self.scanner.resend_unconfirmed();
            return Ok(());
        }
        self.start_over();
        self.scanner.reset();
        self.head.seed = self.scanner.seed;
        if offer.wants_names {
            let root = Root::open(&self.scanner.dir)?;
            self.scanner.listing.refresh(&root, false, &mut || link.flush())?;
            let tree = self.scanner.listing.tree()?;
            Frame::Names(CopyState { head: self.head.clone(), tree }).write(link)?;
        }
        let mut frame = exchange_frames(link, &Frame::Seed(self.head.seed))?;
        let mut reported = 0;
        while let Frame::Hashes(next) = &frame {
            self.scanner.add_receiver_hashes(next.object, &next.hashes, &mut reported)?;
            frame = Frame::read(link)?;
        }
        expect_done(&frame)
    }

    /// Returns once the standby has the sync on disk. After any error except `ResourceBusy`, the
    /// stream is unusable.
    pub fn sync<L: Read + Write>(
        &mut self,
        link: &mut L,
        writers: &mut dyn DirectoryWriters,
    ) -> io::Result<SyncStats> {
        Ok(sync_together(&mut [self], &mut [link], writers)?[0])
    }

    /// Reads the whole directory, and returns `true` if the standby has confirmed every name and
    /// byte of it. An error from `proceed` aborts the work.
    pub fn has_sent_all(&mut self, proceed: &dyn Fn() -> io::Result<()>) -> io::Result<bool> {
        Ok(self.is_confirmed && self.scanner.is_all_confirmed(proceed)?)
    }

    /// Turns the directory, which has been renamed to `source`, into a standby's copy in `dest`.
    /// The copy takes over its files, so `source` must be deleted afterwards. It is accurate only
    /// if [`Self::has_sent_all`] returned `true`.
    pub fn into_copy(self, source: &Path, dest: &Path) -> io::Result<()> {
        let head = SyncHeader { seed: 0, group_sync: 0, group: Vec::new(), ..self.head };
        crate::reuse::adopt(
            CopyState { head, tree: FileTree::clone(&self.scanner.tree) },
            source,
            dest,
        )
    }

    fn count_sync(&mut self) {
        if !self.counts_syncs {
            return;
        }
        let dir = &self.scanner.dir;
        self.head.progress = sync_counter::advance(dir, self.head.progress);

        let Some(standby) = self.standby else { return };
        let mut lineage = Lineage::from_bytes(&self.head.lineage);
        lineage.advance(self.head.tenure(), standby);
        // A copy that is ahead of the disk would look like a rollback.
        if sync_counter::write_lineage(dir, &lineage).is_ok() {
            self.head.lineage = lineage.to_bytes();
        }
    }

    fn end_frame(&self, head: &SyncHeader) -> io::Result<Frame> {
        if self.scanner.listing.identity != head.directory {
            // The standby has to see this in a greeting, where it can retain its copy.
            let problem = "the volume's directory has been replaced";
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, problem));
        }
        let tree = self.scanner.tree();
        let base = self.base.as_ref();
        Ok(match base.and_then(|base| TreePatch::between(base, tree, head.clone())) {
            Some(patch) => Frame::Patch(patch),
            None => Frame::End(CopyState { head: head.clone(), tree: tree.clone() }),
        })
    }
}

/// Syncs a group of volumes to one standby, each on its own stream, with one freeze. The standby
/// commits all of them or none. After an error other than `ResourceBusy` all streams are useless.
pub fn sync_together<L: Read + Write>(
    senders: &mut [&mut ReplicationSender],
    links: &mut [&mut L],
    writers: &mut dyn DirectoryWriters,
) -> Result<Vec<SyncStats>, GroupSyncError> {
    let were_confirmed: Vec<bool> =
        senders.iter_mut().map(|sender| std::mem::take(&mut sender.is_confirmed)).collect();
    let mut scanners: Vec<_> = senders.iter_mut().map(|sender| &mut sender.scanner).collect();
    let mut stats = capture_together(&mut scanners, writers, &mut |member, id, at, bytes| {
        send_blocks(links[member], id, at, bytes)
    })?;
    let Some(&SyncStats { frozen_at, moment, .. }) = stats.first() else { return Ok(stats) };
    let mut shared = SyncHeader { moment_ms: moment.0, ..SyncHeader::default() };
    if senders.len() > 1 {
        shared.group = senders.iter().map(|sender| sender.head.id.clone()).collect();
        shared.group_sync = RandomState::new().hash_one(moment.0).max(1);
    }
    for (member, sender) in senders.iter_mut().enumerate() {
        let is_same_tree =
            sender.base.as_ref().is_some_and(|base| Arc::ptr_eq(base, &sender.scanner.tree));
        // Without a confirmed sync, a failed one may have sent the changes.
        let own = &mut stats[member];
        own.has_changes = own.bytes > 0 || !is_same_tree || !were_confirmed[member];
        if own.has_changes {
            sender.count_sync();
        }
        let head = SyncHeader {
            round: sender.head.round + 1,
            moment_ms: shared.moment_ms,
            group_sync: shared.group_sync,
            group: shared.group.clone(),
            ..sender.head.clone()
        };
        let reported = sender.end_frame(&head).and_then(|end| send_frame(links[member], &end));
        reported.map_err(GroupSyncError::in_member(member))?;
    }
    await_all(links)?;
    // In a frame of its own, which waits behind no data.
    let commit = Frame::Commit(now().0 - frozen_at.0);
    links.iter_mut().try_for_each(|link| send_frame(*link, &commit))?;
    await_all(links)?;
    for sender in senders {
        sender.verification.note_sent(sender.scanner.confirm());
        sender.head.round += 1;
        sender.head.moment_ms = moment.0;
        sender.base = Some(Arc::clone(&sender.scanner.tree));
        sender.is_confirmed = true;
    }
    Ok(stats)
}

fn await_all<L: Read>(links: &mut [&mut L]) -> Result<(), GroupSyncError> {
    for (member, link) in links.iter_mut().enumerate() {
        Frame::read(*link)
            .and_then(|frame| expect_done(&frame))
            .map_err(GroupSyncError::in_member(member))?;
    }
    Ok(())
}

/// Sends blocks of zeros as a length, and the standby makes holes of them.
fn send_blocks(
    link: &mut dyn Write,
    object: u64,
    mut offset: u64,
    mut rest: &[u8],
) -> io::Result<()> {
    let is_zero = |block: &[u8]| *block == [0; BLOCK];
    while let Some(is_hole) = rest.chunks(BLOCK).next().map(is_zero) {
        let alike = rest.chunks(BLOCK).take_while(|block| is_zero(block) == is_hole);
        let (run, after) = rest.split_at(alike.map(<[u8]>::len).sum());
        let (bytes, zeros) =
            if is_hole { (Vec::new(), run.len() as u32) } else { (run.to_vec(), 0) };
        Frame::Data(BlockData { object, offset, bytes, zeros }).write(link)?;
        offset += run.len() as u64;
        rest = after;
    }
    Ok(())
}

pub(crate) fn send_frame(link: &mut dyn Write, frame: &Frame) -> io::Result<()> {
    frame.write(link)?;
    link.flush()
}

pub(crate) fn exchange_frames<L: Read + Write>(link: &mut L, frame: &Frame) -> io::Result<Frame> {
    send_frame(link, frame)?;
    Frame::read(link)
}

pub(crate) fn expect_done(frame: &Frame) -> io::Result<()> {
    matches!(frame, Frame::Done(())).then_some(()).ok_or_else(unexpected_frame)
}

pub(crate) fn unexpected_frame() -> io::Error {
    invalid_data("received a frame out of order")
}
