//! Exchanges [frames](Frame) with one node of an attempt, and resumes after a lost connection.

use std::{
    cell::{Cell, RefCell},
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use tokio::{sync::Notify, time::timeout};

use super::input::Input;
use crate::Failure;
use drigs_client::api::{
    Api, ApiError, Consistency, ErrorKind, TaskFilter, TaskView,
    stdio::{Frame, INPUT_WINDOW},
    stream::{Duplex, StreamRequest, StreamTarget},
};
use drigs_core::model::{AttemptId, TaskId};

/// Maximum number of tries in a row, once the attempt has ended or the cluster does not answer.
const MAX_TRIES: u32 = 10;
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
const MIN_INTERVAL: Duration = Duration::from_millis(1);
const MAX_INTERVAL: Duration = Duration::from_millis(50);

/// Takes output, which is stderr if the flag is set.
pub type Print<'a> = &'a dyn Fn(bool, Bytes) -> Result<(), Failure>;

pub struct Connection<'a> {
    pub api: &'a dyn Api,
    pub attempt: AttemptId,
    pub node: u32,
    pub input: Option<&'a RefCell<Input>>,
    pub print: Print<'a>,
}

/// How far a node's spool was read.
#[derive(Default)]
struct Progress {
    offset: Cell<u64>,
    is_whole: Cell<bool>,
    advanced: Notify,
}

/// Why an exchange ended early.
enum Interruption {
    Remote(ApiError),
    Local(Failure),
}

pub async fn task_view(
    api: &dyn Api,
    TaskId { job, index }: TaskId,
) -> Result<Option<TaskView>, ApiError> {
    let filter = TaskFilter { job, index: Some(index), states: Vec::new(), limit: 1, after: None };
    Ok(api.tasks(filter, Consistency::Linearizable).await?.tasks.pop())
}

impl Connection<'_> {
    /// Runs until the attempt has ended. The inner error says why its output is incomplete.
    ///
    /// # Errors
    /// This process's own input or output has failed.
    pub async fn run(self) -> Result<Result<(), ApiError>, Failure> {
        let request =
            StreamRequest { attempt: self.attempt, node: self.node, target: StreamTarget::Stdio };
        let (progress, mut tries, began) = (Progress::default(), 0, Instant::now());
        loop {
            let error = match self.api.open_stream(request.clone()).await {
                Ok(stream) => match self.exchange(&stream, &progress).await {
                    Err(Interruption::Local(failure)) => return Err(failure),
                    _ if progress.is_whole.get() => return Ok(Ok(())),
                    Err(Interruption::Remote(error)) => error,
                    Ok(()) => {
                        ApiError::new(ErrorKind::NotFound, "the worker could not keep all of it")
                    }
                },
                Err(error) => error,
            };
            let view = task_view(self.api, self.attempt.task).await.ok().flatten();
            let is_placed = |it: &TaskView| {
                it.attempt == self.attempt.number && it.placed_at.is_some() && !it.status.is_final()
            };
            let is_superseded = view.as_ref().is_some_and(|it| {
                !is_placed(it) && (it.attempt > self.attempt.number || !it.status.is_final())
            });
            tries = if view.as_ref().is_some_and(is_placed) { 0 } else { tries + 1 };
            if !error.is_transient() || is_superseded || tries > MAX_TRIES {
                return Ok(Err(error));
            }
            // An attempt that is placed usually starts within milliseconds.
            let pause = if tries == 0 { began.elapsed() / 2 } else { RETRY_INTERVAL };
            tokio::time::sleep(pause.clamp(MIN_INTERVAL, RETRY_INTERVAL)).await;
        }
    }

    async fn exchange(&self, stream: &Duplex, progress: &Progress) -> Result<(), Interruption> {
        let sending = async {
            match self.send(stream, progress).await {
                Interruption::Local(failure) => Err(Interruption::Local(failure)),
                // The worker may have ended the stream, and its last frames still count.
                Interruption::Remote(_) => std::future::pending().await,
            }
        };
        let result = tokio::select! {
            biased;
            result = sending => result,
            result = self.receive(stream, progress) => result,
        };
        stream.finish();
        result
    }

    async fn receive(&self, stream: &Duplex, progress: &Progress) -> Result<(), Interruption> {
        let (mut buffer, mut received) = (BytesMut::new(), progress.offset.get());
        while let Some(data) = stream.recv().await? {
            received += data.len() as u64;
            buffer.extend_from_slice(&data);
            while let Some(frame) = Frame::take(&mut buffer)? {
                match frame {
                    Frame::Stdout(data) => {
                        (self.print)(false, data).map_err(Interruption::Local)?
                    }
                    Frame::Stderr(data) => (self.print)(true, data).map_err(Interruption::Local)?,
                    Frame::Consumed(count) => {
                        self.input.iter().try_for_each(|it| it.borrow_mut().consume(count))?
                    }
                    Frame::End => progress.is_whole.set(true),
                    Frame::Handled(_) | Frame::Input(..) | Frame::InputEnd(_) => {}
                }
                progress.offset.set(received - buffer.len() as u64);
            }
            progress.advanced.notify_one();
        }
        Ok(())
    }

    async fn send(&self, stream: &Duplex, progress: &Progress) -> Interruption {
        let send = async |frame: Frame| stream.send(frame.encode().into()).await;
        let (mut handled, mut input, mut active_at) =
            (progress.offset.get(), self.input, Instant::now());
        let mut sent = input.map_or(0, |it| it.borrow().consumed);
        let sending = async {
            send(Frame::Handled(handled)).await?;
            loop {
                if progress.offset.get() >= handled + INPUT_WINDOW as u64 {
                    handled = progress.offset.get();
                    send(Frame::Handled(handled)).await?;
                }
                let Some(source) = input else {
                    progress.advanced.notified().await;
                    continue;
                };
                sent = sent.max(source.borrow().consumed);
                let (data, has_ended) = source.borrow_mut().peek(sent)?;
                if !data.is_empty() {
                    let offset = sent;
                    (sent, active_at) = (sent + data.len() as u64, Instant::now());
                    send(Frame::Input(offset, data)).await?;
                }
                if has_ended {
                    send(Frame::InputEnd(sent)).await?;
                    input = None;
                }
                let _ = timeout(
                    (active_at.elapsed() / 8).clamp(MIN_INTERVAL, MAX_INTERVAL),
                    progress.advanced.notified(),
                )
                .await;
            }
        };
        let Err(interruption): Result<std::convert::Infallible, Interruption> = sending.await;
        interruption
    }
}

impl From<ApiError> for Interruption {
    fn from(error: ApiError) -> Self {
        Interruption::Remote(error)
    }
}

impl From<std::io::Error> for Interruption {
    fn from(error: std::io::Error) -> Self {
        Interruption::Local(Failure::failed(format!("cannot read the standard input: {error}")))
    }
}
