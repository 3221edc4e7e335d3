//! Forwards a container's log to the receiver of its log driver.
//!
//! The forwarder follows the log file and records how far the receiver has got. An unreachable
//! receiver therefore never blocks the container, and misses nothing that the node still has. After
//! an interruption, some lines may be delivered twice.

mod connection;
mod format;
mod plugin;
mod plugin_session;
mod position;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::future::BoxFuture;
use http_client::TlsSettings;
use interfaces::runtime::LogLine;
use rustls::ClientConfig;
use supervision::Backoff;

use shim::files;
use shim::oci::OciConfig;
use types::{LogAddress, LogDriver};

use self::connection::{AckSource, LogConnection};
use self::format::LogFormatter;
pub use self::plugin::PluginForwarder;
use self::position::ForwardPosition;
use crate::{ContainerMetadata, LogSource};

/// Fills the container's names into `template`, the value of the log option `tag`.
#[must_use]
pub fn expand_tag(template: &str, container: &ContainerMetadata) -> String {
    let options = [("tag".to_owned(), template.to_owned())].into();
    let driver = LogDriver { options, ..LogDriver::default() };
    LogFormatter::new(&driver, container, &[], &LogAddress::Tcp(String::new())).tag
}

/// Returns the `attrs` that the log options select for each line of a json-file log.
#[must_use]
pub fn line_attrs(
    driver: &LogDriver,
    container: &ContainerMetadata,
    env: &[String],
) -> std::collections::BTreeMap<String, String> {
    let formatter = LogFormatter::new(driver, container, env, &LogAddress::Tcp(String::new()));
    let tag = driver.options.contains_key("tag").then(|| ("tag".to_owned(), formatter.tag));

    let mut bytes = 0;
    let fits = |(name, value): &(String, String)| {
        bytes += name.len() + value.len();
        bytes <= ATTRS_BYTES_MAX
    };
    tag.into_iter().chain(formatter.extra).take_while(fits).collect()
}

/// Every line repeats them.
const ATTRS_BYTES_MAX: usize = 4 * 1024;

/// Sends a container's log to `address` until the container has ended and all lines have arrived.
///
/// All runs of a container share one log, so only one call per container may be active.
pub fn forward(
    container: Arc<dyn LogSource>,
    metadata: ContainerMetadata,
    driver: LogDriver,
    address: LogAddress,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut forwarder = LogForwarder {
            formatter: LogFormatter::new(&driver, &metadata, &environment(&*container), &address),
            position: ForwardPosition::load(&*container),
            saved_at: Instant::now(),
            container,
            container_id: metadata.id,
            driver,
            address,
        };
        if !forwarder.position.resume(&*forwarder.container) {
            return;
        }
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        loop {
            let started = Instant::now();
            match forwarder.run().await {
                Ok(()) => return forwarder.save_position(),
                Err(error) => forwarder.log_failure(&error),
            }
            forwarder.save_position();
            if !forwarder.container.dir().exists() || forwarder.container.is_replaced() {
                return;
            }
            if started.elapsed() > BACKOFF_MAX {
                backoff.reset();
            } else {
                backoff.grow();
            }
            tokio::time::sleep(backoff.delay()).await;
        }
    })
}

/// Builds the TLS configuration from the options of Docker's syslog driver.
fn tls_config(driver: &LogDriver) -> io::Result<Arc<ClientConfig>> {
    let option = |name: &str| driver.options.get(name).map(Path::new);
    let own = option("syslog-tls-cert").zip(option("syslog-tls-key"));
    let trust = TlsSettings::from_files(option("syslog-tls-ca-cert"), own)?;
    let skip = driver.options.get("syslog-tls-skip-verify").is_some_and(|value| value != "false");
    let config = if skip { trust.insecure_config() } else { trust.verifying_config() };
    config.map(Arc::new).map_err(io::Error::other)
}

fn environment(container: &dyn LogSource) -> Vec<String> {
    let spec = std::fs::read(container.dir().join(files::SPEC)).unwrap_or_default();
    let config = serde_json::from_slice::<OciConfig>(&spec);
    config.map(|config| config.process.env).unwrap_or_default()
}

struct LogForwarder {
    container: Arc<dyn LogSource>,
    container_id: String,
    driver: LogDriver,
    address: LogAddress,
    formatter: LogFormatter,
    position: ForwardPosition,
    saved_at: Instant,
}

impl LogForwarder {
    /// Returns once the container has exited and every line has been delivered.
    async fn run(&mut self) -> io::Result<()> {
        let mut connection = self.connect().await?;
        self.formatter.reset();
        let mut lines = self.position.follow(&self.container);
        let resumed_at = self.position.at_ns;
        let mut is_over = false;
        while !(is_over && connection.is_idle()) {
            let next = match (connection.is_idle(), is_over) {
                (true, _) => Some(lines.next().await),
                (false, false) => tokio::time::timeout(ACK_POLL_PERIOD, lines.next()).await.ok(),
                (false, true) => {
                    tokio::time::sleep(ACK_POLL_PERIOD).await;
                    None
                }
            };
            let delivered = match next {
                None => connection.poll_delivered()?,
                Some(Some(line)) => {
                    let line: LogLine = line.map_err(io::Error::other)?;
                    if line.at_ns < resumed_at {
                        continue;
                    }
                    let messages = self.formatter.messages(&line);
                    self.send_messages(&mut connection, messages).await?
                }
                Some(None) => {
                    is_over = true;
                    let messages = self.formatter.flush();
                    self.send_messages(&mut connection, messages).await?
                }
            };
            self.position.at_ns = delivered.unwrap_or(self.position.at_ns);
            if self.saved_at.elapsed() > SAVE_PERIOD {
                self.save_position();
            }
        }
        self.position.finish(&*self.container);
        Ok(())
    }

    async fn connect(&self) -> io::Result<LogConnection> {
        let tls = self.driver.uses_tls().then(|| tls_config(&self.driver)).transpose()?;
        let witness =
            if self.formatter.expects_acks() { AckSource::Receiver } else { AckSource::Kernel };
        LogConnection::open(&self.address, tls.as_ref(), witness).await
    }

    async fn send_messages(
        &mut self,
        connection: &mut LogConnection,
        messages: Vec<Vec<u8>>,
    ) -> io::Result<Option<u64>> {
        if messages.is_empty() {
            return connection.poll_delivered();
        }
        // Receivers close connections that are idle.
        if connection.is_idle() && connection.poll_delivered().is_err() {
            *connection = self.connect().await?;
        }
        for message in &messages {
            connection.send(message).await?;
        }
        connection.checkpoint(self.formatter.place(), &self.formatter.last_message_id())
    }

    fn save_position(&mut self) {
        self.saved_at = Instant::now();
        self.position.save(&*self.container);
    }

    fn log_failure(&self, error: &io::Error) {
        let id = &self.container_id;
        let driver = &self.driver.name;
        tracing::warn!(task.id = %id, driver, %error, "cannot send log lines; retrying");
    }
}

/// How often the connection is checked for acknowledgements.
const ACK_POLL_PERIOD: Duration = Duration::from_millis(250);
const SAVE_PERIOD: Duration = Duration::from_secs(1);
const BACKOFF_MIN: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
