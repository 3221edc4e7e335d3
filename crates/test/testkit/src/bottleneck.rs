//! One direction of a slow link, for the simulations. Its streams take turns, packet by packet.

use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

const PACKET_BYTES: usize = 1_500;
/// The headers of TLS, TCP and IP.
const HEADER_BYTES: usize = 80;
const MESSAGES_IN_FLIGHT_MAX: usize = 64;

#[derive(Clone, Copy, Debug)]
pub struct LinkSpeed {
    pub bits_per_second: u64,
    /// How long each packet waits behind other people's traffic.
    pub queue: Duration,
}

/// Clones share the bandwidth, which is unlimited at first.
#[derive(Clone, Debug, Default)]
pub struct Bottleneck(Arc<Mutex<Option<Limit>>>);

#[derive(Debug)]
struct Limit {
    speed: LinkSpeed,
    busy_until: Instant,
}

impl Bottleneck {
    pub fn set_speed(&self, speed: Option<LinkSpeed>) {
        *self.0.lock() = speed.map(|speed| Limit { speed, busy_until: Instant::now() });
    }

    #[must_use]
    pub fn speed(&self) -> Option<LinkSpeed> {
        self.0.lock().as_ref().map(|limit| limit.speed)
    }

    /// Waits until a single message has arrived.
    pub async fn transmit(&self, bytes: usize) {
        if let Some(arrival) = self.send(bytes).await {
            sleep_until(arrival).await;
        }
    }

    /// Delays a stream's messages. They wait in the queue together, as those of a TCP stream do.
    pub fn carry<S: Stream, F: Fn(&S::Item) -> usize>(
        &self,
        messages: S,
        size: F,
    ) -> impl Stream<Item = S::Item> + use<S, F> {
        let link = self.clone();
        let sent = messages.then(move |message| {
            let link = link.clone();
            let bytes = size(&message);
            async move { (message, link.send(bytes).await) }
        });
        let arriving = sent.map(|(message, arrival)| async move {
            if let Some(arrival) = arrival {
                sleep_until(arrival).await;
            }
            message
        });
        arriving.buffered(MESSAGES_IN_FLIGHT_MAX)
    }

    /// Returns when the last packet will arrive, if the link is limited.
    async fn send(&self, mut bytes: usize) -> Option<Instant> {
        loop {
            let packet = bytes.min(PACKET_BYTES);
            bytes -= packet;
            let (sent, queue) = {
                let mut limit = self.0.lock();
                let Limit { speed, busy_until } = limit.as_mut()?;
                let micros = (packet + HEADER_BYTES) as u64 * 8_000_000 / speed.bits_per_second;
                *busy_until = Instant::now().max(*busy_until) + Duration::from_micros(micros);
                (*busy_until, speed.queue)
            };

            sleep_until(sent).await;
            if bytes == 0 {
                return Some(sent + queue);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn streams_share_the_bandwidth_and_wait_in_the_queue_once() {
        let link = Bottleneck::default();
        let queue = Duration::from_secs(1);
        link.set_speed(Some(LinkSpeed { bits_per_second: 158 * 8 * 100, queue }));

        // Each packet takes a tenth of a second.
        let started = Instant::now();
        let stream = || link.carry(futures::stream::iter([3_000; 10]), |bytes| *bytes).count();
        assert_eq!(futures::join!(stream(), stream()), (10, 10));
        assert_eq!(started.elapsed(), Duration::from_secs(4) + queue);
    }
}
