//! Runs blocking work, mostly disk I/O, without stalling an async runtime.
//!
//! A real process uses threads. The deterministic simulation runs the same work as tasks on one thread, each after a delay that
//! models its duration. Callers are the same in both cases.

use std::{
    collections::VecDeque,
    fmt, io,
    ops::ControlFlow,
    panic::resume_unwind,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use crossbeam_channel::{RecvTimeoutError, Sender, bounded};
use tokio::{sync::Notify, task::AbortHandle};

/// Runs blocking work on threads or, in simulation, on the current runtime.
#[derive(Clone, Default)]
pub enum Hands {
    #[default]
    Threads,
    /// Simulated execution on the current runtime. The function returns the duration of the next piece of work.
    Turns(Arc<dyn Fn() -> Duration + Send + Sync>),
}

/// Owns some state and handles the requests of a [`Mailbox`] in order.
pub trait Clerk<R>: Send + 'static {
    /// Handles `first`, and may batch it with queued requests taken from `rest`. Returning `Break` stops the actor.
    fn serve(&mut self, first: R, rest: &mut dyn Iterator<Item = R>) -> ControlFlow<()>;
}

/// Request queue of an [`Actor`]. Clones share the queue, and the actor stops when the last clone is dropped.
pub struct Desk<R> {
    inner: Arc<Inner<R>>,
}

enum Inner<R> {
    Thread { requests: Sender<R>, thread: Mutex<Option<JoinHandle<()>>> },
    Turns { turns: Arc<Turns<R>>, task: AbortHandle },
}

/// An actor that runs as a task in simulation, without a thread.
struct Turns<R> {
    waiting: Mutex<VecDeque<R>>,
    clerk: Mutex<Box<dyn Clerk<R>>>,
    /// Set once the actor has returned `Break`.
    gone: AtomicBool,
    came: Notify,
}

/// Handle of a periodic background task. Dropping the handle stops the task.
#[derive(Debug)]
pub struct Repeated {
    inner: Repeating,
}

#[derive(Debug)]
enum Repeating {
    Thread { stop: Option<Sender<()>>, thread: Option<JoinHandle<()>> },
    Task(AbortHandle),
}

impl Hands {
    /// Runs `work` without blocking the async runtime. Fails if `work` panics or the runtime shuts down first.
    pub async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        match self {
            Hands::Threads => tokio::task::spawn_blocking(work).await.map_err(io::Error::other),
            Hands::Turns(pause) => {
                tokio::time::sleep(pause()).await;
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
            Hands::Threads => thread::scope(|scope| {
                let other = scope.spawn(other);
                let one = one();
                (one, other.join().unwrap_or_else(|panic| resume_unwind(panic)))
            }),
            Hands::Turns(_) => (one(), other()),
        }
    }

    /// Starts `actor` and returns its mailbox. Senders block once `backlog` requests are queued. Fails if no thread can be
    /// spawned.
    pub fn employ<R: Send + 'static>(
        &self,
        name: &str,
        backlog: usize,
        clerk: impl Clerk<R>,
    ) -> io::Result<Desk<R>> {
        let inner = match self {
            Hands::Threads => on_a_thread(name, backlog, clerk)?,
            Hands::Turns(pause) => in_turns(pause.clone(), clerk),
        };
        Ok(Desk { inner: Arc::new(inner) })
    }

    /// Runs `work` periodically until the returned handle is dropped. Fails if no thread can be spawned.
    pub fn repeat(
        &self,
        name: &str,
        every: Duration,
        mut work: impl FnMut() + Send + 'static,
    ) -> io::Result<Repeated> {
        let inner = match self {
            Hands::Threads => {
                let (stop, stopped) = bounded::<()>(0);
                let thread = thread::Builder::new().name(name.to_owned()).spawn(move || {
                    while stopped.recv_timeout(every) == Err(RecvTimeoutError::Timeout) {
                        work();
                    }
                })?;
                Repeating::Thread { stop: Some(stop), thread: Some(thread) }
            }
            Hands::Turns(pause) => {
                let pause = pause.clone();
                let task = tokio::spawn(async move {
                    loop {
                        tokio::time::sleep(every + pause()).await;
                        work();
                    }
                });
                Repeating::Task(task.abort_handle())
            }
        };
        Ok(Repeated { inner })
    }
}

fn on_a_thread<R: Send + 'static>(
    name: &str,
    backlog: usize,
    mut clerk: impl Clerk<R>,
) -> io::Result<Inner<R>> {
    let (requests, inbox) = bounded(backlog);
    let thread = thread::Builder::new().name(name.to_owned()).spawn(move || {
        while let Ok(first) = inbox.recv() {
            let mut rest = std::iter::from_fn(|| inbox.try_recv().ok());
            if clerk.serve(first, &mut rest).is_break() {
                return;
            }
        }
    })?;
    Ok(Inner::Thread { requests, thread: Mutex::new(Some(thread)) })
}

