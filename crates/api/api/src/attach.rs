//! Connects a client to the standard streams of a container process, with Docker's framing and
//! detach keys.
//!
//! The connection closes once the process has exited and all its output has been sent.

use bytes::Bytes;
use docker_api::{StdStream, frame};
use futures::StreamExt;
use runtime::{InputWriter, OutputReader, StreamEvent};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use types::Fault;

/// Terminal output is sent raw, and other output in frames.
fn encode_output(tty: bool, reported: StreamEvent) -> Option<Bytes> {
    match reported {
        StreamEvent::Output { bytes, .. } if tty => Some(bytes),
        StreamEvent::Output { stderr, bytes } => {
            let stream = if stderr { StdStream::Stderr } else { StdStream::Stdout };
            Some(frame(stream, &[&bytes]))
        }
        StreamEvent::Missed(count) if !tty => {
            let text = format!(
                "{count} bytes of output were dropped because this client read too slowly\n"
            );
            Some(frame(StdStream::Stderr, &[text.as_bytes()]))
        }
        StreamEvent::Missed(_) | StreamEvent::Exited(_) => None,
    }
}

/// The output, for a client that only reads.
pub(crate) fn output(
    streams: (OutputReader, InputWriter),
    tty: bool,
) -> impl futures::Stream<Item = Result<Bytes, std::convert::Infallible>> + Send {
    // The shim takes a writer that is dropped for a client that is gone.
    let reported = futures::stream::unfold(streams, |(mut reader, writer)| async move {
        match reader.next().await? {
            StreamEvent::Exited(_) => None,
            reported => Some((reported, (reader, writer))),
        }
    });
    reported.filter_map(move |reported| async move { encode_output(tty, reported).map(Ok) })
}

/// Has no items, and ends once the future has completed.
pub(crate) fn end_after<T>(done: impl Future<Output = ()>) -> impl futures::Stream<Item = T> {
    futures::stream::once(done).filter_map(|()| std::future::ready(None))
}

/// Why an attachment ended.
enum AttachEnd {
    Exited,
    /// The client typed the detach keys.
    Detached,
    Disconnected,
}

/// What happens to the process when its client disconnects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnDisconnect {
    /// The process belongs to the container.
    KeepRunning,
    /// The process was started for this client.
    HangUp { typed_into: bool },
    /// The process keeps running. An empty frame follows its last output, so that the client can
    /// distinguish the end from a lost connection.
    KeepRunningAndMarkEnd,
}

/// Copies between the client and the streams until either side ends. If the output ends, the
/// connection stays open until `exit_recorded` has completed.
pub(crate) async fn attach_client<S>(
    client: S,
    (mut reader, mut writer): (OutputReader, InputWriter),
    tty: bool,
    keys: DetachKeys,
    abandoned: OnDisconnect,
    exit_recorded: impl Future<Output = ()>,
) where
    S: AsyncRead + AsyncWrite + Send + 'static,
{
    // On a terminal, the end of input closes the terminal. Otherwise it is just end of file, which
    // Docker's client sends at once if there is no input.
    let ends_with_input = tty && abandoned == OnDisconnect::HangUp { typed_into: true };
    let (mut from, mut into) = tokio::io::split(client);
    let typed = async {
        let mut keys = keys;
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            match from.read(&mut buffer).await {
                Ok(0) if ends_with_input => return AttachEnd::Disconnected,
                // The client has closed its input, but may still be reading.
                Ok(0) => {
                    let _ = writer.close().await;
                    return std::future::pending().await;
                }
                Ok(count) => {
                    let (bytes, leaves) = keys.filter(&buffer[..count]);
                    if writer.write(&bytes).await.is_err() {
                        return std::future::pending().await;
                    }
                    if leaves {
                        return AttachEnd::Detached;
                    }
                }
                Err(_) => return AttachEnd::Disconnected,
            }
        }
    };
    let reported = async {
        while let Some(reported) = reader.next().await {
            if matches!(reported, StreamEvent::Exited(_)) {
                if abandoned == OnDisconnect::KeepRunningAndMarkEnd {
                    let _ = into.write_all(&frame(StdStream::Stdout, &[])).await;
                }
                break;
            }
            if let Some(bytes) = encode_output(tty, reported)
                && into.write_all(&bytes).await.is_err()
            {
                return AttachEnd::Disconnected;
            }
        }
        exit_recorded.await;
        AttachEnd::Exited
    };
    let end = tokio::select! {
        biased;
        end = typed => end,
        end = reported => end,
    };
    if matches!((end, abandoned), (AttachEnd::Disconnected, OnDisconnect::HangUp { .. })) {
        // The process may have exited meanwhile.
        let _ = writer.hang_up().await;
    }
    let _ = into.shutdown().await;
    drop((reader, writer));
    // Closing a socket with unread input resets it, and the client then reports a failure.
    let mut discarded = tokio::io::sink();
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, tokio::io::copy(&mut from, &mut discarded)).await;
}

