//! Tests forwarding to upstream servers, and hostile containers.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use hickory_proto::op::{Edns, Message, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::rdata::opt::EdnsOption;
use hickory_proto::rr::{RData, Record, RecordType};
use netd::{Forwarding, QueryOrigin, UpstreamServer};
use testkit::eventually;

use crate::Test;
use crate::support::*;

pub(crate) const TESTS: &[Test] = &[
    ("queries_are_forwarded_from_the_right_namespace", origins),
    ("servers_are_tried_in_turn_and_remembered", in_turn),
    ("a_truncated_response_is_retried_over_tcp", cut),
    ("a_lost_datagram_is_sent_again", lost),
    ("edns_options_are_not_passed_on", neighbours),
    ("single_label_names_use_the_search_domains", domains),
    ("queries_in_flight_are_limited", bounded),
    ("a_forged_response_is_ignored", forged),
    ("garbage_and_slow_connections_are_harmless", hostile),
];

/// Starts a server that responds with 192.0.2.N, or not at all. It stops with the process.
fn server(on: &str, last: u8, code: Option<ResponseCode>) -> (SocketAddr, Arc<AtomicUsize>) {
    let udp = UdpSocket::bind((on, 0)).unwrap();
    let address = udp.local_addr().unwrap();
    let tcp = TcpListener::bind(address).unwrap();
    let requested = Arc::new(AtomicUsize::new(0));
    let counter = requested.clone();
    std::thread::spawn(move || {
        let mut buffer = [0; 4_096];
        while let Ok((length, from)) = udp.recv_from(&mut buffer) {
            counter.fetch_add(1, Ordering::SeqCst);
            let Some(code) = code else { continue };
            let answer = reply(&buffer[..length], last, code, true);
            udp.send_to(&answer, from).unwrap();
        }
    });
    std::thread::spawn(move || {
        for stream in tcp.incoming() {
            let mut stream = stream.unwrap();
            let mut length = [0; 2];
            stream.read_exact(&mut length).unwrap();
            let mut question = vec![0; usize::from(u16::from_be_bytes(length))];
            stream.read_exact(&mut question).unwrap();
            let answer = reply(&question, last, code.unwrap(), false);
            stream.write_all(&(answer.len() as u16).to_be_bytes()).unwrap();
            stream.write_all(&answer).unwrap();
        }
    });
    (address, requested)
}

/// Names that begin with `large` have 100 addresses.
fn reply(question: &[u8], last: u8, code: ResponseCode, cuts: bool) -> Vec<u8> {
    let question = Message::from_vec(question).unwrap();
    let name = question.queries[0].name().clone();
    let is_large = name.to_ascii().starts_with("large");
    let mut message = question.into_response();
    message.metadata.response_code = code;
    message.edns = None;
    if code == ResponseCode::NoError {
        let count = if is_large { 100 } else { 1 };
        for _ in 0..count {
            let data = RData::A(A(std::net::Ipv4Addr::new(192, 0, 2, last)));
            message.add_answer(Record::from_rdata(name.clone(), 300, data));
        }
    }
    if is_large && cuts {
        message.answers.clear();
        message.metadata.truncation = true;
    }
    message.to_vec().unwrap()
}

/// Starts a UDP server whose responses `say` computes. It stops with the process.
fn custom_server(mut say: impl FnMut(Message) -> Option<Message> + Send + 'static) -> SocketAddr {
    let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = udp.local_addr().unwrap();
    std::thread::spawn(move || {
        let mut buffer = [0; 4_096];
        while let Ok((length, from)) = udp.recv_from(&mut buffer) {
            if let Some(answer) = say(Message::from_vec(&buffer[..length]).unwrap()) {
                udp.send_to(&answer.to_vec().unwrap(), from).unwrap();
            }
        }
    });
    address
}

