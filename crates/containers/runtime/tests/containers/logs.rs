//! Tests reading a container's log, both while it is written and afterwards.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read};
use std::net::TcpListener;

use futures::StreamExt;
use interfaces::runtime::{ContainerBackend, LogOptions, LogStream};
use types::LogDriver;

use crate::support::{TestHost, block_on, eventually, shell, timeout, with};

pub(crate) const TESTS: &[crate::Test] = &[
    ("tail_since_and_until_select", || block_on(tail_since_and_until_select())),
    ("following_sees_every_line_across_rotation", || block_on(following_sees_every_line())),
    ("a_disconnected_receiver_misses_nothing", || block_on(receivers_miss_nothing())),
];

async fn tail_since_and_until_select() {
    let host = TestHost::new().await;
    let script = "for i in 1 2 3; do echo line $i; sleep 0.05; done; echo last >&2";
    host.run(&shell("a", script)).await;
    let all = host.lines("a", LogOptions::default()).await;
    assert_eq!(all.len(), 4);
    assert_eq!(all[3], (LogStream::Stderr, "last\n".to_owned()));
    for (tail, count) in [(0, 0), (1, 1), (3, 3), (9, 4)] {
        let options = LogOptions { tail: Some(tail), ..LogOptions::default() };
        assert_eq!(host.lines("a", options).await, all[4 - count..], "tail {tail}");
    }
    let stream = host.runtime.logs("a", LogOptions::default());
    let lines: Vec<_> = stream.map(Result::unwrap).collect().await;
    let third = base::Timestamp(lines[2].at_ns / 1_000_000);
    let since = LogOptions { since: Some(third), ..LogOptions::default() };
    assert_eq!(host.lines("a", since).await, all[2..]);
    let until = LogOptions { until: Some(third), ..LogOptions::default() };
    assert_eq!(host.lines("a", until).await, all[..3]);
    let missing = host.runtime.logs("nope", LogOptions::default()).next().await;
    assert!(missing.unwrap().is_err());
}

async fn following_sees_every_line() {
    let host = TestHost::new().await;
    let config = with(
        shell(
            "a",
            "while [ ! -e /go ]; do sleep 0.05; done; seq 1 20000; sleep 0.2; seq 20001 20010",
        ),
        |c| {
            c.log_file_bytes = 64 * 1024;
            c.log_files = 40;
        },
    );
    host.start(&config).await.unwrap();
    let stream = host.runtime.logs("a", LogOptions { follow: true, ..LogOptions::default() });
    let pid = host.pid("a").await;
    std::fs::write(format!("/proc/{pid}/root/go"), "").unwrap();
    let lines: Vec<_> = timeout(stream.collect::<Vec<_>>()).await;
    let numbers: Vec<u32> = lines
        .into_iter()
        .map(|line| String::from_utf8(line.unwrap().data.to_vec()).unwrap().trim().parse().unwrap())
        .collect();
    let expected: Vec<u32> = (1..=20_010).collect();
    assert_eq!(numbers.len(), expected.len());
    assert_eq!(numbers, expected);
    let dir = host.data_dir().join("containers/a");
    let files = std::fs::read_dir(&dir)
        .unwrap()
        .flatten()
        .filter(|entry| entry.file_name().to_string_lossy().starts_with("output.log"));
    assert!(files.count() > 5, "it rotated");

    // A reader that disconnects doesn't affect the container.
    host.start(&shell("b", "while :; do echo x; sleep 0.01; done")).await.unwrap();
    let mut stream = host.runtime.logs("b", LogOptions { follow: true, ..LogOptions::default() });
    stream.next().await.unwrap().unwrap();
    drop(stream);
    eventually("it goes on", async || host.output("b").await.lines().count() > 20).await;
}

async fn receivers_miss_nothing() {
    let host = TestHost::new().await;
    let receiver = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("tcp://{}", receiver.local_addr().unwrap());
    let config = with(shell("a", "for i in $(seq 300); do echo \"line $i;\"; done"), |c| {
        let options = [("syslog-address".to_owned(), address)].into();
        c.log_driver = Some(LogDriver { name: "syslog".into(), options });
    });
    host.start(&config).await.unwrap();
    let received = tokio::task::spawn_blocking(move || {
        // Close the first connection with most of the data unread.
        let mut first = receiver.accept().unwrap().0;
        first.read_exact(&mut [0; 10]).unwrap();
        drop(first);
        let lines = BufReader::new(receiver.accept().unwrap().0).lines();
        let numbers = lines.map(|line| {
            let line = line.unwrap();
            let number = line.split("line ").nth(1).and_then(|end| end.split(';').next());
            number.unwrap().parse::<u32>().unwrap()
        });
        let mut all = BTreeSet::new();
        for number in numbers {
            all.insert(number);
            if number == 300 {
                break;
            }
        }
        all
    });
    let received = timeout(received).await.unwrap();
    assert_eq!(received, (1..=300).collect());
}
