//! Tests delivery tracking against receivers that read, disconnect or acknowledge.

use std::net::{TcpListener, TcpStream as Peer};

use http_client::TlsSettings;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::*;

const CERTIFICATE: &str = include_str!("../../../../common/http_client/tests/data/server.crt");
const KEY: &str = include_str!("../../../../common/http_client/tests/data/server.key");

fn server_config() -> Arc<ServerConfig> {
    let chain = vec![CertificateDer::from_pem_slice(CERTIFICATE.as_bytes()).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(KEY.as_bytes()).unwrap();
    #[expect(deprecated, reason = "ring is the only TLS provider; see deny.toml")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, key);
    Arc::new(config.unwrap())
}

/// Returns a connection and the receiver's end of it.
async fn connect(witness: AckSource) -> (LogConnection, Peer) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let to = LogAddress::Tcp(listener.local_addr().unwrap().to_string());
    let connection = LogConnection::open(&to, None, witness).await.unwrap();
    (connection, listener.accept().unwrap().0)
}

async fn next_delivery(connection: &mut LogConnection) -> io::Result<u64> {
    loop {
        if let Some(place) = connection.poll_delivered()? {
            return Ok(place);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn unread_messages_are_not_delivered() {
    let (mut connection, peer) = connect(AckSource::Kernel).await;
    for place in 1..=3 {
        connection.send(b"a line\n").await.unwrap();
        assert_eq!(connection.checkpoint(place, "").unwrap(), None, "written is not delivered");
    }
    // Closes the connection with unread data.
    drop(peer);
    assert!(next_delivery(&mut connection).await.is_err());

    let (mut connection, mut peer) = connect(AckSource::Kernel).await;
    connection.send(b"a line\n").await.unwrap();
    connection.checkpoint(4, "").unwrap();
    peer.read_exact(&mut [0; 7]).unwrap();
    assert_eq!(next_delivery(&mut connection).await.unwrap(), 4);
    assert!(connection.is_idle());
}

#[tokio::test]
async fn acknowledgements_advance_the_delivered_position() {
    let (mut connection, mut peer) = connect(AckSource::Receiver).await;
    for (place, name) in [(1, "first"), (2, "second"), (3, "third")] {
        connection.send(b"x").await.unwrap();
        connection.checkpoint(place, name).unwrap();
    }
    peer.write_all(b"\x81\xa3ack\xa5first\x81\xa3ack\xa6sec").unwrap();
    assert_eq!(next_delivery(&mut connection).await.unwrap(), 1);
    peer.write_all(b"ond").unwrap();
    assert_eq!(next_delivery(&mut connection).await.unwrap(), 2);
    assert!(!connection.is_idle());
}

#[tokio::test]
async fn tls_connects_only_to_a_trusted_receiver() {
    let dir = tempfile::tempdir().unwrap();
    let ca_file = dir.path().join("ca.pem");
    std::fs::write(&ca_file, CERTIFICATE).unwrap();
    for (ca_file, is_trusted) in [(Some(ca_file.as_path()), true), (None, false)] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let to = LogAddress::Tcp(listener.local_addr().unwrap().to_string());
        let server = std::thread::spawn(move || {
            let connection = ServerConnection::new(server_config()).unwrap();
            let mut stream = StreamOwned::new(connection, listener.accept().unwrap().0);
            let mut received = [0; 7];
            // Stays open until the sender has seen that the data was read.
            stream.read_exact(&mut received).map(|()| (received, stream))
        });
        let tls =
            Arc::new(TlsSettings::from_files(ca_file, None).unwrap().verifying_config().unwrap());
        let opened = LogConnection::open(&to, Some(&tls), AckSource::Kernel).await;
        assert_eq!(opened.is_ok(), is_trusted);
        if let Ok(mut end) = opened {
            end.send(b"a line\n").await.unwrap();
            end.checkpoint(5, "").unwrap();
            assert_eq!(next_delivery(&mut end).await.unwrap(), 5);
            assert_eq!(&server.join().unwrap().unwrap().0, b"a line\n");
        }
    }
}
