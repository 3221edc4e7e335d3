//! Stores a tar archive without its file contents, so that it can be reproduced byte for byte from
//! the unpacked layer.
//!
//! This is the idea of Docker's tar-split. An outline is a zstd stream of records, each holding
//! either literal bytes or the name of a file. It is only a hint: a reproduced archive is used only
//! if its digest matches.

use std::cell::RefCell;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use nix::fcntl::OFlag;
use nix::sys::stat::{SFlag, fstat};
use safefs::Root;

use crate::metadata::{fd_path, kind};

/// Writes the outline of an archive while the archive is read.
pub(crate) struct OutlineWriter<'a> {
    out: BufWriter<zstd::Encoder<'static, &'a mut dyn Write>>,
    /// The remaining bytes of a file that the outline refers to by name.
    skipped: u64,
    literal: u64,
}

impl<'a> OutlineWriter<'a> {
    pub(crate) fn new(out: &'a mut dyn Write) -> io::Result<Self> {
        Ok(Self { out: BufWriter::new(zstd::Encoder::new(out, 1)?), skipped: 0, literal: 0 })
    }

    /// Notes that the next bytes of the archive are the content of this file.
    pub(crate) fn file(&mut self, path: &Path, length: u64) -> io::Result<()> {
        self.skipped = length;
        self.record(FILE, path.as_os_str().as_bytes())
    }

    pub(crate) fn finish(mut self, digest: &str) -> io::Result<()> {
        self.record(END, digest.as_bytes())?;
        self.out.into_inner().map_err(io::IntoInnerError::into_error)?.finish().map(drop)
    }

    fn observe(&mut self, bytes: &[u8]) -> io::Result<()> {
        let skipped = self.skipped.min(bytes.len() as u64);
        self.skipped -= skipped;
        let rest = &bytes[skipped as usize..];
        self.literal += rest.len() as u64;
        if rest.is_empty() || self.literal > LITERAL_BYTES_MAX {
            return Ok(());
        }
        self.record(LITERAL, rest)
    }

    fn record(&mut self, kind: u8, bytes: &[u8]) -> io::Result<()> {
        self.out.write_all(&[kind])?;
        self.out.write_all(&u32::try_from(bytes.len()).map_err(io::Error::other)?.to_le_bytes())?;
        self.out.write_all(bytes)
    }
}

/// Passes everything that is read to an outline.
pub(crate) struct OutliningReader<'a, 'b, R>(
    pub(crate) R,
    pub(crate) &'a RefCell<OutlineWriter<'b>>,
);

impl<R: Read> Read for OutliningReader<'_, '_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read(buffer)?;
        self.1.borrow_mut().observe(&buffer[..count])?;
        Ok(count)
    }
}

/// Reads the next record into `bytes`, and returns its kind.
fn read_record(records: &mut impl Read, bytes: &mut Vec<u8>) -> io::Result<u8> {
    let mut head = [0; 5];
    records.read_exact(&mut head)?;
    let [record, length @ ..] = head;
    bytes.clear();
    records.take(u32::from_le_bytes(length).into()).read_to_end(bytes)?;
    Ok(record)
}

/// Returns the digest that the archive had when it was unpacked.
pub(crate) fn recorded_digest(outline: &Path) -> io::Result<String> {
    let mut records = BufReader::new(zstd::Decoder::new(File::open(outline)?)?);
    let mut bytes = Vec::new();
    while read_record(&mut records, &mut bytes)? != END {}
    String::from_utf8(bytes).map_err(io::Error::other)
}

/// Reproduces the archive, and returns the digest that the original had.
pub(crate) fn replay(outline: &Path, files: &Path, out: &mut dyn Write) -> io::Result<String> {
    let mut records = BufReader::new(zstd::Decoder::new(File::open(outline)?)?);
    let root = Root::open(files)?;
    let mut bytes = Vec::new();
    loop {
        match read_record(&mut records, &mut bytes)? {
            LITERAL => out.write_all(&bytes)?,
            FILE => {
                let path = Path::new(OsStr::from_bytes(&bytes));
                let fd = root.open_no_symlinks(path, OFlag::O_PATH | OFlag::O_NOFOLLOW)?;
                // A later entry may have put a device or a pipe in its place.
                if kind(&fstat(&fd)?) != SFlag::S_IFREG {
                    return Err(io::ErrorKind::InvalidData.into());
                }
                io::copy(&mut File::open(fd_path(&fd))?, out)?;
            }
            END => return String::from_utf8(bytes).map_err(io::Error::other),
            _ => return Err(io::ErrorKind::InvalidData.into()),
        }
    }
}

/// The name of the outline, next to the directory with the layer's files.
pub(crate) const OUTLINE_FILE: &str = "outline";

const LITERAL: u8 = 0;
const FILE: u8 = 1;
const END: u8 = 2;

/// Enough for the headers of 300,000 files. Sparse files count too, since they would otherwise be
/// stored twice.
const LITERAL_BYTES_MAX: u64 = 256 * 1024 * 1024;
