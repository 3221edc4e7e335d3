//! Forwards a container's log to the receiver of its log driver.
//!
//! The forwarder follows the log file and records how far the receiver has got. An unreachable
//! receiver therefore never blocks the container, and misses nothing that the node still has. After
//! an interruption, some lines may be delivered twice.

mod connection;
mod format;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::Timestamp;
use futures::StreamExt;
use futures::future::BoxFuture;
use interfaces::runtime::{LogLine, LogOptions};
use registry::tls::Trust;
use rustls::ClientConfig;
use serde::{Deserialize, Serialize};
use shim::files;
use shim::oci::Config;
use types::{LogAddress, LogDriver};

use self::connection::{End, Witness};
use self::format::Form;
use crate::{ContainerMetadata, LogSource};

/// How far a container's log has been delivered.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Sent {
    /// The timestamp of the last delivered line, in nanoseconds.
    at_ns: u64,
    /// The container has exited and all of its lines were delivered.
    #[serde(default)]
    is_over: bool,
    /// The run of a standalone container that has ended.
    #[serde(default)]
    run: u64,
}

const SENT: &str = "sent.json";

/// Fills the container's names into `template`, the value of the log option `tag`.
#[must_use]
pub fn expand_tag(template: &str, container: &ContainerMetadata) -> String {
    let options = [("tag".to_owned(), template.to_owned())].into();
    let driver = LogDriver { options, ..LogDriver::default() };
    Form::new(&driver, container, &[], &LogAddress::Tcp(String::new())).tag
}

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
            form: Form::new(&driver, &metadata, &environment(&*container), &address),
            sent: safefs::read_record(&container.dir().join(SENT))
                .ok()
                .flatten()
                .unwrap_or_default(),
            noted: Instant::now(),
            container,
            container_id: metadata.id,
            driver,
            address,
        };
        if !forwarder.resume() {
            return;
        }
        let mut pause = PAUSE_MIN;
        loop {
            let begun = Instant::now();
            match forwarder.run().await {
                Ok(()) => return forwarder.note(),
                Err(error) => forwarder.complain(&error),
            }
            forwarder.note();
            if !forwarder.container.dir().exists() || forwarder.container.is_replaced() {
                return;
            }
            pause =
                if begun.elapsed() > PAUSE_MAX { PAUSE_MIN } else { (pause * 2).min(PAUSE_MAX) };
            tokio::time::sleep(pause).await;
        }
    })
}

/// Builds the TLS configuration from the options of Docker's syslog driver.
fn tls(driver: &LogDriver) -> io::Result<Arc<ClientConfig>> {
    let option = |name: &str| driver.options.get(name).map(Path::new);
    let own = option("syslog-tls-cert").zip(option("syslog-tls-key"));
    let trust = Trust::with_files(option("syslog-tls-ca-cert"), own)?;
    let skip = driver.options.get("syslog-tls-skip-verify").is_some_and(|value| value != "false");
    let config = if skip { trust.unchecked() } else { trust.checked() };
    config.map(Arc::new).map_err(io::Error::other)
}

fn environment(container: &dyn LogSource) -> Vec<String> {
    let spec = std::fs::read(container.dir().join(files::SPEC)).unwrap_or_default();
    let config = serde_json::from_slice::<Config>(&spec);
    config.map(|config| config.process.env).unwrap_or_default()
}

struct LogForwarder {
    container: Arc<dyn LogSource>,
    container_id: String,
    driver: LogDriver,
    address: LogAddress,
    form: Form,
    sent: Sent,
    noted: Instant,
}

impl LogForwarder {
    /// Continues after the last line of an earlier run. Returns `false` if there is nothing left to
    /// send.
    fn resume(&mut self) -> bool {
        let run = self.container.run();
        if self.sent.is_over {
            if self.sent.run == run {
                return false;
            }
            self.sent = Sent { at_ns: self.sent.at_ns + 1, is_over: false, run };
        }
        !self.container.is_replaced()
    }

    /// Returns once the container has exited and every line has been delivered.
    async fn run(&mut self) -> io::Result<()> {
        let mut end = self.open().await?;
        self.form.begin();
        let since = (self.sent.at_ns > 0).then_some(Timestamp(self.sent.at_ns / 1_000_000));
        let options = LogOptions { follow: true, since, ..LogOptions::default() };
        let mut lines = crate::read(Arc::clone(&self.container), options);
        let resumed_at = self.sent.at_ns;
        let mut is_over = false;
        while !(is_over && end.is_settled()) {
            let next = match (end.is_settled(), is_over) {
                (true, _) => Some(lines.next().await),
                (false, false) => tokio::time::timeout(LOOK_PERIOD, lines.next()).await.ok(),
                (false, true) => {
                    tokio::time::sleep(LOOK_PERIOD).await;
                    None
                }
            };
            let arrived = match next {
                None => end.arrived()?,
                Some(Some(line)) => {
                    let line: LogLine = line.map_err(io::Error::other)?;
                    if line.at_ns < resumed_at {
                        continue;
                    }
                    let messages = self.form.messages(&line);
                    self.pass_on(&mut end, messages).await?
                }
                Some(None) => {
                    is_over = true;
                    let messages = self.form.rest();
                    self.pass_on(&mut end, messages).await?
                }
            };
            self.sent.at_ns = arrived.unwrap_or(self.sent.at_ns);
            if self.noted.elapsed() > NOTE_PERIOD {
                self.note();
            }
        }
        self.sent.is_over = true;
        // A run whose program was never executed may be prepared again.
        self.sent.run = if self.container.has_started() { self.container.run() } else { 0 };
        Ok(())
    }

    async fn open(&self) -> io::Result<End> {
        let tls = self.driver.is_secured().then(|| tls(&self.driver)).transpose()?;
        let witness = if self.form.names_messages() { Witness::Receiver } else { Witness::Kernel };
        End::open(&self.address, tls.as_ref(), witness).await
    }

    async fn pass_on(&mut self, end: &mut End, messages: Vec<Vec<u8>>) -> io::Result<Option<u64>> {
        if messages.is_empty() {
            return end.arrived();
        }
        // Receivers close connections that are idle.
        if end.is_settled() && end.arrived().is_err() {
            *end = self.open().await?;
        }
        for message in &messages {
            end.send(message).await?;
        }
        end.mark(self.form.place(), &self.form.last_name())
    }

    /// Errors are ignored, because a removed container no longer has a directory.
    fn note(&mut self) {
        self.noted = Instant::now();
        let _ = safefs::write_record(&self.container.dir().join(SENT), &self.sent);
    }

    fn complain(&self, error: &io::Error) {
        let (id, driver) = (&self.container_id, &self.driver.name);
        tracing::warn!(task.id = %id, driver, %error, "log lines are not sent; trying again");
    }
}

/// How often the connection is checked for acknowledgements.
const LOOK_PERIOD: Duration = Duration::from_millis(250);
const NOTE_PERIOD: Duration = Duration::from_secs(1);
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(30);
