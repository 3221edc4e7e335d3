//! Sends mesh replies back through the node that received the request, on kernels without an
//! nftables egress hook.
//!
//! Before Linux 5.16 there is no `NF_NETDEV_EGRESS`, so a small BPF program on the mesh's VXLAN
//! device does the job of `tables::mesh::return_table`. Exactly one of the two is installed.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use linux_net::netlink::{CREATE, EXCLUSIVE, Message};
use linux_net::netns::in_new;
use linux_net::nft::table::{Chain, Hook, NftSocket, Table};
use linux_net::nft::{NETDEV, hook};
use linux_net::route;
use netplan::{MARK_MASK, link};

use crate::namespace::handle::NamespaceHandle;

/// Returns `true` if nftables has the egress hook. This is tested in a temporary namespace.
pub(crate) fn has_hook() -> bool {
    let found = in_new(|| {
        let hook =
            Hook { kind: "filter", number: hook::EGRESS, priority: 0, link: Some(link::LOOPBACK) };
        let chain = Chain { name: "try".to_owned(), hook: Some(hook), rules: Vec::new() };
        let table = Table::new(NETDEV, "try", Vec::new(), Vec::new(), vec![chain]);
        NftSocket::open()?.install(&table, &[])
    });
    if let Err(error) = &found {
        tracing::debug!(
            %error,
            "no nftables egress hook; using a BPF program to route the mesh's replies"
        );
    }
    found.is_ok()
}

/// Attaches the program to a device, unless it is already there.
pub(crate) fn ensure(space: &mut NamespaceHandle, device: u32, mark: u32) -> io::Result<()> {
    let filters = Message::new(libc::RTM_GETTFILTER, 0, &header(device, 0, EGRESS, 0));
    match space.route.0.dump(filters) {
        Ok(filters) if !filters.is_empty() => return Ok(()),
        // There is no device to attach it to yet.
        Ok(_) | Err(_) => {}
    }
    let program = load(mark)?;
    let place =
        Message::new(libc::RTM_NEWQDISC, CREATE | EXCLUSIVE, &header(device, PLACE, HOOKS, 0))
            .text(KIND, "clsact");
    space.route.batch(vec![place], route::PRESENT)?;
    let every = 1 << 16 | u32::from((libc::ETH_P_ALL as u16).to_be());
    let filter = Message::new(libc::RTM_NEWTFILTER, CREATE, &header(device, 0, EGRESS, every))
        .text(KIND, "bpf")
        .nested(OPTIONS, |data| {
            data.number(BPF_FD, program.as_raw_fd() as u32)
                .text(BPF_NAME, "shoal-back")
                .number(BPF_FLAGS, BPF_DIRECT)
        });
    space.route.request(filter)
}

/// `struct tcmsg`.
fn header(device: u32, handle: u32, parent: u32, info: u32) -> [u8; 20] {
    let mut bytes = [0; 20];
    for (at, word) in [device, handle, parent, info].into_iter().enumerate() {
        bytes[4 + at * 4..8 + at * 4].copy_from_slice(&word.to_ne_bytes());
    }
    bytes
}

/// One instruction: opcode, registers (the source in the upper half), offset and immediate.
type Instruction = (u8, u8, i16, i32);

/// Copies the mesh's mark into the last four bytes of the destination MAC address, and clears the
/// mark.
const fn instructions(mark: u32) -> [Instruction; 18] {
    [
        (0xbf, 0x16, 0, 0),                // r6 = the packet
        (0x61, 0x67, MARK_OFFSET, 0),      // r7 = its mark
        (0xbc, 0x78, 0, 0),                // r8 = r7
        (0x54, 0x08, 0, MARK_MASK as i32), // r8 &= the mask
        (0x56, 0x08, 11, mark as i32),     // it is none of ours: to the end
        (0xb7, 0x01, 0, 0),                // r1 = 0
        (0x63, 0x16, MARK_OFFSET, 0),      // the mark = r1
        (0xdc, 0x07, 0, 32),               // r7 in network order
        (0x63, 0x7a, -4, 0),               // onto the stack
        (0xbf, 0x61, 0, 0),                // r1 = the packet
        (0xb7, 0x02, 0, MAC_OFFSET),       // r2 = where to
        (0xbf, 0xa3, 0, 0),                // r3 = from the stack
        (0x07, 0x03, 0, -4),               //
        (0xb7, 0x04, 0, 4),                // r4 = so many bytes
        (0xb7, 0x05, 0, 0),                // r5 = no flags
        (0x85, 0x00, 0, STORE_BYTES),      // bpf_skb_store_bytes(r1, r2, r3, r4, r5)
        (0xb7, 0x00, 0, 0),                // r0 = it goes on
        (0x95, 0x00, 0, 0),                // the end
    ]
}

/// The used part of `union bpf_attr` for `BPF_PROG_LOAD`.
#[repr(C)]
#[derive(Default)]
struct ProgramLoadAttr {
    kind: u32,
    steps: u32,
    program: u64,
    license: u64,
    log: [u64; 2],
    version: u32,
    flags: u32,
}

fn load(mark: u32) -> io::Result<OwnedFd> {
    let steps = instructions(mark);
    let mut program = Vec::with_capacity(steps.len() * 8);
    for (code, registers, offset, number) in steps {
        let other_way = cfg!(target_endian = "big");
        program.extend([code, if other_way { registers.rotate_left(4) } else { registers }]);
        program.extend(offset.to_ne_bytes());
        program.extend(number.to_ne_bytes());
    }
    let load = ProgramLoadAttr {
        kind: CLASSIFIER,
        steps: steps.len() as u32,
        program: program.as_ptr() as u64,
        license: c"Apache-2.0".as_ptr() as u64,
        ..ProgramLoadAttr::default()
    };
    // SAFETY: the structure, and the program and text that it points to, are live during the call.
    let fd = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            PROGRAM_LOAD,
            &raw const load,
            size_of::<ProgramLoadAttr>() as u32,
        )
    };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as i32) })
}

/// The offset in `struct __sk_buff`.
const MARK_OFFSET: i16 = 8;
/// The offset of the last four bytes of a frame's destination.
const MAC_OFFSET: i32 = 2;
const STORE_BYTES: i32 = 9;
const PROGRAM_LOAD: libc::c_int = 5;
const CLASSIFIER: u32 = 3;

const PLACE: u32 = 0xffff_0000;
const HOOKS: u32 = 0xffff_fff1;
const EGRESS: u32 = 0xffff_fff3;
const KIND: u16 = 1;
const OPTIONS: u16 = 2;
const BPF_FD: u16 = 6;
const BPF_NAME: u16 = 7;
const BPF_FLAGS: u16 = 8;
const BPF_DIRECT: u32 = 1;
