//! Runs the tasks of all simulated processes in an order that the seed decides.
//!
//! tokio only provides the paused clock. Its own order wouldn't replay, because its channels wake
//! their receivers in a random order.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, LazyLock, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use base::IdGenerator;
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep, sleep_until};

use crate::disk::faulty::FaultyDisk;

/// More polls than this without a step of the clock mean that some task spins.
const POLLS_AT_ONCE_MAX: usize = 200_000;

thread_local! {
    static SCHEDULER: RefCell<Option<Scheduler>> = const { RefCell::new(None) };
    static CURRENT: RefCell<Option<Process>> = const { RefCell::new(None) };
}

struct Scheduler {
    tasks: BTreeMap<u64, Task>,
    spawned: u64,
    ready: Arc<Ready>,
    random: IdGenerator,
    trace: DefaultHasher,
    started: Instant,
    outcome: Option<Result<(), String>>,
}

struct Task {
    process: Process,
    future: BoxFuture<'static, ()>,
    waker: Waker,
}

#[derive(Default)]
struct Ready {
    tasks: Mutex<BTreeSet<u64>>,
    scheduler: AtomicWaker,
}

struct TaskWaker {
    id: u64,
    ready: Arc<Ready>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.ready.tasks.lock().insert(self.id);
        self.ready.scheduler.wake();
    }
}

fn with<T>(use_it: impl FnOnce(&mut Scheduler) -> T) -> T {
    SCHEDULER.with_borrow_mut(|scheduler| use_it(scheduler.as_mut().unwrap()))
}

/// A group of tasks that are paused and killed together. Clones are the same process.
#[derive(Clone)]
pub(crate) struct Process {
    state: Arc<Mutex<ProcessState>>,
    /// Dangles once this part of the process has ended, like its connections.
    life: Weak<watch::Sender<()>>,
}

struct ProcessState {
    name: String,
    /// One for each part that is alive.
    lives: Vec<Arc<watch::Sender<()>>>,
    /// The process dies at the operation at which this disk is set to.
    disk: Option<FaultyDisk>,
    is_paused: bool,
    disk_stalled_until: Instant,
    jobs_starve_until: Instant,
    must_misapply: bool,
}

impl Process {
    pub(super) fn new(name: String, disk: Option<FaultyDisk>) -> Self {
        let state = Arc::new(Mutex::new(ProcessState {
            name,
            lives: Vec::new(),
            disk,
            is_paused: false,
            disk_stalled_until: Instant::now(),
            jobs_starve_until: Instant::now(),
            must_misapply: false,
        }));
        Self { state, life: Weak::new() }.add_part()
    }

    /// Returns a part of this process whose tasks can end on their own, as a runtime's can.
    pub(super) fn add_part(&self) -> Self {
        let life = Arc::new(watch::Sender::new(()));
        let part = Self { state: Arc::clone(&self.state), life: Arc::downgrade(&life) };
        self.state.lock().lives.push(life);
        part
    }

    pub(super) fn end_part(&self) {
        self.state.lock().lives.retain(|life| Arc::as_ptr(life) != self.life.as_ptr());
        self.wake_all();
    }

    pub(super) fn set_disk(&self, disk: FaultyDisk) {
        self.state.lock().disk = Some(disk);
    }

    /// Returns `None` if the process dies first.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let (done, result) = oneshot::channel();
        self.spawn(work.map(|value| drop(done.send(value))).boxed());
        result.await.ok()
    }

    /// The process of the running task. It is `None` outside the simulation.
    pub(crate) fn current() -> Option<Self> {
        CURRENT.with_borrow(Clone::clone)
    }

    pub(crate) fn spawn(&self, future: BoxFuture<'static, ()>) {
        with(|scheduler| {
            scheduler.spawned += 1;
            let id = scheduler.spawned;
            let waker =
                Waker::from(Arc::new(TaskWaker { id, ready: Arc::clone(&scheduler.ready) }));
            waker.wake_by_ref();
            scheduler.tasks.insert(id, Task { process: self.clone(), future, waker });
        });
    }

    pub(crate) fn random_below(&self, bound: u64) -> u64 {
        below(bound)
    }

    /// Most operations are quick, but some are slow enough for others to overtake them.
    pub(crate) fn disk_delay(&self) -> Sleep {
        let delay = if one_in(40) { millis(20..400) } else { millis(0..3) };
        sleep_until(self.state.lock().disk_stalled_until.max(Instant::now()) + delay)
    }

    /// The time until work on another thread is done.
    pub(crate) fn job_delay(&self) -> Sleep {
        let is_starved = self.state.lock().jobs_starve_until > Instant::now();
        if is_starved { sleep(millis(3_000..6_000)) } else { self.disk_delay() }
    }

    /// The jobs that begin within this time take seconds, while later ones are quick again.
    pub(super) fn starve_jobs(&self, time: Duration) {
        self.state.lock().jobs_starve_until = Instant::now() + time;
    }

    pub(super) fn stall_disk(&self, time: Duration) {
        self.state.lock().disk_stalled_until = Instant::now() + time;
    }

    /// Makes the next entry change the state wrongly, as bad memory or a bug would.
    pub(super) fn misapply_next(&self) {
        self.state.lock().must_misapply = true;
    }

    pub(super) fn take_misapplication(&self) -> bool {
        std::mem::take(&mut self.state.lock().must_misapply)
    }

    pub(super) fn is_paused(&self) -> bool {
        self.state.lock().is_paused
    }

    pub(super) fn set_paused(&self, is_paused: bool) {
        self.state.lock().is_paused = is_paused;
        self.wake_all();
    }

    pub(super) fn kill(&self) {
        self.state.lock().lives.clear();
        self.wake_all();
    }

    pub(super) fn is_dead(&self) -> bool {
        self.life.strong_count() == 0
            || self.state.lock().disk.as_ref().is_some_and(FaultyDisk::has_died)
    }

    pub(super) fn life(&self) -> watch::Receiver<()> {
        self.life.upgrade().unwrap_or_default().subscribe()
    }

    fn wake_all(&self) {
        with(|scheduler| {
            let own =
                scheduler.tasks.values().filter(|it| Arc::ptr_eq(&it.process.state, &self.state));
            own.for_each(|task| task.waker.wake_by_ref());
        });
    }
}

