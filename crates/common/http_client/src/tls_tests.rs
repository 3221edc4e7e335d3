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
    #[expect(deprecated, reason = "ring is the only TLS provider; see deny.toml")]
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
fn read_greeting(config: Result<ClientConfig, Error>, name: &str) -> io::Result<()> {
    let (address, server) = serve();
    let name = ServerName::try_from(name.to_owned()).unwrap();
    let connection = ClientConnection::new(Arc::new(config.unwrap()), name).unwrap();
    let mut stream = StreamOwned::new(connection, TcpStream::connect(address).unwrap());
    let received = stream.read_exact(&mut [0; 5]);
    drop(stream);
    server.join().unwrap();
    received
}

#[test]
fn a_self_signed_certificate_is_accepted_where_it_is_trusted() {
    let dir = tempfile::tempdir().unwrap();
    let empty = || TlsSettings::from_dir(dir.path()).unwrap();
    assert!(
        read_greeting(empty().verifying_config(), "127.0.0.1").is_err(),
        "nobody vouches for it"
    );
    read_greeting(empty().insecure_config(), "elsewhere.test").unwrap();
    fs::write(dir.path().join("ca.crt"), CERTIFICATE).unwrap();
    let known = || TlsSettings::from_dir(dir.path()).unwrap().verifying_config();
    read_greeting(known(), "127.0.0.1").unwrap();
    read_greeting(known(), "registry.test").unwrap();
    assert!(read_greeting(known(), "elsewhere.test").is_err(), "it is another server's");
}

#[test]
fn a_client_certificate_needs_a_key() {
    let dir = tempfile::tempdir().unwrap();
    let read = || TlsSettings::from_dir(dir.path()).map_err(|error| error.to_string());
    assert!(TlsSettings::from_dir(&dir.path().join("missing")).unwrap().client_identity.is_none());
    fs::write(dir.path().join("client.cert"), CERTIFICATE).unwrap();
    assert!(read().unwrap_err().contains("client.key is missing"));
    fs::write(dir.path().join("client.key"), KEY).unwrap();
    assert!(read().unwrap().client_identity.is_some());
    fs::remove_file(dir.path().join("client.cert")).unwrap();
    assert!(read().unwrap_err().contains("client.cert is missing"));
}
