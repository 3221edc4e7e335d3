//! The server of the generated network tests. It echoes each TCP line and UDP datagram on `$PORT`,
//! after `$ID` and the client's address.
//!
//! Like a game or VPN server, it keeps sending to a UDP client that says `subscribe`. As PID 1 it
//! ignores SIGTERM, so that continues throughout its stop grace period.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

const SUBSCRIPTION_TIME: Duration = Duration::from_secs(3);
const SEND_PERIOD: Duration = Duration::from_millis(50);

fn main() -> anyhow::Result<()> {
    let port: u16 = std::env::var("PORT")?.parse()?;
    let id: &'static str = std::env::var("ID")?.leak();
    let udp = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port))?;
    let tcp = TcpListener::bind((Ipv6Addr::UNSPECIFIED, port))?;

    std::thread::spawn(move || serve_udp(&udp, id));
    for stream in tcp.incoming().flatten() {
        std::thread::spawn(move || serve_tcp(&stream, id));
    }
    Ok(())
}

fn serve_tcp(mut stream: &TcpStream, id: &str) -> io::Result<()> {
    let client = stream.peer_addr()?;
    stream.set_nodelay(true)?;
    for line in BufReader::new(stream).lines() {
        stream.write_all(&response(id, client, line?.as_bytes()))?;
    }
    Ok(())
}

fn serve_udp(socket: &UdpSocket, id: &str) -> io::Result<()> {
    let mut subscribers: BTreeMap<SocketAddr, Instant> = BTreeMap::new();
    let mut buffer = vec![0; 65_536];
    loop {
        socket.set_read_timeout((!subscribers.is_empty()).then_some(SEND_PERIOD))?;
        if let Ok((length, client)) = socket.recv_from(&mut buffer) {
            let _ = socket.send_to(&response(id, client, &buffer[..length]), client);
            if &buffer[..length] == b"subscribe" {
                subscribers.insert(client, Instant::now());
            }
            continue;
        }

        subscribers.retain(|_, since| since.elapsed() < SUBSCRIPTION_TIME);
        for client in subscribers.keys() {
            let _ = socket.send_to(&response(id, *client, b"subscribe"), client);
        }
    }
}

fn response(id: &str, client: SocketAddr, payload: &[u8]) -> Vec<u8> {
    [format!("{id} {} ", client.ip().to_canonical()).as_bytes(), payload, b"\n"].concat()
}
