//! Tests delivery tracking against receivers that read, disconnect or acknowledge.

use std::net::{TcpListener, TcpStream as Peer};

use registry::tls::Trust;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::*;

const CERTIFICATE: &str = include_str!("../../../../images/registry/tests/data/server.crt");
const KEY: &str = include_str!("../../../../images/registry/tests/data/server.key");

fn server_config() -> Arc<ServerConfig> {
    let chain = vec![CertificateDer::from_pem_slice(CERTIFICATE.as_bytes()).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(KEY.as_bytes()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, key);
    Arc::new(config.unwrap())
}

/// Returns a connection and the receiver's end of it.
async fn connected(witness: Witness) -> (End, Peer) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let to = LogAddress::Tcp(listener.local_addr().unwrap().to_string());
    let end = End::open(&to, None, witness).await.unwrap();
    (end, listener.accept().unwrap().0)
}

async fn next_arrival(end: &mut End) -> io::Result<u64> {
    loop {
        if let Some(place) = end.arrived()? {
            return Ok(place);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn what_the_receiver_has_not_read_has_not_arrived() {
    let (mut end, peer) = connected(Witness::Kernel).await;
    for place in 1..=3 {
        end.send(b"a line\n").await.unwrap();
        assert_eq!(end.mark(place, "").unwrap(), None, "written is not delivered");
    }
    // With what it has not read.
    drop(peer);
    assert!(next_arrival(&mut end).await.is_err());

    let (mut end, mut peer) = connected(Witness::Kernel).await;
    end.send(b"a line\n").await.unwrap();
    end.mark(4, "").unwrap();
    peer.read_exact(&mut [0; 7]).unwrap();
    assert_eq!(next_arrival(&mut end).await.unwrap(), 4);
    assert!(end.is_settled());
}

#[tokio::test]
async fn a_receiver_that_is_asked_says_what_has_arrived() {
    let (mut end, mut peer) = connected(Witness::Receiver).await;
    for (place, name) in [(1, "first"), (2, "second"), (3, "third")] {
        end.send(b"x").await.unwrap();
        end.mark(place, name).unwrap();
    }
    peer.write_all(b"\x81\xa3ack\xa5first\x81\xa3ack\xa6sec").unwrap();
    assert_eq!(next_arrival(&mut end).await.unwrap(), 1);
    peer.write_all(b"ond").unwrap();
    assert_eq!(next_arrival(&mut end).await.unwrap(), 2);
    assert!(!end.is_settled());
}

#[tokio::test]
async fn lines_go_over_tls_to_whom_the_node_trusts() {
    let dir = tempfile::tempdir().unwrap();
    let authority = dir.path().join("ca.pem");
    std::fs::write(&authority, CERTIFICATE).unwrap();
    for (authority, is_trusted) in [(Some(authority.as_path()), true), (None, false)] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let to = LogAddress::Tcp(listener.local_addr().unwrap().to_string());
        let server = std::thread::spawn(move || {
            let connection = ServerConnection::new(server_config()).unwrap();
            let mut stream = StreamOwned::new(connection, listener.accept().unwrap().0);
            let mut heard = [0; 7];
            // Open until the other side has seen that it was read.
            stream.read_exact(&mut heard).map(|()| (heard, stream))
        });
        let tls = Arc::new(Trust::with_files(authority, None).unwrap().checked().unwrap());
        let opened = End::open(&to, Some(&tls), Witness::Kernel).await;
        assert_eq!(opened.is_ok(), is_trusted);
        if let Ok(mut end) = opened {
            end.send(b"a line\n").await.unwrap();
            end.mark(5, "").unwrap();
            assert_eq!(next_arrival(&mut end).await.unwrap(), 5);
            assert_eq!(&server.join().unwrap().unwrap().0, b"a line\n");
        }
    }
}
