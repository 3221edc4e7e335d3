//! The client outside the cluster, which places orders over HTTPS and remembers every result.
//!
//! It sends at a fixed rate however long the responses take, and tries the next node if it can't
//! connect, as a browser does with a name that has several addresses.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use integration::{Host, in_namespace};
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use crate::shop::HOST_NAME;
use crate::world::wall_time;

const ORDER_PERIOD: Duration = Duration::from_millis(250);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Client(Arc<ClientState>);

struct ClientState {
    namespace: PathBuf,
    tls: OnceLock<Arc<ClientConfig>>,
    addresses: Mutex<Vec<SocketAddr>>,
    /// In the order in which they ended.
    orders: Mutex<Vec<Order>>,
}

#[derive(Clone, Debug)]
pub(crate) struct Order {
    pub name: String,
    pub sent: Instant,
    pub ended: Instant,
    /// The release that confirmed the order, or the error.
    pub result: Result<String, String>,
    /// An earlier check has accounted for its loss.
    is_written_off: bool,
}

pub(crate) struct Traffic {
    pub sent: usize,
    pub failed: usize,
    /// The longest time between two confirmed orders.
    pub outage: Duration,
}

impl Client {
    pub(crate) fn new(host: &Host) -> Self {
        Self(Arc::new(ClientState {
            namespace: host.netns(),
            tls: OnceLock::new(),
            addresses: Mutex::default(),
            orders: Mutex::default(),
        }))
    }

    /// Sets the DNS records of the shop's name.
    pub(crate) fn point_at(&self, addresses: impl Iterator<Item = String>) -> Result<()> {
        let parsed = addresses.map(|address| format!("{address}:443").parse());
        *self.0.addresses.lock() = parsed.collect::<Result<_, _>>()?;
        Ok(())
    }

    /// Places orders until the client is dropped. It trusts only this CA, even after a restore.
    pub(crate) fn start(&self, ca: &str) -> Result<()> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(ca.as_bytes())?)?;
        #[expect(deprecated, reason = "ring is the only TLS provider; see deny.toml")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        self.0.tls.get_or_init(|| Arc::new(config));

        let state = Arc::downgrade(&self.0);
        in_namespace(&self.0.namespace, || {
            std::thread::spawn(move || {
                for number in 0.. {
                    let Some(state) = state.upgrade() else { break };
                    std::thread::spawn(move || state.place_order(number));
                    std::thread::sleep(ORDER_PERIOD);
                }
            });
            Ok(())
        })
    }

    /// Returns the confirmed orders that the database has lost since the last call.
    pub(crate) fn take_lost_orders(&self) -> Result<Vec<Order>> {
        let count = self.0.orders.lock().len();
        let state = Arc::clone(&self.0);
        let body = in_namespace(&self.0.namespace, move || state.request("GET /", count))?;
        let stored: BTreeSet<&str> = body.lines().collect();

        let mut lost = Vec::new();
        for order in &mut self.0.orders.lock()[..count] {
            if order.result.is_ok() && !order.is_written_off && !stored.contains(&*order.name) {
                order.is_written_off = true;
                lost.push(order.clone());
            }
        }
        Ok(lost)
    }

    /// Requests a page that needs no database, through the node at this address only.
    pub(crate) fn view_page(&self, address: &str) -> Result<()> {
        let address: SocketAddr = format!("{address}:443").parse()?;
        let state = Arc::clone(&self.0);
        // With no other node to try, a slow connection is not a failure.
        let view = move || state.request_through(&[address], RESPONSE_TIMEOUT, "GET /about");
        in_namespace(&self.0.namespace, view).map(drop)
    }

    pub(crate) fn orders_since(&self, since: Instant) -> Vec<Order> {
        self.0.orders.lock().iter().filter(|order| order.sent >= since).cloned().collect()
    }

    /// The time since the last confirmed order.
    pub(crate) fn outage(&self) -> Duration {
        let orders = self.0.orders.lock();
        let last = orders.iter().rfind(|order| order.result.is_ok());
        last.map_or(Duration::ZERO, |order| order.ended.elapsed())
    }

    /// `true` if more than half of the orders have failed in each five seconds of the last `time`.
    pub(crate) fn has_failed_for(&self, time: Duration) -> bool {
        let mut balances = vec![0_i32; (time.as_secs() / 5) as usize];
        for order in self.0.orders.lock().iter().rev() {
            let period = (order.ended.elapsed().as_secs() / 5) as usize;
            let Some(balance) = balances.get_mut(period) else { break };
            *balance += if order.result.is_ok() { 1 } else { -1 };
        }
        self.outage() >= time || balances.iter().all(|balance| *balance < 0)
    }

    pub(crate) fn traffic_since(&self, since: Instant) -> Traffic {
        let orders = self.orders_since(since);
        let confirmed = || orders.iter().filter(|it| it.result.is_ok()).map(|it| it.ended);
        let gaps = confirmed().zip(std::iter::once(since).chain(confirmed()));
        Traffic {
            sent: orders.len(),
            failed: orders.len() - confirmed().count(),
            outage: gaps.map(|(later, earlier)| later - earlier).max().unwrap_or_default(),
        }
    }

    pub(crate) fn log(&self) -> String {
        let line = |Order { name, sent, ended, result, .. }: &Order| {
            format!("{} {name} {:.0?} {result:?}\n", wall_time(*ended), *ended - *sent)
        };
        self.0.orders.lock().iter().map(line).collect()
    }
}

impl ClientState {
    fn place_order(&self, number: usize) {
        let name = format!("order-{number:07}");
        let sent = Instant::now();
        let result = self.request(&format!("POST /{name}"), number).map_err(|it| format!("{it:#}"));

        let mut orders = self.orders.lock();
        orders.push(Order { name, sent, ended: Instant::now(), result, is_written_off: false });
    }

    /// Returns the body of a successful response. `turn` selects the node to try first.
    fn request(&self, method_and_path: &str, turn: usize) -> Result<String> {
        let mut addresses = self.addresses.lock().clone();
        let first = turn % addresses.len();
        addresses.rotate_left(first);
        self.request_through(&addresses, CONNECT_TIMEOUT, method_and_path)
    }

    fn request_through(
        &self,
        addresses: &[SocketAddr],
        connect_timeout: Duration,
        method_and_path: &str,
    ) -> Result<String> {
        let connect = |address| TcpStream::connect_timeout(address, connect_timeout).ok();
        let socket = addresses.iter().find_map(connect).context("no node accepts a connection")?;
        socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        socket.set_nodelay(true)?;
        let node = socket.peer_addr()?.ip();

        let config = Arc::clone(self.tls.get().context("the client has not started")?);
        let connection = ClientConnection::new(config, HOST_NAME.try_into()?)?;
        let mut stream = StreamOwned::new(connection, socket);
        let request = format!(
            "{method_and_path} HTTP/1.1\r\nhost: {HOST_NAME}\r\ncontent-length: 0\r\n\
             connection: close\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).context(node)?;

        let mut response = String::new();
        stream.read_to_string(&mut response).context(node)?;
        let (head, body) = response.split_once("\r\n\r\n").context("the response is cut off")?;
        let status = head.split(' ').nth(1).unwrap_or_default();
        ensure!(status == "200", "{node}: {status} {body}");
        let length = format!("content-length: {}", body.len());
        ensure!(head.lines().any(|it| it.eq_ignore_ascii_case(&length)), "the body is cut off");
        Ok(body.to_owned())
    }
}
