//! One stream of log lines to a plugin: the FIFO, its framing, and the calls that open and end it.

use std::collections::VecDeque;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use interfaces::runtime::{LogLine, LogStream};
use nix::fcntl::OFlag;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::stat::Mode;
use plugin_client::{Plugin, PluginError, SharedPaths};
use prost::Message;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::unix::pipe;

/// Docker's `LogEntry` (moby, `api/types/plugins/logdriver/entry.proto`).
#[derive(Clone, PartialEq, Message)]
struct LogEntry {
    #[prost(string, tag = "1")]
    source: String,
    #[prost(int64, tag = "2")]
    time_nano: i64,
    #[prost(bytes = "bytes", tag = "3")]
    line: Bytes,
    #[prost(bool, tag = "4")]
    partial: bool,
    #[prost(message, optional, tag = "5")]
    partial_log_metadata: Option<PartialMetadata>,
}

/// Lets a plugin join the parts of a long line again.
#[derive(Clone, PartialEq, Message)]
struct PartialMetadata {
    #[prost(bool, tag = "1")]
    last: bool,
    #[prost(string, tag = "2")]
    id: String,
    #[prost(int32, tag = "3")]
    ordinal: i32,
}

pub(super) struct PluginSession {
    fifo: pipe::Sender,
    /// Keeps the FIFO writable until the plugin has opened it, which it may do after responding.
    placeholder: Option<(pipe::Receiver, Instant)>,
    unwritten: BytesMut,
    written: u64,
    /// Where each line that the plugin has not read ends in the stream, and its timestamp.
    in_flight: VecDeque<(u64, u64)>,
    /// The last part of an unfinished line, for standard output and standard error.
    partial: [Option<PartialMetadata>; 2],
}

impl PluginSession {
    /// Creates the FIFO `name`, and tells the plugin to read it.
    pub(super) async fn start(
        plugin: &Plugin,
        fifo_dir: &Path,
        name: &str,
        info: Value,
    ) -> Result<Self, PluginError> {
        let (on_host, inside) = fifo_dirs(plugin, fifo_dir);
        let session = Self::create(&on_host, name).map_err(|error| PluginError::Unreachable {
            plugin: plugin.name().to_owned(),
            problem: format!("cannot create a FIFO in {}: {error}", on_host.display()),
        });
        let started = async {
            let mut session = session?;
            let request = json!({ "File": inside.join(name), "Info": info });
            plugin.call::<Value>("LogDriver.StartLogging", &request).await?;
            session.placeholder.iter_mut().for_each(|(_, since)| *since = Instant::now());
            Ok(session)
        };
        started.await.inspect_err(|_| drop(std::fs::remove_file(on_host.join(name))))
    }

    fn create(dir: &Path, name: &str) -> io::Result<Self> {
        safefs::create_private_dir(dir)?;
        let path = dir.join(name);
        nix::unistd::mkfifo(&path, Mode::S_IRUSR | Mode::S_IWUSR)?;
        // A managed plugin could swap the FIFO for a symlink to a file of the host.
        let flags = OFlag::O_NONBLOCK | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let open = |access: OFlag| nix::fcntl::open(&path, flags | access, Mode::empty());
        let placeholder = pipe::Receiver::from_owned_fd(open(OFlag::O_RDONLY)?)?;
        Ok(Self {
            fifo: pipe::Sender::from_owned_fd(open(OFlag::O_WRONLY)?)?,
            placeholder: Some((placeholder, Instant::now())),
            unwritten: BytesMut::new(),
            written: 0,
            in_flight: VecDeque::new(),
            partial: [None, None],
        })
    }

    /// Queues a line for [`Self::write`].
    pub(super) fn push(&mut self, line: &LogLine) {
        let (source, partial) = match line.stream {
            LogStream::Stdout => ("stdout", &mut self.partial[0]),
            LogStream::Stderr | LogStream::Gap => ("stderr", &mut self.partial[1]),
        };
        let last = line.data.ends_with(b"\n");
        let metadata = match partial.take() {
            Some(before) => {
                Some(PartialMetadata { last, ordinal: before.ordinal.saturating_add(1), ..before })
            }
            None if last => None,
            None => Some(PartialMetadata { last, id: random::random_name(), ordinal: 1 }),
        };
        *partial = metadata.clone().filter(|_| !last);
        let entry = LogEntry {
            source: source.to_owned(),
            time_nano: line.at_ns.cast_signed(),
            line: line.data.slice(..line.data.len() - usize::from(last)),
            partial: metadata.is_some(),
            partial_log_metadata: metadata,
        };
        self.unwritten.put_u32(entry.encoded_len() as u32);
        entry.encode(&mut self.unwritten).expect("the buffer grows as needed");
        self.in_flight.push_back((self.written + self.unwritten.len() as u64, line.at_ns));
    }

