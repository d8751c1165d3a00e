//! The Tokio runtime adapter for openraft, with longer timeouts and a tick that can be paused.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use openraft::OptionalSend;
use openraft::async_runtime::{AsyncRuntime, TokioRuntime};
use tokio::sync::watch;

/// How long a voter may take to answer. openraft would time out after one heartbeat interval and resend the request, so
/// a voter with a slow disk would never finish, and nothing would be committed.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_millis(250);

tokio::task_local! {
    /// Whether Raft's tick is enabled. openraft's own switch leaves its timer running, which wakes an idle process.
    pub(super) static TICKS: Option<watch::Receiver<bool>>;
}

fn ticks() -> Option<watch::Receiver<bool>> {
    TICKS.try_with(Clone::clone).ok().flatten()
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct RaftRuntime;

impl AsyncRuntime for RaftRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = Pin<Box<dyn Future<Output = ()> + Send + Sync>>;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type OneshotSender<T: OptionalSend> = <TokioRuntime as AsyncRuntime>::OneshotSender<T>;
    type OneshotReceiverError = <TokioRuntime as AsyncRuntime>::OneshotReceiverError;
    type OneshotReceiver<T: OptionalSend> = <TokioRuntime as AsyncRuntime>::OneshotReceiver<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(TICKS.scope(ticks(), future))
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        Box::pin(TokioRuntime::sleep(duration))
    }

    /// openraft 0.9 calls this only for its tick.
    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        Box::pin(async move {
            TokioRuntime::sleep_until(deadline).await;
            if let Some(mut ticks) = ticks() {
                drop(ticks.wait_for(|runs| *runs).await);
            }
        })
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration.max(REPLY_TIMEOUT), future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    /// Only used for openraft's election timeout, which is disabled.
    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn oneshot<T>() -> (Self::OneshotSender<T>, Self::OneshotReceiver<T>)
    where
        T: OptionalSend,
    {
        TokioRuntime::oneshot()
    }
}