fn lost() {
    let lab = Lab::new();
    let space = Namespace::create();
    let client = lab.start();
    let mut requested = 0;
    let address = custom_server(move |question| {
        requested += 1;
        let answer = reply(&question.to_vec().unwrap(), 1, ResponseCode::NoError, true);
        (requested > 2).then(|| Message::from_vec(&answer).unwrap())
    });
    let forward = servers(&[(address, QueryOrigin::Host)]);
    let port = lab.wait(client.serve(container("a", &space, &[1], forward))).unwrap();
    assert_eq!(space.addresses(port, "www.example."), ["192.0.2.1"]);
}

/// Adds a cookie (RFC 7873).
fn with_cookie(message: &mut Message, cookie: &[u8]) {
    let mut edns = Edns::new();
    edns.set_max_payload(4_096);
    edns.options_mut().insert(EdnsOption::Unknown(COOKIE, cookie.to_vec()));
    message.set_edns(edns);
}

fn neighbours() {
    let lab = Lab::new();
    let space = Namespace::create();
    let client = lab.start();
    let (received, hears) = std::sync::mpsc::sync_channel(16);
    let address = custom_server(move |question| {
        let edns = question.edns.clone();
        received
            .send(edns.map(|edns| (edns.max_payload(), edns.options().as_ref().len())))
            .unwrap();
        let answer = reply(&question.to_vec().unwrap(), 1, ResponseCode::NoError, true);
        let mut answer = Message::from_vec(&answer).unwrap();
        with_cookie(&mut answer, b"12345678and the server's");
        Some(answer)
    });
    let forward = servers(&[(address, QueryOrigin::Host)]);
    let port = lab.wait(client.serve(container("a", &space, &[1], forward))).unwrap();
    // The second query is answered from the cache.
    for cookie in [b"12345678", b"87654321"] {
        let mut question = question("www.example.", RecordType::A);
        with_cookie(&mut question, cookie);
        let answer = space.enter(|| exchange(port, &question.to_vec().unwrap())).unwrap();
        let answer = Message::from_vec(&answer).unwrap();
        assert_eq!(addresses(&answer), ["192.0.2.1"]);
        let edns = answer.edns.unwrap();
        assert_eq!((edns.max_payload(), edns.options().as_ref().len()), (1_232, 0));
    }
    assert_eq!(hears.recv().unwrap(), Some((1_232, 0)));
    // A client that doesn't use EDNS gets no EDNS in the response.
    assert!(space.query(port, "www.example.", RecordType::A).edns.is_none());
    assert_eq!(hears.recv().unwrap(), None);
    assert!(hears.try_recv().is_err());
}

fn domains() {
    let lab = Lab::new();
    let space = Namespace::create();
    let client = lab.start();
    let address = custom_server(|question| {
        let is_there = question.queries[0].name().to_ascii() == "files.b.example.";
        let code = if is_there { ResponseCode::NoError } else { ResponseCode::NXDomain };
        let answer = reply(&question.to_vec().unwrap(), 1, code, true);
        Some(Message::from_vec(&answer).unwrap())
    });
    let forward = servers(&[(address, QueryOrigin::Host)]);
    let search = vec!["a.example".to_owned(), "b.example".to_owned()];
    let wanted = netd::DnsClient { search, ..container("a", &space, &[1], forward) };
    let port = lab.wait(client.serve(wanted)).unwrap();
    lab.wait(client.update(&network_map())).unwrap();
    for _ in 0..2 {
        let found = space.query(port, "files.", RecordType::A);
        assert_eq!(found.queries[0].name().to_ascii(), "files.");
        assert_eq!(found.answers[0].data.to_string(), "files.b.example.");
        assert_eq!(addresses(&found), ["192.0.2.1"]);
    }
    for name in ["nobody.", "files.c."] {
        let answer = space.query(port, name, RecordType::A);
        assert_eq!(answer.metadata.response_code, ResponseCode::NXDomain, "{name}");
    }
    assert_eq!(space.addresses(port, "web."), ["10.0.1.100"]);
}

/// The code of the EDNS option.
const COOKIE: u16 = 10;

