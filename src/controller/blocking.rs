//! Runs blocking work, mostly disk I/O, without stalling an async runtime.
//!
//! A real process uses threads. The deterministic simulation runs the same work as tasks on one thread, each after a delay that
//! models its duration. Callers are the same in both cases.

use std::{
    collections::VecDeque,
    io,
    ops::ControlFlow,
    panic::resume_unwind,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use crossbeam_channel::{RecvTimeoutError, Sender, bounded};
use parking_lot::Mutex;
use tokio::{sync::Notify, task::AbortHandle};

/// Runs blocking work on threads or, in simulation, on the current runtime.
#[derive(Clone, Default, derive_more::Debug)]
pub enum BlockingExecutor {
    #[default]
    Threads,
    /// Runs blocking work as async tasks instead of on threads, for deterministic simulation. The closure returns the simulated
    /// duration of each call.
    #[debug("Turns")]
    Turns(Arc<dyn Fn() -> Duration + Send + Sync>),
}

/// Owns some state and handles the requests of a [`Mailbox`] in order.
pub trait Actor<R>: Send + 'static {
    /// Handles one request, `first`. To process a batch, the actor may take more queued requests from the iterator `rest`.
    /// Returning `Break` stops the actor.
    fn serve(&mut self, first: R, rest: &mut dyn Iterator<Item = R>) -> ControlFlow<()>;
}

/// Request queue of an [`Actor`]. Clones share the queue, and the actor stops when the last clone is dropped.
#[derive(derive_more::Debug)]
#[debug("Mailbox {{ .. }}")]
pub struct Mailbox<R> {
    inner: Arc<Inner<R>>,
}

enum Inner<R> {
    Thread { requests: Sender<R>, thread: Mutex<Option<JoinHandle<()>>> },
    Simulated { simulated: Arc<SimulatedActor<R>>, task: AbortHandle },
}

/// A request handler and its queue, for deterministic simulation. It runs as an async task instead of on its own thread.
struct SimulatedActor<R> {
    queue: Mutex<VecDeque<R>>,
    actor: Mutex<Box<dyn Actor<R>>>,
    /// Whether the actor has stopped. Later requests are rejected.
    stopped: AtomicBool,
    wakeup: Notify,
}

/// Handle of a periodic background task. Dropping the handle stops the task.
#[derive(Debug)]
pub struct PeriodicTask {
    inner: Runner,
}

#[derive(Debug)]
enum Runner {
    Thread { stop: Option<Sender<()>>, thread: Option<JoinHandle<()>> },
    Task(AbortHandle),
}

impl BlockingExecutor {
    /// Runs `work` without blocking the async runtime. Fails if `work` panics or the runtime shuts down first.
    pub async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        match self {
            BlockingExecutor::Threads => {
                drigs_client::spawn_blocking(work).await.map_err(io::Error::other)
            }
            BlockingExecutor::Turns(delay) => {
                tokio::time::sleep(delay()).await;
                Ok(work())
            }
        }
    }

    /// Runs two closures and returns both results. They run in parallel, except in simulation.
    pub fn both<A, B: Send>(
        &self,
        one: impl FnOnce() -> A,
        other: impl FnOnce() -> B + Send,
    ) -> (A, B) {
        match self {
            BlockingExecutor::Threads => thread::scope(|scope| {
                let other = scope.spawn(other);
                let one = one();
                (one, other.join().unwrap_or_else(|panic| resume_unwind(panic)))
            }),
            BlockingExecutor::Turns(_) => (one(), other()),
        }
    }

    /// Starts `actor` and returns its mailbox. Senders block once `backlog` requests are queued. Fails if no thread can be
    /// spawned.
    pub fn spawn_actor<R: Send + 'static>(
        &self,
        name: &str,
        backlog: usize,
        actor: impl Actor<R>,
    ) -> io::Result<Mailbox<R>> {
        let inner = match self {
            BlockingExecutor::Threads => spawn_thread(name, backlog, actor)?,
            BlockingExecutor::Turns(delay) => spawn_simulated(delay.clone(), actor),
        };
        Ok(Mailbox { inner: Arc::new(inner) })
    }

    /// Runs `work` periodically until the returned handle is dropped. Fails if no thread can be spawned.
    pub fn repeat(
        &self,
        name: &str,
        every: Duration,
        mut work: impl FnMut() + Send + 'static,
    ) -> io::Result<PeriodicTask> {
        let inner = match self {
            BlockingExecutor::Threads => {
                let (stop, stopped) = bounded::<()>(0);
                let thread = thread::Builder::new().name(name.to_owned()).spawn(move || {
                    while stopped.recv_timeout(every) == Err(RecvTimeoutError::Timeout) {
                        work();
                    }
                })?;
                Runner::Thread { stop: Some(stop), thread: Some(thread) }
            }
            BlockingExecutor::Turns(delay) => {
                let delay = delay.clone();
                let task = drigs_client::spawn(async move {
                    loop {
                        tokio::time::sleep(every + delay()).await;
                        work();
                    }
                });
                Runner::Task(task.abort_handle())
            }
        };
        Ok(PeriodicTask { inner })
    }
}

fn spawn_thread<R: Send + 'static>(
    name: &str,
    backlog: usize,
    mut actor: impl Actor<R>,
) -> io::Result<Inner<R>> {
    let (requests, inbox) = bounded(backlog);
    let thread = thread::Builder::new().name(name.to_owned()).spawn(move || {
        while let Ok(first) = inbox.recv() {
            let mut rest = std::iter::from_fn(|| inbox.try_recv().ok());
            if actor.serve(first, &mut rest).is_break() {
                return;
            }
        }
    })?;
    Ok(Inner::Thread { requests, thread: Mutex::new(Some(thread)) })
}

