//! Tests which clients accept a server with a self-signed certificate.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

use rustls::{ClientConnection, ServerConfig, ServerConnection, StreamOwned};

use super::*;

/// A certificate as `openssl req -x509` creates it, which is both a CA and a server certificate. It
/// is valid for 127.0.0.1 and `registry.test` until 2120.
const CERTIFICATE: &str = include_str!("../tests/data/server.crt");
const KEY: &str = include_str!("../tests/data/server.key");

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

/// Starts a server that accepts one connection and sends `hello`.
fn serve() -> (std::net::SocketAddr, std::thread::JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let server = std::thread::spawn(move || {
        let connection = ServerConnection::new(server_config()).unwrap();
        let mut stream = StreamOwned::new(connection, listener.accept().unwrap().0);
        let _ = stream.write_all(b"hello").and_then(|()| stream.flush());
    });
    (address, server)
}

/// Starts a server, connects to it as `name` and reads its greeting.
fn hear(config: Result<ClientConfig, Error>, name: &str) -> io::Result<()> {
    let (address, server) = serve();
    let name = ServerName::try_from(name.to_owned()).unwrap();
    let connection = ClientConnection::new(Arc::new(config.unwrap()), name).unwrap();
    let mut stream = StreamOwned::new(connection, TcpStream::connect(address).unwrap());
    let heard = stream.read_exact(&mut [0; 5]);
    drop(stream);
    server.join().unwrap();
    heard
}

#[test]
fn a_certificate_that_is_an_authority_serves_where_it_is_known() {
    let dir = tempfile::tempdir().unwrap();
    let empty = || Trust::with_dir(dir.path()).unwrap();
    assert!(hear(empty().checked(), "127.0.0.1").is_err(), "nobody vouches for it");
    hear(empty().unchecked(), "elsewhere.test").unwrap();
    fs::write(dir.path().join("ca.crt"), CERTIFICATE).unwrap();
    let known = || Trust::with_dir(dir.path()).unwrap().checked();
    hear(known(), "127.0.0.1").unwrap();
    hear(known(), "registry.test").unwrap();
    assert!(hear(known(), "elsewhere.test").is_err(), "it is another server's");
}

#[test]
fn what_this_node_shows_has_a_key() {
    let dir = tempfile::tempdir().unwrap();
    let read = || Trust::with_dir(dir.path()).map_err(|error| error.to_string());
    assert!(Trust::with_dir(&dir.path().join("missing")).unwrap().own.is_none());
    fs::write(dir.path().join("client.cert"), CERTIFICATE).unwrap();
    assert!(read().unwrap_err().contains("client.key is missing"));
    fs::write(dir.path().join("client.key"), KEY).unwrap();
    assert!(read().unwrap().own.is_some());
    fs::remove_file(dir.path().join("client.cert")).unwrap();
    assert!(read().unwrap_err().contains("client.cert is missing"));
}
