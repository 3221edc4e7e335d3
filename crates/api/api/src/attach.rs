//! Connects a client to the standard streams of a container process, with Docker's framing and
//! detach keys.
//!
//! The connection closes once the process has exited and all its output has been sent.

use bytes::Bytes;
use docker_api::{Stream, frame};
use futures::StreamExt;
use runtime::{Reader, StreamEvent, Writer};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use types::Fault;

/// Terminal output is sent raw, and other output in frames.
fn written(tty: bool, told: StreamEvent) -> Option<Bytes> {
    match told {
        StreamEvent::Output { bytes, .. } if tty => Some(bytes),
        StreamEvent::Output { stderr, bytes } => {
            let stream = if stderr { Stream::Stderr } else { Stream::Stdout };
            Some(frame(stream, &[&bytes]))
        }
        StreamEvent::Missed(count) if !tty => {
            let text = format!("{count} bytes were left out: this reader did not keep up\n");
            Some(frame(Stream::Stderr, &[text.as_bytes()]))
        }
        StreamEvent::Missed(_) | StreamEvent::Ended(_) => None,
    }
}

/// The output, for a client that only reads.
pub(crate) fn output(
    streams: (Reader, Writer),
    tty: bool,
) -> impl futures::Stream<Item = Result<Bytes, std::convert::Infallible>> + Send {
    // The shim takes a writer that is dropped for a client that is gone.
    let told = futures::stream::unfold(streams, |(mut reader, writer)| async move {
        match reader.next().await? {
            StreamEvent::Ended(_) => None,
            told => Some((told, (reader, writer))),
        }
    });
    told.filter_map(move |told| async move { written(tty, told).map(Ok) })
}

/// Why an attachment ended.
enum End {
    Program,
    /// The client typed the detach keys.
    Left,
    Gone,
}

/// What happens to the process when its client disconnects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnDisconnect {
    /// The process belongs to the container.
    GoesOn,
    /// The process was started for this client.
    HangsUp { typed_into: bool },
}

/// Copies between the client and the streams until either side ends.
pub(crate) async fn join<S>(
    client: S,
    (mut reader, mut writer): (Reader, Writer),
    tty: bool,
    keys: Keys,
    abandoned: OnDisconnect,
) where
    S: AsyncRead + AsyncWrite + Send + 'static,
{
    // On a terminal, the end of input closes the terminal. Otherwise it is just end of file, which
    // Docker's client sends at once if there is no input.
    let ends_with_input = tty && abandoned == OnDisconnect::HangsUp { typed_into: true };
    let (mut from, mut into) = tokio::io::split(client);
    let typed = async {
        let (mut keys, mut buffer) = (keys, vec![0; BUFFER_BYTES]);
        loop {
            match from.read(&mut buffer).await {
                Ok(0) if ends_with_input => return End::Gone,
                // The client has closed its input, but may still be reading.
                Ok(0) => {
                    let _ = writer.close().await;
                    return std::future::pending().await;
                }
                Ok(count) => {
                    let (bytes, leaves) = keys.pass(&buffer[..count]);
                    if writer.type_in(&bytes).await.is_err() {
                        return std::future::pending().await;
                    }
                    if leaves {
                        return End::Left;
                    }
                }
                Err(_) => return End::Gone,
            }
        }
    };
    let told = async {
        while let Some(told) = reader.next().await {
            if matches!(told, StreamEvent::Ended(_)) {
                break;
            }
            if let Some(bytes) = written(tty, told)
                && into.write_all(&bytes).await.is_err()
            {
                return End::Gone;
            }
        }
        End::Program
    };
    let end = tokio::select! {
        biased;
        end = typed => end,
        end = told => end,
    };
    if matches!((end, abandoned), (End::Gone, OnDisconnect::HangsUp { .. })) {
        // The process may have exited meanwhile.
        let _ = writer.hang_up().await;
    }
    let _ = into.shutdown().await;
}

/// Detects the key sequence that detaches a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Keys {
    wanted: Vec<u8>,
    /// How many of them were the last ones typed.
    seen: usize,
}

impl Keys {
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
    fn pass(&mut self, typed: &[u8]) -> (Vec<u8>, bool) {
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

const BUFFER_BYTES: usize = 32 * 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_in_a_row_leave_and_others_are_typed() {
        let mut keys = Keys::parse("").unwrap();
        assert_eq!(keys.pass(b"ab\x10"), (b"ab".to_vec(), false));
        assert_eq!(keys.pass(b"c"), (b"\x10c".to_vec(), false), "one of them alone is typed");
        assert_eq!(keys.pass(b"x\x10\x11rest"), (b"x".to_vec(), true));
        assert_eq!(Keys::parse("a,ctrl-[").unwrap().wanted, b"a\x1b");
        assert_eq!(Keys::none().pass(b"\x10\x11"), (b"\x10\x11".to_vec(), false));
        for text in ["ctrl-", "ctrl-1", "ab", "a,,b"] {
            assert_eq!(Keys::parse(text).unwrap_err().field, "detachKeys", "{text}");
        }
    }

    #[test]
    fn terminals_have_no_frames() {
        let told = || StreamEvent::Output { stderr: true, bytes: Bytes::from_static(b"x") };
        assert_eq!(written(true, told()).unwrap(), "x");
        assert_eq!(&written(false, told()).unwrap()[..], b"\x02\0\0\0\0\0\0\x01x");
        assert_eq!(written(true, StreamEvent::Missed(3)), None);
    }
}
