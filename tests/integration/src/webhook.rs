//! A webhook on a test host, which records the requests that it receives.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Result;
use parking_lot::Mutex;

use crate::{Host, SHORT, in_namespace};

/// The path and the body of each request.
type Requests = Mutex<Vec<(String, String)>>;

/// Accepts every request until it is dropped.
pub struct Webhook {
    origin: String,
    requests: Arc<Requests>,
}

impl Webhook {
    /// Listens on a free port of the host's address.
    ///
    /// # Errors
    /// Fails if it cannot listen there.
    pub fn serve(host: &Host) -> Result<Self> {
        let address = format!("{}:0", host.address());
        let namespace = Path::new("/run/netns").join(host.namespace());
        let listener = in_namespace(&namespace, move || Ok(TcpListener::bind(address)?))?;
        listener.set_nonblocking(true)?;
        let origin = format!("http://{}", listener.local_addr()?);
        let requests = Arc::new(Requests::default());
        let shared: Weak<Requests> = Arc::downgrade(&requests);
        std::thread::spawn(move || {
            while let Some(requests) = shared.upgrade() {
                match listener.accept() {
                    // The sender may be a daemon that the test has just killed.
                    Ok((stream, _)) => drop(respond(&stream, &requests)),
                    Err(_) => std::thread::sleep(Duration::from_millis(20)),
                }
            }
        });
        Ok(Self { origin, requests })
    }

    #[must_use]
    pub fn url(&self, path: &str) -> String {
        format!("{}{path}", self.origin)
    }

    /// The bodies of the requests for a path, oldest first.
    #[must_use]
    pub fn received(&self, path: &str) -> Vec<String> {
        let requests = self.requests.lock();
        requests.iter().filter(|(at, _)| at == path).map(|(_, body)| body.clone()).collect()
    }
}

fn respond(mut stream: &TcpStream, requests: &Requests) -> Result<()> {
    stream.set_read_timeout(Some(SHORT))?;
    let mut reader = BufReader::new(stream);
    let head = (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    let head: Vec<String> = head.collect();
    let path = head.first().and_then(|line| line.split(' ').nth(1)).unwrap_or_default();
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = String::new();
    reader.take(length.unwrap_or(0)).read_to_string(&mut body)?;
    requests.lock().push((path.to_owned(), body));
    Ok(stream.write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n")?)
}
