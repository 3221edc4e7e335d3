//! Images on their way out of this node.
//!
//! Owns: which images a name means when they are saved, and the pieces of their archive.
//! Does not know: the archive's form, or who reads it.
//! Invariant: a reader that is slow or goes away holds back one thread and some pieces, no more.

use std::io::{self, Write};
use std::sync::Arc;

use bytes::Bytes;
use futures::Stream;
use interfaces::runtime::RuntimeError;
use tokio::sync::mpsc;

use crate::ContainerRuntime;
use crate::image::reference::parse_name;
use crate::image::save::{NamedImage, save};
use crate::image::store::ImageStore;

impl ContainerRuntime {
    /// The images of these names as one archive. A name without a tag means all tags that its
    /// repository has here; an id brings no name.
    ///
    /// # Errors
    /// When one is not there.
    pub fn save_images(
        &self,
        names: &[String],
    ) -> Result<impl Stream<Item = io::Result<Bytes>> + Send + use<>, RuntimeError> {
        let store = Arc::clone(&self.inner.store);
        let mut images: Vec<NamedImage> = Vec::new();
        for name in names {
            for (image, names) in chosen(&store, name)? {
                match images.iter_mut().find(|(known, _)| known.id == image.id) {
                    Some((_, known)) => known.extend(names),
                    None => images.push((image, names)),
                }
            }
        }
        for (_, names) in &mut images {
            names.sort();
            names.dedup();
        }
        Ok(pieces(Box::new(move |out| save(&store, &images, out))))
    }
}

/// Work of a thread that writes.
type Writing = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send>;

/// Runs `write` in a thread and streams its output as it comes.
pub(crate) fn pieces(write: Writing) -> impl Stream<Item = io::Result<Bytes>> + Send + use<> {
    let (sender, receiver) = mpsc::channel(PIECES_MAX);
    tokio::task::spawn_blocking(move || {
        let mut pieces = Pieces { sender, piece: Vec::with_capacity(PIECE_BYTES) };
        if let Err(error) = write(&mut pieces).and_then(|()| pieces.flush()) {
            // Half an archive is none: the reader is told.
            let _ = pieces.sender.blocking_send(Err(error));
        }
    });
    futures::stream::unfold(receiver, |mut receiver| async {
        receiver.recv().await.map(|piece| (piece, receiver))
    })
}

fn chosen(store: &ImageStore, text: &str) -> Result<Vec<NamedImage>, RuntimeError> {
    let last = text.rsplit('/').next().unwrap_or_default();
    let name = parse_name(text).ok();
    if let Some(name) = name.as_ref().filter(|_| !last.contains([':', '@'])) {
        let all = format!("{}:", name.repository());
        let named = |image: crate::image::StoredImage| {
            let names = image.references.iter().filter(|name| name.starts_with(&all));
            let names: Vec<String> = names.cloned().collect();
            (!names.is_empty()).then_some((image, names))
        };
        let found: Vec<NamedImage> = store.list().into_iter().filter_map(named).collect();
        if !found.is_empty() {
            return Ok(found);
        }
    }
    let missing =
        || RuntimeError::ImageMissing { reference: text.to_owned(), detail: String::new() };
    let image = store.find(text)?.ok_or_else(missing)?;
    let own = name.and_then(|name| name.tagged()).filter(|name| image.references.contains(name));
    Ok(vec![(image, own.into_iter().collect())])
}

/// Sends what is written in pieces.
struct Pieces {
    sender: mpsc::Sender<io::Result<Bytes>>,
    piece: Vec<u8>,
}

impl Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let room = PIECE_BYTES - self.piece.len();
        let count = room.min(bytes.len());
        self.piece.extend_from_slice(&bytes[..count]);
        if count == room {
            self.flush()?;
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.piece.is_empty() {
            return Ok(());
        }
        let piece = std::mem::replace(&mut self.piece, Vec::with_capacity(PIECE_BYTES));
        let sent = self.sender.blocking_send(Ok(piece.into()));
        sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

const PIECE_BYTES: usize = 256 * 1024;
const PIECES_MAX: usize = 4;