/// Detects the key sequence that detaches a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DetachKeys {
    wanted: Vec<u8>,
    /// How many of them were the last ones typed.
    seen: usize,
}

impl DetachKeys {
    /// Disables detaching, so that every key reaches the process.
    pub(crate) fn none() -> Self {
        Self { wanted: Vec::new(), seen: 0 }
    }

    /// Parses Docker's notation, such as `ctrl-p,ctrl-q`, which is also the default. The error
    /// names the invalid key.
    pub(crate) fn parse(text: &str) -> Result<Self, Fault> {
        let wrong = |key: &str| Fault::invalid("detachKeys", format!("Unknown character: '{key}'"));
        let wanted = docker_api::detach_keys::parse(text).map_err(wrong)?;
        Ok(Self { wanted, seen: 0 })
    }

    /// Returns the bytes to pass to the process, and `true` if the client detaches.
    fn filter(&mut self, typed: &[u8]) -> (Vec<u8>, bool) {
        let mut passed = Vec::with_capacity(typed.len());
        for byte in typed {
            if self.wanted.get(self.seen) == Some(byte) {
                self.seen += 1;
                if self.seen == self.wanted.len() {
                    return (passed, true);
                }
                continue;
            }
            // It wasn't the detach sequence after all, so pass on the withheld keys.
            passed.extend(&self.wanted[..self.seen]);
            self.seen = usize::from(self.wanted.first() == Some(byte));
            passed.extend((self.seen == 0).then_some(*byte));
        }
        (passed, false)
    }
}

/// How long a client may keep sending input after the end of the output.
const DRAIN_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);
const BUFFER_BYTES: usize = 32 * 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_detach_sequence_detaches_and_other_keys_pass() {
        let mut keys = DetachKeys::parse("").unwrap();
        assert_eq!(keys.filter(b"ab\x10"), (b"ab".to_vec(), false));
        assert_eq!(keys.filter(b"c"), (b"\x10c".to_vec(), false), "one of them alone is typed");
        assert_eq!(keys.filter(b"x\x10\x11rest"), (b"x".to_vec(), true));
        assert_eq!(DetachKeys::parse("a,ctrl-[").unwrap().wanted, b"a\x1b");
        assert_eq!(DetachKeys::none().filter(b"\x10\x11"), (b"\x10\x11".to_vec(), false));
        for text in ["ctrl-", "ctrl-1", "ab", "a,,b"] {
            assert_eq!(DetachKeys::parse(text).unwrap_err().field, "detachKeys", "{text}");
        }
    }

    #[test]
    fn terminals_have_no_frames() {
        let reported = || StreamEvent::Output { stderr: true, bytes: Bytes::from_static(b"x") };
        assert_eq!(encode_output(true, reported()).unwrap(), "x");
        assert_eq!(&encode_output(false, reported()).unwrap()[..], b"\x02\0\0\0\0\0\0\x01x");
        assert_eq!(encode_output(true, StreamEvent::Missed(3)), None);
    }
}
