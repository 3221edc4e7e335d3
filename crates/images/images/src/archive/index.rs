//! Finds the files in an image archive without extracting it.
//!
//! Docker does extract it, so a name must lead to the content that it would have on disk: later
//! entries replace earlier ones, however their paths are spelled.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom, Take};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use registry::{DOCUMENT_BYTES_MAX, digest_of};

use super::blob_path;
use crate::error::{ImageError, invalid, io_failed, refused};
use crate::tar::{EntryKind, TarEntry, TarReader, TarSource};
use crate::unpack::clean_path;

/// The positions of the entries in an uncompressed archive.
#[derive(Default)]
pub(super) struct ArchiveIndex {
    path: PathBuf,
    entries: BTreeMap<PathBuf, EntryContent>,
    /// How many bytes have been read into memory.
    document_bytes: Cell<u64>,
}

#[derive(Clone)]
enum EntryContent {
    Bytes {
        offset: u64,
        size: u64,
    },
    /// Old archives link equal layers to each other.
    Symlink(PathBuf),
}

impl ArchiveIndex {
    pub(super) fn read(path: PathBuf) -> io::Result<Self> {
        let mut archive = TarReader::new(BufReader::new(File::open(&path)?));
        let mut index = Self { path, ..Self::default() };
        while let Some(entry) = archive.next()? {
            if index.entries.len() >= ENTRIES_MAX {
                return Err(io::Error::other(format!("more than {ENTRIES_MAX} entries")));
            }
            index.add(&entry, archive.content_position(&entry))?;
        }
        Ok(index)
    }

    fn add(&mut self, entry: &TarEntry, offset: Option<u64>) -> io::Result<()> {
        let path = self.resolve_parents(Path::new(OsStr::from_bytes(&entry.path)))?;
        if entry.kind == EntryKind::Directory || path.file_name().is_none() {
            self.entries.remove(&path);
            return Ok(());
        }

        // Any other entry replaces a directory with everything in it.
        let later = self.entries.range(path.clone()..).map(|(other, _)| other.clone());
        for replaced in Vec::from_iter(later.take_while(|other| other.starts_with(&path))) {
            self.entries.remove(&replaced);
        }

        let target = Path::new(OsStr::from_bytes(&entry.target));
        safefs::check_path(target)?;
        let size = entry.stored;
        let content = match entry.kind {
            EntryKind::File => offset.map(|offset| EntryContent::Bytes { offset, size }),
            EntryKind::Symlink => Some(EntryContent::Symlink(target.to_owned())),
            EntryKind::HardLink => self.entries.get(&self.resolve_parents(target)?).cloned(),
            _ => None,
        };
        self.entries.extend(content.map(|content| (path, content)));
        Ok(())
    }

    fn resolve_parents(&self, written: &Path) -> io::Result<PathBuf> {
        let path = clean_path(written)?;
        let parent = self.resolve(path.parent().unwrap_or(&path))?;
        Ok(parent.join(path.file_name().unwrap_or_default()))
    }

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        safefs::resolve(path, |path| match self.entries.get(path) {
            Some(EntryContent::Symlink(target)) => Ok(Some(target.clone())),
            _ => Ok(None),
        })
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.locate(name).is_some()
    }

    fn locate(&self, name: &str) -> Option<(u64, u64)> {
        let path = clean_path(Path::new(name)).and_then(|path| self.resolve(&path)).ok()?;
        match self.entries.get(&path)? {
            EntryContent::Bytes { offset, size } => Some((*offset, *size)),
            EntryContent::Symlink(_) => None,
        }
    }

    pub(super) fn size(&self, name: &str) -> Result<u64, ImageError> {
        Ok(self.require(name)?.1)
    }

    fn require(&self, name: &str) -> Result<(u64, u64), ImageError> {
        self.locate(name).ok_or_else(|| invalid("archive", format!("{name} is missing")))
    }

    pub(super) fn reader(&self, name: &str) -> Result<Take<File>, ImageError> {
        let (offset, size) = self.require(name)?;
        let open = || -> io::Result<Take<File>> {
            let mut file = File::open(&self.path)?;
            file.seek(SeekFrom::Start(offset))?;
            Ok(file.take(size))
        };
        open().map_err(io_failed("cannot read the archive", &self.path))
    }

    pub(super) fn document(&self, name: &str) -> Result<Vec<u8>, ImageError> {
        let mut reader = self.reader(name)?;
        if reader.limit() > DOCUMENT_BYTES_MAX {
            return Err(invalid("archive", format!("{name} is larger than {DOCUMENT_BYTES_MAX}")));
        }
        self.document_bytes.set(self.document_bytes.get() + reader.limit());
        if self.document_bytes.get() > ALL_DOCUMENTS_BYTES_MAX {
            let limit = ALL_DOCUMENTS_BYTES_MAX >> 20;
            let problem = format!("its manifests and configurations exceed {limit} MiB");
            return Err(invalid("archive", problem + "; load fewer images at a time"));
        }

        let mut bytes = Vec::new();
        reader.read_to_end(&mut bytes).map_err(io_failed("cannot read the archive", &self.path))?;
        Ok(bytes)
    }

    /// Reads a document by its digest.
    pub(super) fn blob(&self, digest: &str) -> Result<Vec<u8>, ImageError> {
        if !registry::is_digest(digest) {
            return Err(invalid("archive", format!("{digest:?} is not a digest")));
        }
        let bytes = self.document(&blob_path(digest))?;
        let actual = digest_of(&bytes);
        if actual != digest {
            return Err(refused(
                "cannot check the archive",
                format!("digest mismatch: expected {digest}, got {actual}"),
            ));
        }
        Ok(bytes)
    }
}