fn in_turns<R: Send + 'static>(
    pause: Arc<dyn Fn() -> Duration + Send + Sync>,
    clerk: impl Clerk<R>,
) -> Inner<R> {
    let turns = Arc::new(Turns {
        waiting: Mutex::default(),
        clerk: Mutex::new(Box::new(clerk)),
        gone: AtomicBool::new(false),
        came: Notify::new(),
    });
    let task = tokio::spawn(take_turns(Arc::downgrade(&turns), pause));
    Inner::Turns { turns, task: task.abort_handle() }
}

async fn take_turns<R: 'static>(
    turns: Weak<Turns<R>>,
    pause: Arc<dyn Fn() -> Duration + Send + Sync>,
) {
    while let Some(turns) = turns.upgrade() {
        turns.came.notified().await;
        while turns.is_wanted() {
            tokio::time::sleep(pause()).await;
            turns.serve();
        }
    }
}

impl<R: 'static> Turns<R> {
    fn waiting(&self) -> MutexGuard<'_, VecDeque<R>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_wanted(&self) -> bool {
        !self.waiting().is_empty()
    }

    /// Handles one batch of requests. If the actor stops, queued requests are dropped, as in a channel without a receiver.
    fn serve(&self) {
        let mut clerk = self.clerk.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(first) = self.waiting().pop_front() else { return };
        let mut rest = std::iter::from_fn(|| self.waiting().pop_front());
        if clerk.serve(first, &mut rest).is_break() {
            self.gone.store(true, Ordering::SeqCst);
            self.waiting().clear();
        }
    }
}

impl<R: 'static> Desk<R> {
    /// Queues `request` for the actor. Returns the request as the error if the actor has stopped.
    pub fn hand_in(&self, request: R) -> Result<(), R> {
        match &*self.inner {
            Inner::Thread { requests, .. } => {
                requests.send(request).map_err(crossbeam_channel::SendError::into_inner)
            }
            Inner::Turns { turns, .. } => {
                if turns.gone.load(Ordering::SeqCst) {
                    return Err(request);
                }
                turns.waiting().push_back(request);
                turns.came.notify_one();
                Ok(())
            }
        }
    }

    /// Blocks until the actor has stopped. The caller must first send a request that stops it.
    pub fn wait(&self) {
        match &*self.inner {
            Inner::Thread { thread, .. } => {
                let thread = thread.lock().unwrap_or_else(PoisonError::into_inner).take();
                if let Some(thread) = thread {
                    let _ = thread.join();
                }
            }
            Inner::Turns { turns, .. } => {
                while turns.is_wanted() {
                    turns.serve();
                }
            }
        }
    }
}

impl<R> Clone for Desk<R> {
    fn clone(&self) -> Self {
        Desk { inner: self.inner.clone() }
    }
}

impl<R> Drop for Inner<R> {
    fn drop(&mut self) {
        match self {
            // The thread exits when it finds the channel closed.
            Inner::Thread { .. } => {}
            Inner::Turns { task, .. } => task.abort(),
        }
    }
}

impl Drop for Repeated {
    fn drop(&mut self) {
        match &mut self.inner {
            Repeating::Thread { stop, thread } => {
                drop(stop.take());
                if let Some(thread) = thread.take() {
                    let _ = thread.join();
                }
            }
            Repeating::Task(task) => task.abort(),
        }
    }
}

impl fmt::Debug for Hands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Hands::Threads => "Threads",
            Hands::Turns(_) => "Turns",
        })
    }
}

impl<R> fmt::Debug for Desk<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mailbox").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Test actor that sums numbers, and reports the sum when it receives zero.
    struct Adder(u32, Sender<u32>);

    impl Clerk<u32> for Adder {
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

    fn turns() -> Hands {
        Hands::Turns(Arc::new(|| Duration::from_millis(3)))
    }

    #[tokio::test]
    async fn a_clerk_does_the_same_on_a_thread_and_in_turns() {
        for hands in [Hands::Threads, turns()] {
            let (sum, sums) = bounded(1);
            let desk = hands.employ("adder", 4, Adder(0, sum)).unwrap();
            for number in [1, 2, 3, 0] {
                desk.hand_in(number).unwrap();
            }
            desk.wait();
            assert_eq!(sums.try_recv(), Ok(6), "{hands:?}");
            assert_eq!(desk.hand_in(5), Err(5), "{hands:?}: the actor should have stopped");
        }
    }

    #[tokio::test]
    async fn what_takes_turns_takes_time() {
        let (sum, sums) = bounded(1);
        let desk = turns().employ("adder", 4, Adder(0, sum)).unwrap();
        desk.hand_in(7).unwrap();
        desk.hand_in(0).unwrap();
        let began = tokio::time::Instant::now();
        while sums.is_empty() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert!(began.elapsed() >= Duration::from_millis(3));
        assert_eq!(sums.try_recv(), Ok(7));
    }

    #[tokio::test]
    async fn what_is_repeated_ends_with_its_handle() {
        let (tick, ticks) = bounded(100);
        let again = move || tick.send(()).unwrap();
        let repeated = turns().repeat("ticker", Duration::from_millis(5), again).unwrap();
        while ticks.len() < 2 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        drop(repeated);
        let before = ticks.len();
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert_eq!(ticks.len(), before);
    }
}