    pub(super) fn has_unwritten(&self) -> bool {
        !self.unwritten.is_empty()
    }

    /// Returns `true` if the plugin has read every line.
    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Writes as much as fits. Nothing is lost if this is cancelled.
    pub(super) async fn write(&mut self) -> io::Result<()> {
        let count = self.fifo.write(&self.unwritten).await?;
        self.unwritten.advance(count);
        self.written += count as u64;
        Ok(())
    }

    /// Returns the timestamp of the latest line that the plugin has read since the last call. Fails
    /// if the plugin has closed the FIFO with lines left in it.
    pub(super) fn poll_delivered(&mut self) -> io::Result<Option<u64>> {
        let read = self.written.saturating_sub(rustix::io::ioctl_fionread(&self.fifo)?);
        self.placeholder.take_if(|(_, since)| read > 0 || since.elapsed() > OPEN_TIMEOUT);
        let count = self.in_flight.partition_point(|(end, _)| *end <= read);
        let delivered = self.in_flight.drain(..count).next_back().map(|(_, at_ns)| at_ns);
        if delivered.is_none() && !self.is_idle() && self.has_no_reader()? {
            return Err(io::Error::other("the plugin has closed the log stream"));
        }
        Ok(delivered)
    }

    fn has_no_reader(&self) -> io::Result<bool> {
        let mut watched = [PollFd::new(self.fifo.as_fd(), PollFlags::empty())];
        poll(&mut watched, PollTimeout::ZERO)?;
        Ok(watched[0].revents().is_some_and(|events| events.contains(PollFlags::POLLERR)))
    }
}

/// Tells the plugin to stop reading a FIFO, and removes it. A plugin that has restarted since no
/// longer knows the FIFO, so a rejection is not an error.
pub(super) async fn stop(plugin: &Plugin, fifo_dir: &Path, name: &str) -> Result<(), PluginError> {
    let (on_host, inside) = fifo_dirs(plugin, fifo_dir);
    let request = json!({ "File": inside.join(name) });
    let stopped = plugin.call::<Value>("LogDriver.StopLogging", &request).await;
    let _ = std::fs::remove_file(on_host.join(name));
    stopped.map(drop).or_else(|error| if error.is_rejection() { Ok(()) } else { Err(error) })
}

/// Returns the directory of a plugin's FIFOs as the host sees it, and as the plugin does.
fn fifo_dirs(plugin: &Plugin, unmanaged: &Path) -> (PathBuf, PathBuf) {
    match plugin.shared_paths() {
        Some(shared) => (shared.logs_on_host.clone(), SharedPaths::LOGS_INSIDE.into()),
        None => (unmanaged.to_owned(), unmanaged.to_owned()),
    }
}

/// How long a plugin may take to open the FIFO after it has accepted it.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    fn line(at_ns: u64, text: &'static str) -> LogLine {
        LogLine { stream: LogStream::Stdout, at_ns, data: Bytes::from(text) }
    }

    #[tokio::test]
    async fn lines_count_as_delivered_once_they_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let mut session = PluginSession::create(dir.path(), "fifo").unwrap();
        let mut reader = std::fs::File::open(dir.path().join("fifo")).unwrap();
        let mut next = || {
            let mut length = [0; 4];
            reader.read_exact(&mut length).unwrap();
            let mut frame = vec![0; u32::from_be_bytes(length) as usize];
            reader.read_exact(&mut frame).unwrap();
            frame
        };
        for line in [line(1, "a\n"), line(2, "long "), line(3, "line\n"), line(4, "unread\n")] {
            session.push(&line);
        }
        session.write().await.unwrap();
        assert_eq!(session.poll_delivered().unwrap(), None);
        assert_eq!(next(), b"\x0a\x06stdout\x10\x01\x1a\x01a");
        assert_eq!(session.poll_delivered().unwrap(), Some(1));
        let [first, second] = [next(), next()]
            .map(|frame| LogEntry::decode(&frame[..]).unwrap().partial_log_metadata.unwrap());
        assert_eq!((first.ordinal, first.last, second.ordinal, second.last), (1, false, 2, true));
        assert_eq!(first.id, second.id);
        drop(reader);
        assert_eq!(session.poll_delivered().unwrap(), Some(3));
        assert!(session.poll_delivered().is_err(), "the last line was never read");
    }
}