/// Skips large layers without reading them.
impl TarSource for BufReader<File> {
    fn skip_bytes(&mut self, count: u64) -> io::Result<()> {
        let count = i64::try_from(count).map_err(io::Error::other)?;
        self.seek_relative(count)
    }
}

/// Even an archive of hundreds of images has fewer entries.
const ENTRIES_MAX: usize = 100_000;
/// A small manifest can name the same large document thousands of times.
const ALL_DOCUMENTS_BYTES_MAX: u64 = 128 << 20;

#[cfg(test)]
mod tests {
    use tar::EntryType::{self, Link, Regular, Symlink};
    use tempfile::NamedTempFile;

    use super::*;

    /// The last item of an entry is its content or its link target.
    fn index_of(entries: &[(EntryType, &str, &str)]) -> (ArchiveIndex, NamedTempFile) {
        let mut archive = tar::Builder::new(NamedTempFile::new().unwrap());
        for (kind, path, text) in entries {
            let (content, target) = if *kind == Regular { (*text, "") } else { ("", *text) };
            let names = [("path", path.as_bytes()), ("linkpath", target.as_bytes())];
            archive.append_pax_extensions(names).unwrap();

            let mut header = tar::Header::new_ustar();
            header.set_entry_type(*kind);
            header.set_size(content.len() as u64);
            archive.append_data(&mut header, "entry", content.as_bytes()).unwrap();
        }

        let file = archive.into_inner().unwrap();
        (ArchiveIndex::read(file.path().to_owned()).unwrap(), file)
    }

    #[test]
    fn a_name_in_an_image_archive_has_the_content_that_docker_extracts() {
        for spelling in ["/file", "d/../file", ".//file", "here/file"] {
            let (index, _file) = index_of(&[
                (Symlink, "here", "."),
                (Regular, "file", "old"),
                (Link, "hard", "file"),
                (Regular, spelling, "new"),
            ]);
            assert_eq!(index.document("file").unwrap(), b"new", "{spelling}");
            assert_eq!(index.document("hard").unwrap(), b"old", "{spelling}");
        }
    }

    #[test]
    fn an_image_archive_cannot_name_a_file_of_the_host() {
        let outside = NamedTempFile::new().unwrap();
        let path = outside.path().to_str().unwrap();
        let (index, _file) = index_of(&[(Symlink, "soft", path), (Link, "hard", path)]);
        for name in [path, &format!("../../..{path}"), "soft", "hard"] {
            assert!(index.reader(name).is_err(), "{name}");
        }
    }

    #[test]
    fn an_image_archive_cannot_fill_the_memory_with_documents() {
        let text = " ".repeat(DOCUMENT_BYTES_MAX as usize + 1);
        let (index, _file) = index_of(&[(Regular, "over", &text), (Regular, "full", &text[1..])]);
        assert!(index.document("over").unwrap_err().to_string().contains("larger than"));

        let error = (0..100).find_map(|_| index.document("full").err()).unwrap();
        assert!(error.to_string().contains("exceed 128 MiB"), "{error}");
    }
}