fn spawn_simulated<R: Send + 'static>(
    delay: Arc<dyn Fn() -> Duration + Send + Sync>,
    actor: impl Actor<R>,
) -> Inner<R> {
    let simulated = Arc::new(SimulatedActor {
        queue: Mutex::default(),
        actor: Mutex::new(Box::new(actor)),
        stopped: AtomicBool::new(false),
        wakeup: Notify::new(),
    });
    let task = drigs_client::spawn(run_simulated(Arc::downgrade(&simulated), delay));
    Inner::Simulated { simulated, task: task.abort_handle() }
}

async fn run_simulated<R: 'static>(
    simulated: Weak<SimulatedActor<R>>,
    delay: Arc<dyn Fn() -> Duration + Send + Sync>,
) {
    while let Some(simulated) = simulated.upgrade() {
        simulated.wakeup.notified().await;
        while simulated.has_requests() {
            tokio::time::sleep(delay()).await;
            simulated.serve();
        }
    }
}

impl<R: 'static> SimulatedActor<R> {
    fn has_requests(&self) -> bool {
        !self.queue.lock().is_empty()
    }

    /// Runs the actor once on its queue, from which it takes one or more requests. If the actor stops, the remaining requests are
    /// discarded.
    fn serve(&self) {
        let mut actor = self.actor.lock();
        let Some(first) = self.queue.lock().pop_front() else { return };
        let mut rest = std::iter::from_fn(|| self.queue.lock().pop_front());
        if actor.serve(first, &mut rest).is_break() {
            self.stopped.store(true, Ordering::SeqCst);
            self.queue.lock().clear();
        }
    }
}

impl<R: 'static> Mailbox<R> {
    /// Queues `request` for the actor. Returns the request as the error if the actor has stopped.
    pub fn send(&self, request: R) -> Result<(), R> {
        match &*self.inner {
            Inner::Thread { requests, .. } => {
                requests.send(request).map_err(crossbeam_channel::SendError::into_inner)
            }
            Inner::Simulated { simulated, .. } => {
                if simulated.stopped.load(Ordering::SeqCst) {
                    return Err(request);
                }
                simulated.queue.lock().push_back(request);
                simulated.wakeup.notify_one();
                Ok(())
            }
        }
    }

    /// Blocks until the actor has stopped. The caller must first send a request that stops it.
    pub fn wait(&self) {
        match &*self.inner {
            Inner::Thread { thread, .. } => {
                let thread = thread.lock().take();
                if let Some(thread) = thread {
                    let _ = thread.join();
                }
            }
            Inner::Simulated { simulated, .. } => {
                while simulated.has_requests() {
                    simulated.serve();
                }
            }
        }
    }
}

impl<R> Clone for Mailbox<R> {
    fn clone(&self) -> Self {
        Mailbox { inner: self.inner.clone() }
    }
}

impl<R> Drop for Inner<R> {
    fn drop(&mut self) {
        match self {
            // The thread exits when it finds the channel closed.
            Inner::Thread { .. } => {}
            Inner::Simulated { task, .. } => task.abort(),
        }
    }
}

impl Drop for PeriodicTask {
    fn drop(&mut self) {
        match &mut self.inner {
            Runner::Thread { stop, thread } => {
                drop(stop.take());
                if let Some(thread) = thread.take() {
                    let _ = thread.join();
                }
            }
            Runner::Task(task) => task.abort(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Test actor that sums numbers, and reports the sum when it receives zero.
    struct Adder(u32, Sender<u32>);

    impl Actor<u32> for Adder {
        fn serve(&mut self, first: u32, rest: &mut dyn Iterator<Item = u32>) -> ControlFlow<()> {
            for number in std::iter::once(first).chain(rest) {
                if number == 0 {
                    self.1.send(self.0).unwrap();
                    return ControlFlow::Break(());
                }
                self.0 += number;
            }
            ControlFlow::Continue(())
        }
    }

    fn simulated() -> BlockingExecutor {
        BlockingExecutor::Turns(Arc::new(|| Duration::from_millis(3)))
    }

    #[tokio::test]
    async fn actor_behaves_the_same_on_a_thread_and_in_simulation() {
        for executor in [BlockingExecutor::Threads, simulated()] {
            let (sum, sums) = bounded(1);
            let mailbox = executor.spawn_actor("adder", 4, Adder(0, sum)).unwrap();
            for number in [1, 2, 3, 0] {
                mailbox.send(number).unwrap();
            }
            mailbox.wait();
            assert_eq!(sums.try_recv(), Ok(6), "{executor:?}");
            assert_eq!(mailbox.send(5), Err(5), "{executor:?}: the actor should have stopped");
        }
    }

    #[tokio::test]
    async fn simulated_work_is_delayed() {
        let (sum, sums) = bounded(1);
        let mailbox = simulated().spawn_actor("adder", 4, Adder(0, sum)).unwrap();
        mailbox.send(7).unwrap();
        mailbox.send(0).unwrap();
        let began = tokio::time::Instant::now();
        while sums.is_empty() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert!(began.elapsed() >= Duration::from_millis(3));
        assert_eq!(sums.try_recv(), Ok(7));
    }

    #[tokio::test]
    async fn periodic_task_stops_when_dropped() {
        let (tick, ticks) = bounded(100);
        let again = move || tick.send(()).unwrap();
        let repeated = simulated().repeat("ticker", Duration::from_millis(5), again).unwrap();
        while ticks.len() < 2 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        drop(repeated);
        let before = ticks.len();
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert_eq!(ticks.len(), before);
    }
}
