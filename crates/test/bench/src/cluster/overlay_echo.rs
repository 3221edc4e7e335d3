//! The data path of a simulated agent. It responds to a real node's VXLAN packets, so that the
//! node finds its peers healthy, and a benchmark can see where the node routes its traffic.

use std::net::Ipv4Addr;

use anyhow::{Context, Result};
use tokio::net::UdpSocket;
use types::limits::DATA_PATH_PORT_DEFAULT;

const VXLAN_HEADER_BYTES: usize = 8;
const ETHERNET_HEADER_BYTES: usize = 14;
const IPV4_HEADER_BYTES: usize = 20;
const IPV6_HEADER_BYTES: usize = 40;
/// UDP's and ICMPv6's headers both have this length.
const TRANSPORT_HEADER_BYTES: usize = 8;
const UDP: u8 = 17;
const ICMPV6: u8 = 58;
const ECHO_REQUEST: u8 = 128;
const ECHO_REPLY: u8 = 129;

pub(super) struct OverlayEcho(UdpSocket);

impl OverlayEcho {
    pub(super) async fn bind(address: Ipv4Addr) -> Result<Self> {
        let socket = UdpSocket::bind((address, DATA_PATH_PORT_DEFAULT)).await;
        Ok(Self(socket.with_context(|| format!("cannot listen for VXLAN on {address}"))?))
    }

    /// Runs until it is dropped.
    pub(super) async fn run(self) {
        let mut buffer = vec![0; 1_500];
        while let Ok((length, sender)) = self.0.recv_from(&mut buffer).await {
            let packet = &mut buffer[..length];
            if turn_around(packet).is_some() {
                // A lost reply shows in the results.
                let _ = self.0.send_to(packet, (sender.ip(), DATA_PATH_PORT_DEFAULT)).await;
            }
        }
    }
}

/// Turns a probe or a UDP datagram into its reply. Returns `None` for any other packet.
fn turn_around(packet: &mut [u8]) -> Option<()> {
    let frame = packet.get_mut(VXLAN_HEADER_BYTES..)?;
    let (ethernet, ip) = frame.split_at_mut_checked(ETHERNET_HEADER_BYTES)?;
    swap_halves(&mut ethernet[..12]);

    if ip.first()? >> 4 == 4 {
        let (header, rest) = ip.split_at_mut_checked(IPV4_HEADER_BYTES)?;
        let udp = rest.get_mut(..TRANSPORT_HEADER_BYTES).filter(|_| header[9] == UDP)?;
        swap_halves(&mut header[12..]);
        swap_halves(&mut udp[..4]);
        // The sender may have left the checksum to its network card. Zero means that there is none.
        udp[6..].fill(0);
        return Some(());
    }

    let (header, rest) = ip.split_at_mut_checked(IPV6_HEADER_BYTES)?;
    let icmp = rest.get_mut(..TRANSPORT_HEADER_BYTES)?;
    if header[6] != ICMPV6 || icmp[0] != ECHO_REQUEST {
        return None;
    }
    swap_halves(&mut header[8..]);
    icmp[0] = ECHO_REPLY;
    // The sum grows by 0x100, so its complement shrinks by as much, with the borrow wrapped around.
    let (checksum, borrow) = u16::from_be_bytes([icmp[2], icmp[3]]).overflowing_sub(0x100);
    icmp[2..4].copy_from_slice(&(checksum - u16::from(borrow)).to_be_bytes());
    Some(())
}

/// Swaps a source and a destination, which leaves every checksum as it is.
fn swap_halves(pair: &mut [u8]) {
    pair.rotate_left(pair.len() / 2);
}
