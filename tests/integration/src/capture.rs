//! Captures the traffic on every port of the lab's switch, counts encrypted and cleartext
//! datagrams, and searches for marker words.
//!
//! A capture must see every frame, so it is an error if the kernel reports that any were dropped.

use std::collections::BTreeMap;
use std::io::IoSliceMut;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, ControlMessageOwned, MsgFlags, SockFlag, SockProtocol, SockType, recvmsg,
    setsockopt, socket, sockopt,
};
use nix::sys::time::{TimeVal, TimeValLike};
use parking_lot::Mutex;

use crate::lab::Lab;
use crate::traffic::in_namespace;

/// A packet capture on the switch.
pub struct Capture {
    stop: Arc<AtomicBool>,
    state: Arc<Mutex<State>>,
    thread: Option<JoinHandle<()>>,
    words: Vec<Vec<u8>>,
}

#[derive(Default)]
struct State {
    counts: FrameCounts,
    failure: Option<String>,
}

/// Counts of captured frames. A frame counts once for each port that it passes.
#[derive(Clone, Debug, Default)]
pub struct FrameCounts {
    pub frames: usize,
    /// Datagrams from and to the ports of encrypted networks.
    pub encrypted: usize,
    /// Unencrypted VXLAN frames, by VNI.
    pub clear: BTreeMap<u32, usize>,
    /// The number of frames that contain each marker, by index. Large frames aren't searched.
    pub with_word: Vec<usize>,
}

impl Capture {
    /// Starts capturing on every port of the switch, and searches the frames for these markers.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn start(lab: &Lab, words: &[&str]) -> Result<Self> {
        let socket = in_namespace(&lab.switch_netns(), open)?;
        let words: Vec<Vec<u8>> = words.iter().map(|word| word.as_bytes().to_vec()).collect();
        let state = Arc::new(Mutex::new(State::default()));
        let stop = Arc::new(AtomicBool::new(false));
        lock(&state).counts.with_word = vec![0; words.len()];
        let into = Arc::clone(&state);
        let stopped = Arc::clone(&stop);
        let sought = words.clone();
        let thread = std::thread::spawn(move || {
            if let Err(error) = listen(&socket, &sought, &into, &stopped) {
                lock(&into).failure = Some(format!("{error:#}"));
            }
        });
        Ok(Self { stop, state, thread: Some(thread), words })
    }

    /// Returns the counts of the frames that were captured until now; waits for those that are
    /// under way.
    ///
    /// # Errors
    /// Fails if some frames may not have been captured.
    pub fn counts(&self) -> Result<FrameCounts> {
        let look = || -> Result<FrameCounts> {
            let state = lock(&self.state);
            let failure = state.failure.as_deref();
            ensure!(failure.is_none(), "the capture ended: {}", failure.unwrap_or_default());
            Ok(state.counts.clone())
        };
        // The capture thread may lag behind, and a busy link never becomes quiet.
        let started = Instant::now();
        let mut before = look()?;
        loop {
            std::thread::sleep(POLL * 2);
            let now = look()?;
            if now.frames == before.frames || started.elapsed() > SETTLE_MAX {
                return Ok(now);
            }
            before = now;
        }
    }

    /// Returns the number of frames that contained a marker.
    ///
    /// # Errors
    /// Fails like [`Capture::counts`], or if the marker isn't being searched for.
    pub fn occurrences(&self, word: &str) -> Result<usize> {
        let place = self.words.iter().position(|known| known == word.as_bytes());
        Ok(self.counts()?.with_word[place.context("a word that is listened for")?])
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        drop(self.thread.take().map(JoinHandle::join));
    }
}

impl FrameCounts {
    fn take(&mut self, frame: &[u8], words: &[Vec<u8>]) {
        self.frames += 1;
        if frame.len() <= SEARCHED_BYTES_MAX {
            for (count, word) in self.with_word.iter_mut().zip(words) {
                *count += usize::from(frame.windows(word.len()).any(|part| part == word));
            }
        }
        let Some(udp) = datagram(frame) else { return };
        let port = |at: usize| u16::from_be_bytes([udp[at], udp[at + 1]]);
        let ports = [port(0), port(2)];
        if ports.iter().any(|port| TUNNEL_PORTS.contains(port)) {
            self.encrypted += 1;
        } else if ports[1] == VXLAN_PORT && has_vxlan_header(udp) {
            let vni = u32::from_be_bytes([0, udp[12], udp[13], udp[14]]);
            *self.clear.entry(vni).or_default() += 1;
        }
    }
}