fn servers(list: &[(SocketAddr, QueryOrigin)]) -> Forwarding {
    Forwarding::Servers(
        list.iter()
            .map(|(address, from)| UpstreamServer { address: *address, from: *from })
            .collect(),
    )
}

fn origins() {
    let lab = Lab::new();
    let space = Namespace::create();
    let client = lab.start();
    let (host, _) = server("127.0.0.1", 1, Some(ResponseCode::NoError));
    let (inside, _) = space.enter(|| server("127.0.0.1", 2, Some(ResponseCode::NoError)));
    for (address, from, expected) in
        [(host, QueryOrigin::Host, "192.0.2.1"), (inside, QueryOrigin::Container, "192.0.2.2")]
    {
        let forward = servers(&[(address, from)]);
        let port = lab.wait(client.serve(container("a", &space, &[1], forward))).unwrap();
        assert_eq!(space.addresses(port, "www.example."), [expected]);
        let by_tcp = space.query_by_tcp(port, "tcp.example.", RecordType::A);
        assert_eq!(addresses(&by_tcp), [expected]);
    }
    let forward = servers(&[]);
    let port = lab.wait(client.serve(container("a", &space, &[1], forward))).unwrap();
    let nobody = space.query(port, "www.example.", RecordType::A);
    assert_eq!(nobody.metadata.response_code, ResponseCode::ServFail);
}

fn in_turn() {
    let lab = Lab::new();
    let space = Namespace::create();
    let client = lab.start();
    let (silent, _) = server("127.0.0.1", 1, None);
    let (failing, failures) = server("127.0.0.1", 2, Some(ResponseCode::ServFail));
    let (good, requested) = server("127.0.0.1", 3, Some(ResponseCode::NoError));
    let host = QueryOrigin::Host;
    let forward = servers(&[(silent, host), (failing, host), (good, host)]);
    let port = lab.wait(client.serve(container("a", &space, &[1], forward))).unwrap();
    assert_eq!(space.addresses(port, "www.example."), ["192.0.2.3"]);
    // The cache ignores case, and the response has the second query's ID.
    assert_eq!(space.addresses(port, "WWW.example."), ["192.0.2.3"]);
    assert_eq!((failures.load(Ordering::SeqCst), requested.load(Ordering::SeqCst)), (1, 1));
    assert_eq!(lab.wait(client.status()).unwrap().counters.cached, 1);
}

fn cut() {
    let lab = Lab::new();
    let space = Namespace::create();
    let client = lab.start();
    let (address, _) = server("127.0.0.1", 1, Some(ResponseCode::NoError));
    let forward = servers(&[(address, QueryOrigin::Host)]);
    let port = lab.wait(client.serve(container("a", &space, &[1], forward))).unwrap();
    assert!(space.query(port, "large.example.", RecordType::A).metadata.truncation);
    assert_eq!(space.query_by_tcp(port, "large.example.", RecordType::A).answers.len(), 100);
    // Now it is cached, and still too large for a datagram.
    assert!(space.query(port, "large.example.", RecordType::A).metadata.truncation);
}

fn bounded() {
    let lab = Lab::new();
    let space = Namespace::create();
    let client = lab.start();
    let (silent, requested) = server("127.0.0.1", 1, None);
    let forward = servers(&[(silent, QueryOrigin::Host)]);
    let port = lab.wait(client.serve(container("a", &space, &[1], forward))).unwrap();
    lab.wait(client.update(&network_map())).unwrap();
    let socket = space.enter(|| UdpSocket::bind("127.0.0.1:0").unwrap());
    socket.connect(("127.0.0.11", port)).unwrap();
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    let send = |numbers: std::ops::Range<u64>| {
        for n in numbers {
            let question = question(&format!("n{n}.example."), RecordType::A);
            socket.send(&question.to_vec().unwrap()).unwrap();
        }
    };
    // Send no more at once than the kernel's queue holds.
    send(0..200);
    eventually("they are taken", || lab.wait(client.status()).unwrap().counters.questions == 200);
    send(200..300);
    let mut buffer = [0; 512];
    let length = socket.recv(&mut buffer).unwrap();
    let rejected = Message::from_vec(&buffer[..length]).unwrap();
    assert_eq!(rejected.metadata.response_code, ResponseCode::ServFail);
    assert_eq!(space.addresses(port, "web."), ["10.0.1.100"]);
    eventually("the server is asked", || requested.load(Ordering::SeqCst) >= 200);
    let counters = lab.wait(client.status()).unwrap().counters;
    assert!(counters.refused >= 44 && counters.forwarded <= 256, "{counters:?}");
}

