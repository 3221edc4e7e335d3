//! Keeps the images of a replicated volume's services on its standby, so that a failover needs no
//! registry. The target of a move is a standby too, so its tasks don't wait for a pull.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use base::Millis;
use interfaces::Clock;
use interfaces::network::NodeNetworking;
use interfaces::runtime::{ContainerBackend, RegistryAuth};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use wire::v1;

use crate::task::TaskContext;

const RETRY_FIRST: Millis = Millis::from_secs(2);
/// Registries limit the rate of requests.
const RETRY_LONGEST: Millis = Millis::from_secs(300);
/// An image that no container uses can be pruned.
const CHECK_PERIOD: Millis = Millis::from_secs(10);

/// The images that aren't on this node, each with the reason.
type Missing = BTreeMap<String, Absence>;

#[derive(Clone, Debug)]
pub(super) enum Absence {
    Fetching,
    /// The last attempt has failed with this error.
    Failed(String),
}

impl fmt::Display for Absence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Fetching => "it is being fetched",
            Self::Failed(error) => error,
        })
    }
}

#[derive(Default)]
pub(super) struct StandbyImages {
    /// By the image's name.
    fetches: BTreeMap<String, Fetch>,
    loops: JoinSet<()>,
    missing: watch::Sender<Missing>,
}

struct Fetch {
    login: Vec<u8>,
    handle: AbortHandle,
}

impl StandbyImages {
    pub(super) fn subscribe(&self) -> watch::Receiver<Missing> {
        self.missing.subscribe()
    }

    /// Starts to fetch the images in the orders, and stops caring about all others.
    pub(super) fn follow<R: ContainerBackend, N: NodeNetworking, C: Clock>(
        &mut self,
        orders: &[v1::VolumeOrder],
        node: &Arc<TaskContext<R, N, C>>,
    ) {
        let mut wanted = BTreeMap::<&String, &[u8]>::new();
        for order in orders {
            for (at, image) in order.images.iter().enumerate() {
                let login = order.image_logins.get(at).map_or(&[][..], |login| login);
                wanted.entry(image).and_modify(|known| *known = login.max(known)).or_insert(login);
            }
        }

        self.fetches.retain(|image, fetch| {
            let is_wanted = wanted.get(image) == Some(&&fetch.login[..]);
            if !is_wanted {
                fetch.handle.abort();
                self.missing.send_modify(|missing| drop(missing.remove(image)));
            }
            is_wanted
        });
        while self.loops.try_join_next().is_some() {}

        for (image, login) in wanted {
            if !self.fetches.contains_key(image) {
                note_missing(&self.missing, image, Absence::Fetching);
                let auth = RegistryAuth::from_header(login);
                let keeping = keep(Arc::clone(node), image.clone(), auth, self.missing.clone());
                let fetch = Fetch { login: login.to_vec(), handle: self.loops.spawn(keeping) };
                self.fetches.insert(image.clone(), fetch);
            }
        }
    }

    /// Names one of these images that isn't on this node, with the reason.
    pub(super) fn first_missing(&self, images: &[String]) -> Option<(String, Absence)> {
        let missing = self.missing.borrow();
        images.iter().find_map(|image| Some((image.clone(), missing.get(image)?.clone())))
    }
}

/// Fetches the image, and does so again whenever it has been removed.
async fn keep<R: ContainerBackend, N: NodeNetworking, C: Clock>(
    node: Arc<TaskContext<R, N, C>>,
    image: String,
    login: Option<RegistryAuth>,
    missing: watch::Sender<Missing>,
) {
    let sleep = |time: Millis| node.clock.sleep_until(Millis(node.clock.monotonic().0 + time.0));
    let mut delay = RETRY_FIRST;
    loop {
        match node.provide_image(image.clone(), login.clone()).await {
            Ok(local) => {
                missing.send_modify(|missing| drop(missing.remove(&image)));
                sleep(CHECK_PERIOD).await;
                while !matches!(node.runtime.find_image(&local).await, Ok(None)) {
                    sleep(CHECK_PERIOD).await;
                }
                note_missing(&missing, &image, Absence::Fetching);
                delay = RETRY_FIRST;
            }
            Err(error) => {
                if delay == RETRY_FIRST {
                    tracing::warn!(image, %error, "cannot fetch an image for a standby");
                }
                note_missing(&missing, &image, Absence::Failed(error.to_string()));
                sleep(delay).await;
                delay = delay.saturating_mul(2).min(RETRY_LONGEST);
            }
        }
    }
}

fn note_missing(missing: &watch::Sender<Missing>, image: &str, reason: Absence) {
    missing.send_modify(|missing| drop(missing.insert(image.to_owned(), reason)));
}