/// From the UDP header on.
fn datagram(frame: &[u8]) -> Option<&[u8]> {
    let (protocol, header) = match frame.get(12..14)? {
        // Only the first fragment has a UDP header. The others continue its payload.
        [8, 0] if frame.get(20)? & 0x1f != 0 || *frame.get(21)? != 0 => return None,
        [8, 0] => (frame.get(23)?, usize::from(frame[14] & 15) * 4),
        [0x86, 0xdd] => (frame.get(20)?, 40),
        _ => return None,
    };
    frame.get(14 + header..).filter(|udp| *protocol == UDP && udp.len() >= 8)
}

/// The port alone proves nothing, because a NAT router can choose it for any flow.
fn has_vxlan_header(udp: &[u8]) -> bool {
    udp.len() >= 16 && udp[8] & VXLAN_HAS_VNI != 0 && udp[15] == 0
}

fn open() -> Result<OwnedFd> {
    let protocol = SockProtocol::EthAll;
    let opened = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)?;
    setsockopt(&opened, sockopt::ReceiveTimeout, &TimeVal::milliseconds(POLL.as_millis() as i64))?;
    setsockopt(&opened, sockopt::RcvBufForce, &BUFFER)?;
    // With each frame, the kernel reports how many it has dropped.
    setsockopt(&opened, sockopt::RxqOvfl, &1)?;
    Ok(opened)
}

fn listen(
    socket: &OwnedFd,
    words: &[Vec<u8>],
    into: &Mutex<State>,
    stop: &AtomicBool,
) -> Result<()> {
    let mut buffer = vec![0; FRAME_MAX];
    let mut control = nix::cmsg_space!(u32);
    while !stop.load(Ordering::Relaxed) {
        let mut parts = [IoSliceMut::new(&mut buffer)];
        let got =
            recvmsg::<()>(socket.as_raw_fd(), &mut parts, Some(&mut control), MsgFlags::empty());
        let (count, lost) = match got {
            Ok(message) => (message.bytes, lost(message.cmsgs()?)),
            Err(Errno::EAGAIN | Errno::EINTR) => continue,
            Err(error) => return Err(error).context("the packet socket"),
        };
        ensure!(lost == 0, "{lost} frames were not heard");
        lock(into).counts.take(&buffer[..count], words);
    }
    Ok(())
}

fn lost(mut messages: impl Iterator<Item = ControlMessageOwned>) -> u32 {
    let lost = |message| match message {
        ControlMessageOwned::RxqOvfl(count) => Some(count),
        _ => None,
    };
    messages.find_map(lost).unwrap_or_default()
}

fn lock(state: &Mutex<State>) -> parking_lot::MutexGuard<'_, State> {
    state.lock()
}

const VXLAN_PORT: u16 = 4789;
const VXLAN_HAS_VNI: u8 = 0x08;
const TUNNEL_PORTS: [u16; 2] = [4793, 4794];
const UDP: u8 = 17;
/// The largest frame that the kernel passes on before segmentation.
const FRAME_MAX: usize = 70_000;
const BUFFER: usize = 256 << 20;
const POLL: Duration = Duration::from_millis(20);
const SETTLE_MAX: Duration = Duration::from_secs(30);
/// Only frames up to this size are searched for words, because searching all of them would be too
/// slow.
const SEARCHED_BYTES_MAX: usize = 500;

#[cfg(test)]
mod tests {
    use super::*;

    const VXLAN: [u8; 8] = [8, 0, 0, 0, 0, 0x10, 0, 0];
    const MORE_FRAGMENTS: u16 = 0x2000;

    fn cleartext_vnis(fragment: u16, payload: [u8; 8]) -> Vec<u32> {
        let mut frame = vec![0; 42];
        frame[12..15].copy_from_slice(&[8, 0, 0x45]);
        frame[20..22].copy_from_slice(&fragment.to_be_bytes());
        frame[23] = UDP;
        frame[36..38].copy_from_slice(&VXLAN_PORT.to_be_bytes());
        frame.extend(payload);

        let mut counts = FrameCounts::default();
        counts.take(&frame, &[]);
        counts.clear.into_keys().collect()
    }

    #[test]
    fn vxlan_is_cleartext_even_if_it_is_fragmented() {
        assert_eq!(cleartext_vnis(0, VXLAN), [4096]);
        assert_eq!(cleartext_vnis(MORE_FRAGMENTS, VXLAN), [4096]);
    }

    #[test]
    fn ciphertext_is_not_mistaken_for_vxlan() {
        let wireguard = [4, 0, 0, 0, 0x0c, 0xd1, 2, 0];
        assert!(cleartext_vnis(0, wireguard).is_empty());
        assert!(cleartext_vnis(185, VXLAN).is_empty());
    }
}