/// Runs until `main` returns, or any task panics or calls [`fail`]. Returns a hash of all steps.
pub(super) fn run<F>(seed: u64, main: fn() -> F) -> Result<u64, String>
where
    F: Future<Output = ()> + Send + 'static,
{
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    runtime.block_on(tokio::task::unconstrained(async {
        SCHEDULER.set(Some(Scheduler {
            tasks: BTreeMap::new(),
            spawned: 0,
            ready: Arc::default(),
            random: IdGenerator::new(u128::from(seed.wrapping_mul(0xD134_2543_DE82_EF95))),
            trace: DefaultHasher::new(),
            started: Instant::now(),
            outcome: None,
        }));
        let main = async move {
            main().await;
            with(|scheduler| _ = scheduler.outcome.get_or_insert(Ok(())));
        };
        Process::new("world".to_owned(), None).spawn(main.boxed());

        let outcome = std::future::poll_fn(poll_ready_tasks).await;
        let trace = with(|scheduler| scheduler.trace.finish());
        // Destructors may still use the scheduler.
        while let Some((_, task)) = with(|scheduler| scheduler.tasks.pop_first()) {
            task.process.state.lock().lives.clear();
            CURRENT.set(Some(task.process.clone()));
            drop(task);
        }
        CURRENT.set(None);
        outcome.map(|()| trace)
    }))
}

fn poll_ready_tasks(context: &mut Context<'_>) -> Poll<Result<(), String>> {
    let ready = with(|scheduler| Arc::clone(&scheduler.ready));
    ready.scheduler.register(context.waker());
    let now = elapsed();

    for _ in 0..POLLS_AT_ONCE_MAX {
        if let Some(outcome) = with(|scheduler| scheduler.outcome.clone()) {
            return Poll::Ready(outcome);
        }
        let id = {
            let mut waiting = ready.tasks.lock();
            // A task that has ended may still be woken, and when depends on no seed.
            with(|scheduler| waiting.retain(|id| scheduler.tasks.contains_key(id)));
            if waiting.is_empty() {
                return Poll::Pending;
            }
            let id = *waiting.iter().nth(below(waiting.len() as u64) as usize).unwrap();
            waiting.remove(&id);
            id
        };

        let task = with(|scheduler| {
            (id, now).hash(&mut scheduler.trace);
            scheduler.tasks.remove(&id).unwrap()
        });
        CURRENT.set(Some(task.process.clone()));
        if let Some(unfinished) = poll_task(task) {
            with(|scheduler| scheduler.tasks.insert(id, unfinished));
        }
        CURRENT.set(None);
    }
    Poll::Ready(Err(format!("{now:?}: some task spins without waiting")))
}

fn poll_task(mut task: Task) -> Option<Task> {
    if task.process.is_dead() {
        return None;
    }
    if task.process.state.lock().is_paused {
        return Some(task);
    }

    let name = is_traced().then(|| task.process.state.lock().name.clone());
    let _span = name.map(|name| tracing::error_span!("", at = ?elapsed(), name).entered());
    let poll = || task.future.poll_unpin(&mut Context::from_waker(&task.waker));
    match std::panic::catch_unwind(AssertUnwindSafe(poll)) {
        Ok(polled) => polled.is_pending().then_some(task),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            fail(&format!("panic: {:?}", text.or(panic.downcast_ref::<&str>().copied())));
            None
        }
    }
}

/// Ends the run with a violation.
pub(super) fn fail(violation: &str) {
    let text = format!("{:?}: {violation}", elapsed());
    with(|scheduler| _ = scheduler.outcome.get_or_insert(Err(text)));
}

/// Adds an event to the trace.
pub(super) fn note(event: &str) {
    with(|scheduler| event.hash(&mut scheduler.trace));
    if is_traced() {
        println!("{:?}: {event}", elapsed());
    }
}

pub(super) fn is_traced() -> bool {
    static IS_TRACED: LazyLock<bool> = LazyLock::new(|| std::env::var("SHOAL_STORE_TRACE").is_ok());
    *IS_TRACED
}

pub(super) fn elapsed() -> Duration {
    with(|scheduler| scheduler.started.elapsed())
}

pub(super) fn below(bound: u64) -> u64 {
    with(|scheduler| scheduler.random.random_below(bound))
}

pub(super) fn one_in(count: u64) -> bool {
    below(count) == 0
}

pub(super) fn millis(range: Range<u64>) -> Duration {
    Duration::from_millis(range.start + below(range.end - range.start))
}

pub(super) fn choose<T: Clone>(items: &[T]) -> Option<T> {
    items.get(below(items.len() as u64) as usize).cloned()
}

/// A generator for code that takes its own.
pub(super) fn generator() -> IdGenerator {
    IdGenerator::new(below(u64::MAX).into())
}
