//! Tests port reservations, and forwarding from ::1.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};

use testkit::eventually;
use types::{PortBinding, PortProtocol};

use crate::Test;
use crate::support::*;

pub(crate) const TESTS: &[Test] = &[
    ("reserved_ports_cannot_be_bound", reserved),
    ("a_port_that_is_taken_is_named_and_tried_again", taken),
    ("ipv6_loopback_is_forwarded", carried),
    ("a_reserved_port_listens_for_loopback_only", carried_reserved),
];

fn binding(protocol: PortProtocol, port: u16) -> PortBinding {
    PortBinding { protocol, port, address: None }
}

fn reserved() {
    let lab = Lab::new();
    let client = lab.start();
    let item = PortBinding { address: Some("127.0.0.5".parse().unwrap()), ..binding(TCP, 4_003) };
    let wanted =
        [binding(TCP, 4_001), binding(UDP, 4_002), item, binding(PortProtocol::Sctp, 4_004)];
    assert_eq!(lab.wait(client.reserve(&wanted)).unwrap(), []);
    for address in ["0.0.0.0:4001", "127.0.0.1:4001", "[::]:4001", "[::1]:4001", "127.0.0.5:4003"] {
        assert_eq!(
            TcpListener::bind(address).unwrap_err().kind(),
            ErrorKind::AddrInUse,
            "{address}"
        );
    }
    for address in ["127.0.0.1:4002", "[::1]:4002"] {
        assert_eq!(UdpSocket::bind(address).unwrap_err().kind(), ErrorKind::AddrInUse, "{address}");
    }
    // The port is reserved, but not listening.
    for address in ["127.0.0.1:4001", "[::1]:4001"] {
        let rejected = TcpStream::connect(address).unwrap_err();
        assert_eq!(rejected.kind(), ErrorKind::ConnectionRefused);
    }
    assert!(TcpListener::bind("127.0.0.1:4003").is_ok());
    // After a SIGKILL they are reserved again, and unwanted ones are free.
    let pid = lab.pid(&client);
    kill_hard(pid);
    assert_ne!(lab.pid(&client), pid);
    assert!(TcpListener::bind("127.0.0.1:4001").is_err());
    assert_eq!(lab.wait(client.reserve(&wanted[..1])).unwrap(), []);
    assert!(UdpSocket::bind("127.0.0.1:4002").is_ok());
    assert!(TcpListener::bind("127.0.0.1:4001").is_err());
}

fn taken() {
    let lab = Lab::new();
    let client = lab.start();
    let other = TcpListener::bind("[::1]:4010").unwrap();
    let wanted = [binding(TCP, 4_010), binding(TCP, 4_011)];
    assert_eq!(lab.wait(client.reserve(&wanted)).unwrap(), wanted[..1]);
    // A binding that partly fails reserves nothing.
    assert!(TcpListener::bind("127.0.0.1:4010").is_ok());
    drop(other);
    eventually("the port is reserved", || TcpListener::bind("[::1]:4010").is_err());
    assert_eq!(lab.wait(client.reserve(&wanted)).unwrap(), []);
}

fn carried() {
    let lab = Lab::new();
    let client = lab.start();
    let listener = TcpListener::bind("127.0.0.1:4020").unwrap();
    let socket = UdpSocket::bind("127.0.0.1:4020").unwrap();
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    let ports = [(TCP, 4_020), (UDP, 4_020)];
    lab.wait(client.forward_loopback6(&ports)).unwrap();

    let mut near = TcpStream::connect("[::1]:4020").unwrap();
    let (mut far, _) = listener.accept().unwrap();
    near.write_all(b"there").unwrap();
    let mut output = [0; 5];
    far.read_exact(&mut output).unwrap();
    assert_eq!(&output, b"there");
    // A half-close is forwarded.
    near.shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!(far.read(&mut output).unwrap(), 0);
    far.write_all(b"again").unwrap();
    drop(far);
    let mut rest = String::new();
    near.read_to_string(&mut rest).unwrap();
    assert_eq!(rest, "again");

    let near = UdpSocket::bind("[::1]:0").unwrap();
    near.set_read_timeout(Some(DEADLINE)).unwrap();
    near.connect("[::1]:4020").unwrap();
    for text in [b"one", b"two"] {
        near.send(text).unwrap();
        let (length, from) = socket.recv_from(&mut output).unwrap();
        assert_eq!(&output[..length], text);
        socket.send_to(text, from).unwrap();
        assert_eq!(near.recv(&mut output).unwrap(), 3);
    }
    lab.wait(client.forward_loopback6(&[])).unwrap();
    assert!(TcpStream::connect("[::1]:4020").is_err());
}

fn carried_reserved() {
    let lab = Lab::new();
    let client = lab.start();
    let run = |args: &str| {
        let status = std::process::Command::new("ip").args(args.split(' ')).status().unwrap();
        assert!(status.success(), "{args}");
    };
    run("address add 2001:db8::5/128 dev lo nodad");
    // The address becomes local a little later, once the kernel has a route to it.
    let answers = || {
        let probe = TcpListener::bind("[2001:db8::5]:0")?;
        TcpStream::connect(probe.local_addr()?)
    };
    eventually("the address answers", || answers().is_ok());
    lab.wait(client.reserve(&[binding(TCP, 4_030), binding(UDP, 4_030)])).unwrap();
    lab.wait(client.forward_loopback6(&[(TCP, 4_030), (UDP, 4_030)])).unwrap();
    // No rules forward 127.0.0.1 here, so the connection is reset, possibly before this side has
    // seen it connect.
    for address in ["[::1]:4030", "[2001:db8::5]:4030"] {
        let ended = TcpStream::connect(address).and_then(|mut near| near.read(&mut [0]));
        assert_eq!(ended.unwrap_err().kind(), ErrorKind::ConnectionReset, "{address}");
    }
    // It stays reserved after forwarding stops.
    lab.wait(client.forward_loopback6(&[])).unwrap();
    let rejected = TcpStream::connect("[::1]:4030").unwrap_err();
    assert_eq!(rejected.kind(), ErrorKind::ConnectionRefused);
    assert!(TcpListener::bind("[::1]:4030").is_err());
    lab.wait(client.forward_loopback6(&[(TCP, 4_030)])).unwrap();
    let ended = TcpStream::connect("[::1]:4030").and_then(|mut near| near.read(&mut [0]));
    assert_eq!(ended.unwrap_err().kind(), ErrorKind::ConnectionReset);
    run("address del 2001:db8::5/128 dev lo");
}

const TCP: PortProtocol = PortProtocol::Tcp;
const UDP: PortProtocol = PortProtocol::Udp;
