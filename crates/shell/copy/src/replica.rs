//! A copy on the holder's disk.
//!
//! Owns: `objects/NUMBER`, a file for each inode of the source; `state`, with the tree; and the
//! round that is under way: its `journal`, and its state as `prepared`, then `committed`.
//! Does not know: streams; who may open the copy.
//! Invariant: an object that the state names is written only from the journal of a committed
//! round, and doing that twice does no harm. New objects are written at once.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use prost::Message;

use crate::frame::{Data, Frame, Hashes, Head, State};
use crate::scan::hashes;
use crate::tree::sync;
use crate::{BLOCK_BYTES, FOLDER_BYTES_MAX, PIECE_BYTES, Tree, bad};

/// The copy in one directory, which has one user at a time.
#[derive(Debug)]
pub struct Replica {
    dir: PathBuf,
    state: State,
    /// Of the objects that the state names.
    sizes: BTreeMap<u64, u64>,
    journal: Option<BufWriter<File>>,
    journal_bytes: u64,
    /// The object that was written last.
    current: Option<(u64, File)>,
    /// Bytes until the next look at the disk.
    room: u64,
}

impl Replica {
    /// Names the copy in `dir`, if there is one. It is whole if its round is not zero.
    pub fn peek(dir: &Path) -> io::Result<Option<Head>> {
        let state = match read_state(&dir.join(COMMITTED))? {
            None => read_state(&dir.join(STATE))?,
            committed => committed,
        };
        Ok(state.map(|state| state.head))
    }

    /// Opens the copy in `dir`, and finishes its last round. Without one it begins one of `volume`.
    pub fn open(dir: &Path, volume: &Head) -> io::Result<Self> {
        let state = match read_state(&dir.join(STATE))? {
            Some(state) => state,
            None => {
                fs::DirBuilder::new().recursive(true).mode(0o700).create(dir.join(OBJECTS))?;
                let state =
                    State { head: Head { round: 0, ..volume.clone() }, tree: Tree::default() };
                shim::files::write_atomic(&dir.join(STATE), &state.encode_to_vec())?;
                sync(&dir.ancestors().skip(1).take(3).map(Path::to_owned).collect::<Vec<_>>())?;
                state
            }
        };
        let (dir, sizes) = (dir.to_owned(), state.tree.sizes());
        let mut copy =
            Self { dir, state, sizes, journal: None, journal_bytes: 0, current: None, room: 0 };
        copy.apply()?;
        Ok(copy)
    }

    #[must_use]
    pub fn head(&self) -> &Head {
        &self.state.head
    }

    /// Makes the prepared round count, also after a power cut.
    pub fn commit(&mut self) -> io::Result<()> {
        self.rename(PREPARED, COMMITTED)
    }

    /// Makes the folder of the last whole round. It shares its files with the copy, which must take
    /// no round once the folder is used.
    pub fn build(self, dest: &Path) -> io::Result<()> {
        safefs::remove(dest)?;
        self.state.tree.build(&self.dir.join(OBJECTS), dest)
    }

    /// Gives back the room of a round that did not end.
    pub fn abandon(mut self) -> io::Result<()> {
        self.apply()?;
        self.remove_strays()
    }

    /// Also of objects that a round has left which did not end: a first copy goes on where it was.
    pub(crate) fn hash_all(
        &self,
        seed: u64,
        tell: &mut dyn FnMut(Hashes) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut piece = Vec::with_capacity(PIECE_BYTES as usize);
        for object in self.stored()? {
            let file = File::open(self.path(object))?;
            while (&file).take(PIECE_BYTES).read_to_end(&mut piece)? > 0 {
                tell(Hashes { object, hashes: hashes(seed, &piece).collect() })?;
                piece.clear();
            }
        }
        Ok(())
    }

    pub(crate) fn add(&mut self, data: Data) -> io::Result<()> {
        let length = data.bytes.len() as u64;
        if data.offset > FOLDER_BYTES_MAX || length + u64::from(data.zeros) > PIECE_BYTES {
            return Err(bad("data beyond the end of any file"));
        }
        if self.room < length + BLOCK_BYTES {
            // Applying the journal may take as much again.
            let free = free_bytes(&self.dir)?.saturating_sub(self.journal_bytes);
            self.room = (free / 2).min(16 * PIECE_BYTES);
        }
        self.room = self.room.checked_sub(length + BLOCK_BYTES).ok_or(Errno::ENOSPC)?;
        if !self.sizes.contains_key(&data.object) {
            return self.write(&data);
        }
        self.journal_bytes += length;
        Frame::Data(data).write(self.journal()?)
    }