fn forged() {
    let lab = Lab::new();
    let space = Namespace::create();
    let client = lab.start();
    let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = udp.local_addr().unwrap();
    std::thread::spawn(move || {
        let mut buffer = [0; 4_096];
        let (length, from) = udp.recv_from(&mut buffer).unwrap();
        let question = &buffer[..length];
        let good = reply(question, 1, ResponseCode::NoError, true);
        let mut wrong_number = reply(question, 66, ResponseCode::NoError, true);
        wrong_number[0] ^= 1;
        let mut wrong_name = reply(question, 66, ResponseCode::NoError, true);
        wrong_name[13] ^= 1;
        let stranger = UdpSocket::bind("127.0.0.1:0").unwrap();
        stranger.send_to(&reply(question, 66, ResponseCode::NoError, true), from).unwrap();
        for answer in [&b"x"[..], &wrong_number, &wrong_name, question, &good] {
            udp.send_to(answer, from).unwrap();
        }
    });
    let forward = servers(&[(address, QueryOrigin::Host)]);
    let port = lab.wait(client.serve(container("a", &space, &[1], forward))).unwrap();
    assert_eq!(space.addresses(port, "www.example."), ["192.0.2.1"]);
    assert_eq!(lab.wait(client.status()).unwrap().counters.mismatched, 4);
}

fn hostile() {
    let lab = Lab::new();
    let space = Namespace::create();
    let other = Namespace::create();
    let client = lab.start();
    let port = lab.serve(&client, "a", &space, &[1]);
    let other_port = lab.serve(&client, "b", &other, &[1]);
    lab.wait(client.update(&network_map())).unwrap();
    let socket = space.enter(|| UdpSocket::bind("127.0.0.1:0").unwrap());
    socket.connect(("127.0.0.11", port)).unwrap();
    {
        for length in (0..2_000_usize).chain([60_000]) {
            let bytes: Vec<u8> = (0..length).map(|at| (at * length % 251) as u8).collect();
            socket.send(&bytes).unwrap();
            if length % 25 == 0 && length < 2_000 {
                // Send no more at once than the kernel's queue holds.
                let taken = || lab.wait(client.status()).unwrap().counters.questions;
                eventually("they are taken", || taken() > length as u64);
            }
        }
        // A name that points to itself.
        let mut looped = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        looped.extend([0xc0, 12, 0, 1, 0, 1]);
        socket.send(&looped).unwrap();
    }
    let held: Vec<TcpStream> = space.enter(|| {
        // Each announces a long message.
        (0..1_000)
            .map(|_| {
                let mut stream = TcpStream::connect(("127.0.0.11", port)).unwrap();
                let _ = stream.write_all(&[1]);
                stream
            })
            .collect()
    });
    eventually("too many are refused", || {
        lab.wait(client.status()).unwrap().counters.connections_refused >= 900
    });
    assert_eq!(space.addresses(port, "web."), ["10.0.1.100"]);
    assert_eq!(addresses(&other.query_by_tcp(other_port, "web.", RecordType::A)), ["10.0.1.100"]);
    eventually("slow ones are closed", || {
        lab.wait(client.status()).unwrap().counters.connections_slow >= 100
    });
    assert_eq!(addresses(&space.query_by_tcp(port, "web.", RecordType::A)), ["10.0.1.100"]);
    assert!(lab.wait(client.status()).unwrap().counters.malformed > 1_900);
    drop(held);
}
