//! Runs shells in containers for the dashboard: keys go in, and screen frames come out.
//!
//! A shell is sent a hangup when its browser tab closes, since an exec would otherwise outlive its
//! connection.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use docker_api::object::Created;
use docker_api::{ApiResult, HijackedStream, percent_encode};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value as Json, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use tokio_stream::wrappers::ReceiverStream;
use types::{ErrorCode, Fault};

use crate::daemon::{Daemon, with_timeout};
use crate::screen::{Screen, Size};
use crate::unavailable;

#[derive(Default)]
pub(crate) struct Shells {
    /// By the id of the `exec`.
    inputs: Mutex<BTreeMap<String, mpsc::Sender<Input>>>,
    running: Mutex<JoinSet<()>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct OpenRequest {
    task: String,
    size: [u16; 2],
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Input {
    keys: String,
    size: Option<[u16; 2]>,
    scroll: isize,
}

struct Shell {
    daemon: Arc<Daemon>,
    task: String,
    id: String,
    /// Inside the container.
    pid: u32,
    screen: Screen,
    inputs: mpsc::Receiver<Input>,
    frames: mpsc::Sender<Json>,
}

impl Shells {
    /// Starts a shell, and streams one line per frame until it exits.
    pub(crate) async fn open(
        &self,
        daemon: Arc<Daemon>,
        OpenRequest { task, size }: OpenRequest,
        slot: OwnedSemaphorePermit,
    ) -> ApiResult {
        self.inputs.lock().retain(|_, input| !input.is_closed());
        let size = Size::clamped(size);
        let exec = json!({
            "AttachStdin": true, "AttachStdout": true, "AttachStderr": true, "Tty": true,
            "Cmd": ["sh", "-c", START], "Env": ["TERM=xterm-256color"],
            "ConsoleSize": [size.0, size.1],
            // The default would hold back Ctrl+P, which shells use.
            "DetachKeys": "ctrl-^,ctrl-],ctrl-^",
        });
        let id = create(&daemon, &task, exec).await?;
        let start = json!({ "Tty": true, "ConsoleSize": [size.0, size.1] });
        let mut stream = BufReader::new(daemon.hijack(&format!("/exec/{id}/start"), start).await?);
        let pid = with_timeout(read_pid(&mut stream)).await?;
        let (input, inputs) = mpsc::channel(16);
        let (frames, output) = mpsc::channel(1);
        self.inputs.lock().insert(id.clone(), input);
        let shell = Shell { daemon, task, id, pid, screen: Screen::new(size), inputs, frames };
        let mut running = self.running.lock();
        while running.try_join_next().is_some() {}
        running.spawn(async move {
            shell.run(stream).await;
            drop(slot);
        });
        Ok(docker_api::json_lines(ReceiverStream::new(output)))
    }

    pub(crate) async fn send(&self, id: &str, input: Input) -> ApiResult {
        let ended = || Fault::new(ErrorCode::NotFound, "the shell has exited");
        let shell = self.inputs.lock().get(id).cloned().ok_or_else(ended)?;
        with_timeout(async { shell.send(input).await.map_err(|_| ended()) }).await?;
        Ok(docker_api::no_content())
    }

    /// Waits until the shells whose pages have left are hung up.
    pub(crate) async fn join(&self) {
        let mut running = std::mem::take(&mut *self.running.lock());
        while running.join_next().await.is_some() {}
    }
}

impl Shell {
    async fn run(mut self, stream: BufReader<HijackedStream>) {
        let (mut reader, mut writer) = tokio::io::split(stream);
        let mut buffer = vec![0; 16 << 10];
        let mut keys = Vec::new();
        let mut is_dirty = true;
        let mut due = Instant::now();
        let frames = self.frames.clone();
        loop {
            let frames = &frames;
            let slot = async move {
                sleep_until(due).await;
                frames.reserve().await
            };
            tokio::select! {
                            biased;
                            // A container that is gone has taken its shell along.
                            () = frames.closed() => return drop(self.hang_up().await),
                            Ok(slot) = slot, if is_dirty => {
                                slot.send(self.frame());
                                is_dirty = false;
            due = Instant::now() + FRAME_PERIOD;
                            }
                            Some(input) = self.inputs.recv(), if keys.len() < KEYS_BYTES_MAX => {
                                keys.extend(input.keys.bytes());
                                self.adjust(&input).await;
                                is_dirty = true;
                            }
                            Ok(count @ 1..) = writer.write(&keys), if !keys.is_empty() => {
                                keys.drain(..count);
                            }
                            read = reader.read(&mut buffer) => {
                                let Ok(count @ 1..) = read else { break };
                                let replies = self.screen.write(&buffer[..count]);
                                if keys.len() < KEYS_BYTES_MAX {
                                    keys.extend(replies.bytes());
                                }
                                is_dirty = true;
                                // A program that writes without a pause must not hold up the other
                                // requests.
                                tokio::task::yield_now().await;
                            }
                        }
        }
        let _ = frames.send(self.frame()).await;
    }

    fn frame(&self) -> Json {
        json!({ "id": self.id, "screen": self.screen.frame() })
    }

    async fn adjust(&mut self, input: &Input) {
        self.screen.scroll(if input.keys.is_empty() { input.scroll } else { isize::MIN });
        let Some(size) = input.size.map(Size::clamped) else { return };
        let path = format!("/exec/{}/resize?h={}&w={}", self.id, size.0, size.1);
        if self.daemon.send(&path, Some(json!({}))).await.is_ok() {
            self.screen.resize(size);
        }
    }

    async fn hang_up(&self) -> Result<(), Fault> {
        let exec = json!({ "Cmd": ["sh", "-c", format!("kill -HUP {}", self.pid)] });
        let path = format!("/exec/{}/start", create(&self.daemon, &self.task, exec).await?);
        self.daemon.send(&path, Some(json!({ "Detach": true }))).await.map(drop)
    }
}

async fn create(daemon: &Daemon, task: &str, exec: Json) -> Result<String, Fault> {
    let response =
        daemon.send(&format!("/containers/{}/exec", percent_encode(task)), Some(exec)).await?;
    Ok(docker_api::decode_json::<Created>(response.body())?.id)
}

/// The first line is the pid, or the reason why no shell has started.
async fn read_pid(stream: &mut BufReader<HijackedStream>) -> Result<u32, Fault> {
    let mut line = String::new();
    stream.take(1_024).read_line(&mut line).await.map_err(unavailable)?;
    let message = format!("cannot start a shell: {}", line.trim());
    line.trim().parse().map_err(|_| Fault::new(ErrorCode::FailedPrecondition, message))
}

const START: &str = "echo $$; command -v bash >/dev/null && exec bash; exec sh";
const KEYS_BYTES_MAX: usize = 64 << 10;
const FRAME_PERIOD: Duration = Duration::from_millis(25);