    /// Brings everything of a round to the disk.
    pub(crate) fn prepare(&mut self, state: &State) -> io::Result<()> {
        state.tree.check()?;
        let mut written = [JOURNAL, PREPARED].map(|name| self.dir.join(name)).to_vec();
        for (object, size) in state.tree.sizes() {
            if size > FOLDER_BYTES_MAX {
                return Err(bad(format!("a file of {size} bytes")));
            }
            if !self.sizes.contains_key(&object) {
                self.file(object)?.set_len(size)?;
                written.push(self.path(object));
            }
        }
        self.journal()?.flush()?;
        fs::write(self.dir.join(PREPARED), state.encode_to_vec())?;
        written.extend([self.dir.join(OBJECTS), self.dir.clone()]);
        sync(&written)
    }

    /// Works in the journal if its round is committed, and removes it.
    pub(crate) fn apply(&mut self) -> io::Result<()> {
        (self.journal, self.journal_bytes) = (None, 0);
        let path = self.dir.join(JOURNAL);
        if let Some(state) = read_state(&self.dir.join(COMMITTED))? {
            let mut journal = BufReader::with_capacity(BUFFER_BYTES, File::open(&path)?);
            let (sizes, mut touched, mut written) =
                (state.tree.sizes(), BTreeSet::new(), Vec::new());
            while !journal.fill_buf()?.is_empty() {
                let Frame::Data(data) = Frame::read(&mut journal)? else {
                    return Err(bad("the journal is damaged"));
                };
                touched.insert(data.object);
                self.write(&data)?;
            }
            for (object, size) in &sizes {
                if touched.contains(object) || self.sizes.get(object).is_some_and(|old| old != size)
                {
                    self.file(*object)?.set_len(*size)?;
                    written.push(self.path(*object));
                }
            }
            sync(&written)?;
            self.rename(COMMITTED, STATE)?;
            (self.state, self.sizes) = (state, sizes);
            self.remove_strays()?;
        }
        if path.exists() { fs::remove_file(path) } else { Ok(()) }
    }

    fn remove_strays(&mut self) -> io::Result<()> {
        self.current = None;
        let mut strays = self.stored()?.into_iter().filter(|id| !self.sizes.contains_key(id));
        strays.try_for_each(|object| fs::remove_file(self.path(object)))
    }

    fn stored(&self) -> io::Result<Vec<u64>> {
        let number = |file: fs::DirEntry| file.file_name().to_str()?.parse().ok();
        fs::read_dir(self.dir.join(OBJECTS))?
            .filter_map(|file| file.map(number).transpose())
            .collect()
    }

    fn write(&mut self, data: &Data) -> io::Result<()> {
        let file = self.file(data.object)?;
        if data.zeros == 0 {
            return file.write_all_at(&data.bytes, data.offset);
        }
        let hole = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        match fallocate(file, hole, data.offset.cast_signed(), data.zeros.into()) {
            Err(Errno::EOPNOTSUPP) => file.write_all_at(&vec![0; data.zeros as usize], data.offset),
            punched => Ok(punched?),
        }
    }

    fn file(&mut self, object: u64) -> io::Result<&File> {
        let file = match self.current.take() {
            Some((last, file)) if last == object => file,
            _ => {
                File::options().write(true).create(true).truncate(false).open(self.path(object))?
            }
        };
        Ok(&self.current.insert((object, file)).1)
    }

    fn journal(&mut self) -> io::Result<&mut BufWriter<File>> {
        let journal = match self.journal.take() {
            Some(journal) => journal,
            None => {
                BufWriter::with_capacity(BUFFER_BYTES, File::create_new(self.dir.join(JOURNAL))?)
            }
        };
        Ok(self.journal.insert(journal))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.dir.join(from), self.dir.join(to))?;
        File::open(&self.dir)?.sync_all()
    }

    fn path(&self, object: u64) -> PathBuf {
        self.dir.join(OBJECTS).join(object.to_string())
    }
}

/// Bytes that copies may take of a disk. Its last twentieth, up to 256 MiB, is for the node's own
/// records.
pub fn free_bytes(dir: &Path) -> io::Result<u64> {
    let disk = nix::sys::statvfs::statvfs(dir)?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size());
    Ok(bytes(disk.blocks_available()).saturating_sub(bytes(disk.blocks() / 20).min(256 << 20)))
}

fn read_state(path: &Path) -> io::Result<Option<State>> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        bytes => Ok(Some(State::decode(&bytes?[..])?)),
    }
}

const OBJECTS: &str = "objects";
const STATE: &str = "state";
const JOURNAL: &str = "journal";
const PREPARED: &str = "prepared";
const COMMITTED: &str = "committed";

const BUFFER_BYTES: usize = 256 * 1024;
