//! A DNS client that sends queries in batches or one at a time. Only a response with an address
//! counts.

use std::fs::File;
use std::io::{IoSlice, IoSliceMut};
use std::net::UdpSocket;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use nix::sched::{CpuSet, sched_setaffinity};
use nix::sys::socket::{MsgFlags, MultiHeaders, SockaddrIn, recvmmsg, sendmmsg};
use nix::unistd::gettid;

use super::{MEASURED, raise_priority};
use crate::network::rig::enter;

/// Queries that are sent in rotation.
#[derive(Clone)]
pub(super) struct Queries(Arc<[Vec<u8>]>);

impl Queries {
    pub(super) fn of(questions: impl IntoIterator<Item = Vec<u8>>) -> Self {
        Self(questions.into_iter().collect())
    }
}

pub(crate) fn address_query(name: &str) -> Vec<u8> {
    let mut message = vec![0x12, 0x34, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        message.push(label.len() as u8);
        message.extend(label.bytes());
    }
    message.extend([0, 0, 1, 0, 1]);
    message
}

/// Responses per second with [`WINDOW`] queries in flight.
pub(super) fn rate(namespace: &File, requested: &Queries, core: usize) -> Result<f64> {
    let requested = requested.clone();
    enter(namespace, move || {
        let socket = begin(core)?;
        let mut buffers = vec![[0; ANSWER_BYTES]; BATCH];
        let mut next = 0;
        let mut headers: MultiHeaders<SockaddrIn> = MultiHeaders::preallocate(BATCH, None);
        let mut counted: Option<Instant> = None;
        let mut under_way = 0;
        let mut answers = 0_u64;
        let started = Instant::now();
        loop {
            while under_way < WINDOW {
                let count = BATCH.min(WINDOW - under_way);
                send(&socket, &mut headers, &requested, &mut next, count)?;
                under_way += count;
            }
            let count = receive(&socket, &mut headers, &mut buffers)?;
            under_way -= count;
            match counted {
                None if started.elapsed() > WARM_UP => counted = Some(Instant::now()),
                None => {}
                Some(since) => {
                    answers += count as u64;
                    if since.elapsed() > MEASURED {
                        return Ok(answers as f64 / since.elapsed().as_secs_f64());
                    }
                }
            }
        }
    })
}

/// Returns the sorted query latencies in nanoseconds.
pub(super) fn latencies(namespace: &File, requested: &Queries, core: usize) -> Result<Vec<u64>> {
    let requested = requested.clone();
    enter(namespace, move || {
        let socket = begin(core)?;
        let mut buffer = [0; ANSWER_BYTES];
        let mut times = Vec::new();
        let started = Instant::now();
        for question in requested.0.iter().cycle() {
            let sent = Instant::now();
            socket.send(question)?;
            let length = socket.recv(&mut buffer).context("no response")?;
            let took = sent.elapsed();
            check(&buffer[..length])?;
            if started.elapsed() > WARM_UP {
                times.push(took.as_nanos() as u64);
            }
            if started.elapsed() > WARM_UP + MEASURED {
                break;
            }
        }
        times.sort_unstable();
        Ok(times)
    })
}

fn begin(core: usize) -> Result<UdpSocket> {
    let mut set = CpuSet::new();
    set.set(core)?;
    let thread = gettid();
    sched_setaffinity(thread, &set).with_context(|| format!("core {core}"))?;
    // Use the same priority as the resolver.
    raise_priority(&thread.to_string());
    let socket = UdpSocket::bind("127.0.0.1:0")?;
    socket.connect("127.0.0.11:53")?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    Ok(socket)
}

fn send(
    socket: &UdpSocket,
    headers: &mut MultiHeaders<SockaddrIn>,
    requested: &Queries,
    next: &mut usize,
    count: usize,
) -> Result<()> {
    let all = &requested.0;
    let slices: [[IoSlice<'_>; 1]; BATCH] =
        std::array::from_fn(|at| [IoSlice::new(&all[(*next + at) % all.len()])]);
    let flags = MsgFlags::empty();
    let to = [None; BATCH];
    let sent = sendmmsg(socket.as_raw_fd(), headers, &slices[..count], &to[..count], [], flags)?;
    ensure!(sent.count() == count, "the kernel's queue is full");
    *next += count;
    Ok(())
}

/// Receives all pending responses, and waits for at least one.
fn receive(
    socket: &UdpSocket,
    headers: &mut MultiHeaders<SockaddrIn>,
    buffers: &mut [[u8; ANSWER_BYTES]],
) -> Result<usize> {
    let mut lengths = [0; BATCH];
    let mut count = 0;
    {
        let mut slices: Vec<[IoSliceMut<'_>; 1]> =
            buffers.iter_mut().map(|buffer| [IoSliceMut::new(buffer)]).collect();
        let flags = MsgFlags::MSG_WAITFORONE;
        let received = recvmmsg(socket.as_raw_fd(), headers, slices.iter_mut(), flags, None);
        for message in received.context("no response")? {
            lengths[count] = message.bytes;
            count += 1;
        }
    }
    for (buffer, length) in buffers.iter().zip(&lengths[..count]) {
        check(&buffer[..*length])?;
    }
    Ok(count)
}

fn check(answer: &[u8]) -> Result<()> {
    let is_good = answer.len() > 12 && answer[2] & 0x80 != 0 && answer[3] & 0xf == 0;
    if !is_good || answer[6..8] == [0, 0] {
        bail!("the response has no address: {answer:?}");
    }
    Ok(())
}

/// The number of queries in flight.
const WINDOW: usize = 64;
/// The number of messages per system call.
const BATCH: usize = 32;
const ANSWER_BYTES: usize = 512;
const WARM_UP: Duration = Duration::from_millis(300);
const TIMEOUT: Duration = Duration::from_secs(2);
