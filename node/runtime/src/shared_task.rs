//! A task that serving threads may poll in place of the thread that started it (its *home* thread), to save waking
//! that thread.
//!
//! When a serving thread wakes a shared task, it polls the task itself, and borrows the task's socket: the socket's
//! events then wake that thread, too. Timers and wakeups from other threads run the task at home. The home thread takes
//! the socket back when no serving thread polls, so a long command cannot stall the task.
//!
//! Without a thread that calls [`host`], as in the simulation, a shared task is an ordinary one.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, fence};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::ThreadId;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::task::AtomicWaker;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use crate::env::{Env, within};

/// The home thread takes the socket back after a whole period in which no serving thread has polled the task.
const WATCHDOG_PERIOD: Duration = Duration::from_millis(10);
/// The period with several serving threads, since one thread's long command then delays the clients of the others.
const SHORT_WATCHDOG_PERIOD: Duration = Duration::from_millis(2);

thread_local! {
    /// The queue of woken tasks for [`host`] to poll. Set only on the thread that runs `host`. It holds each task at
    /// most once.
    static HOST: RefCell<Option<mpsc::UnboundedSender<Arc<SharedTask>>>> = const { RefCell::new(None) };
}

/// Polls the shared tasks that the calling thread wakes.
pub async fn host() {
    let (queue, mut woken) = mpsc::unbounded_channel();
    HOST.set(Some(queue));
    let thread = std::thread::current().id();
    while let Some(task) = woken.recv().await {
        task.poll_at_host(thread);
    }
}

#[derive(Default)]
pub struct SharedTask {
    /// Locked while a thread polls the task. None once the task has ended.
    running: Mutex<Option<Running>>,
    home: AtomicWaker,
    is_shared: AtomicBool,
    is_queued: AtomicBool,
    /// A serving thread found `running` locked. The thread that unlocks it wakes the task.
    was_missed: AtomicBool,
    /// Whether the socket is registered with a serving thread instead of the task's own thread. It changes only while
    /// `running` is locked.
    is_lent: AtomicBool,
    /// Whether a serving thread has polled the task in the current `WATCHDOG_PERIOD`.
    was_hosted: AtomicBool,
    has_several_hosts: AtomicBool,
}

struct Running {
    future: BoxFuture<'static, ()>,
    /// Registers the socket with the calling thread.
    take_socket: Box<dyn Fn() + Send>,
    home: Option<Handle>,
    /// The thread that has last borrowed the socket.
    borrower: Option<ThreadId>,
}

impl SharedTask {
    /// Runs `future`, which uses `socket`. The calling thread becomes the task's home thread.
    pub async fn run<E: Env>(
        self: Arc<Self>,
        env: &E,
        socket: SharedSocket<E::Stream>,
        future: impl Future<Output = ()> + Send + 'static,
    ) {
        let adopter = env.clone();
        let take_socket = Box::new(move || {
            let mut stream = socket.0.lock();
            *stream = stream.take().and_then(|stream| adopter.adopt(stream).ok());
        });
        *self.running.lock() =
            Some(Running { future: Box::pin(future), take_socket, home: Handle::try_current().ok(), borrower: None });
        let _cancel = CancelOnDrop(&self);
        while self.running.lock().is_some() {
            let is_lent = self.is_lent.load(SeqCst);
            let changed = poll_fn(|cx| self.poll_at_home(cx, is_lent));
            let period = if self.has_several_hosts.load(SeqCst) { SHORT_WATCHDOG_PERIOD } else { WATCHDOG_PERIOD };
            if !is_lent {
                changed.await;
            } else if within(env, period, changed).await.is_none() && !self.was_hosted.swap(false, SeqCst) {
                self.move_socket(self.running.lock().as_ref(), false);
            }
        }
    }

    /// Lets serving threads poll the task, until [`go_home`](Self::go_home) is called.
    pub fn share(&self) {
        self.is_shared.store(true, SeqCst);
    }

    /// Moves the task back to the thread that started it, and keeps it there. The task calls this before work that
    /// would delay clients.
    pub async fn go_home(&self) {
        self.is_shared.store(false, SeqCst);
        poll_fn(|_| {
            if !self.is_lent.load(SeqCst) {
                return Poll::Ready(());
            }
            self.home.wake();
            Poll::Pending
        })
        .await;
    }

    /// Ready when the task has ended, or the socket has moved.
    fn poll_at_home(self: &Arc<Self>, cx: &Context<'_>, was_lent: bool) -> Poll<()> {
        self.home.register(cx.waker());
        let running = self.running.lock();
        if !self.is_shared.load(SeqCst) {
            self.move_socket(running.as_ref(), false);
        }
        let has_ended = self.poll(running);
        if has_ended || self.is_lent.load(SeqCst) != was_lent { Poll::Ready(()) } else { Poll::Pending }
    }

    fn poll_at_host(self: &Arc<Self>, thread: ThreadId) {
        self.is_queued.store(false, SeqCst);
        self.was_missed.store(true, SeqCst);
        fence(SeqCst);
        let Some(mut running) = self.running.try_lock() else { return };
        if !self.is_shared.load(SeqCst) {
            return self.home.wake();
        }
        let has_moved = self.move_socket(running.as_ref(), true);
        let Some(Running { home, borrower, take_socket, .. }) = running.as_mut() else { return };
        if borrower.replace(thread).is_some_and(|last| last != thread) {
            self.has_several_hosts.store(true, SeqCst);
            if !has_moved {
                take_socket();
            }
        }
        self.was_hosted.store(true, SeqCst);
        // The task's timers must fire while this thread is busy.
        let home = home.clone();
        let _entered = home.as_ref().map(Handle::enter);
        if self.poll(running) || has_moved {
            self.home.wake();
        }
    }

    /// Returns whether the task has ended.
    fn poll(self: &Arc<Self>, mut running: MutexGuard<'_, Option<Running>>) -> bool {
        let waker = Waker::from(Arc::clone(self));
        self.was_missed.store(false, SeqCst);
        running.take_if(|running| running.future.as_mut().poll(&mut Context::from_waker(&waker)).is_ready());
        let has_ended = running.is_none();
        drop(running);
        // Either this check sees the flag, or the thread that has set it gets the lock.
        fence(SeqCst);
        if self.was_missed.load(SeqCst) {
            waker.wake();
        }
        has_ended
    }

    /// Registers the socket with the calling serving thread or the home thread. Returns whether it moved, in which case it has
    /// no waker and the task must be polled.
    fn move_socket(&self, running: Option<&Running>, to_host: bool) -> bool {
        let moves = self.is_lent.swap(to_host, SeqCst) != to_host;
        if moves && let Some(running) = running {
            (running.take_socket)();
        }
        moves
    }
}

impl Wake for SharedTask {
    fn wake(self: Arc<Self>) {
        let enqueue = |host: &RefCell<Option<mpsc::UnboundedSender<Arc<Self>>>>| {
            let host = host.borrow();
            host.as_ref().is_some_and(|host| self.is_queued.swap(true, SeqCst) || host.send(Arc::clone(&self)).is_ok())
        };
        let is_queued = self.is_shared.load(SeqCst) && HOST.try_with(enqueue).unwrap_or(false);
        // Also wake the home thread unless a serving thread has the socket. A long command may block the serving
        // thread, and only a lent socket has a timeout for that case.
        if !is_queued || !self.is_lent.load(SeqCst) {
            self.home.wake();
        }
    }
}

impl std::fmt::Debug for SharedTask {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SharedTask").field("is_lent", &self.is_lent).finish_non_exhaustive()
    }
}

/// Drops the task's future when [`SharedTask::run`] is cancelled. The future holds its own wakers, so it would
/// otherwise never be freed.
struct CancelOnDrop<'a>(&'a SharedTask);

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        *self.0.running.lock() = None;
    }
}

/// A handle on the socket of a shared task. If moving the socket fails, it is closed and every call fails.
#[derive(Debug)]
pub struct SharedSocket<S>(Arc<Mutex<Option<S>>>);

impl<S: Unpin> SharedSocket<S> {
    pub fn new(stream: S) -> Self {
        Self(Arc::new(Mutex::new(Some(stream))))
    }

    fn with<T>(&self, call: impl FnOnce(Pin<&mut S>) -> Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        match self.0.lock().as_mut() {
            Some(stream) => call(Pin::new(stream)),
            None => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        }
    }
}

impl<S> Clone for SharedSocket<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for SharedSocket<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.with(|stream| stream.poll_read(cx, into))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for SharedSocket<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.with(|stream| stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.with(|stream| stream.poll_write_vectored(cx, parts))
    }

    fn is_write_vectored(&self) -> bool {
        self.0.lock().as_ref().is_some_and(S::is_write_vectored)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with(|stream| stream.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with(|stream| stream.poll_shutdown(cx))
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::thread::JoinHandle;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::sync::Notify;

    use super::*;
    use crate::env::{RealDisk, RealEnv};

    const TIMEOUT: Duration = Duration::from_secs(30);
    const ECHO: u8 = 0;
    const GO_HOME: u8 = 1;

    /// A task that answers each byte with whether the thread that runs [`host`] is polling it. That thread is the
    /// test's own.
    struct Fixture {
        peer: TcpStream,
        wake: Arc<Notify>,
        cancel: Arc<Notify>,
        home: JoinHandle<()>,
    }

    impl Fixture {
        /// Returns once the task has answered a byte on the test's thread.
        async fn hosted() -> Self {
            tokio::spawn(host());
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let port = listener.local_addr().unwrap().port();
            let wake = Arc::<Notify>::default();
            let cancel = Arc::<Notify>::default();
            let woken = Arc::clone(&wake);
            let cancelled = Arc::clone(&cancel);
            let home = std::thread::spawn(move || at_home(port, woken, cancelled));
            let fixture = Self { peer: listener.accept().unwrap().0, wake, cancel, home };
            fixture.peer.set_read_timeout(Some(TIMEOUT)).unwrap();
            tokio::time::timeout(TIMEOUT, async { while !fixture.is_answered_by_host(ECHO).await {} }).await.unwrap();
            fixture
        }

        async fn is_answered_by_host(&self, request: u8) -> bool {
            // The task sleeps after each answer.
            tokio::time::sleep(Duration::from_millis(3)).await;
            self.wake.notify_waiters();
            tokio::task::yield_now().await;
            let peer = self.peer.try_clone().unwrap();
            tokio::task::spawn_blocking(move || ask(&peer, request)).await.unwrap()
        }
    }

    fn ask(mut peer: &TcpStream, request: u8) -> bool {
        let mut byte = [request];
        peer.write_all(&byte).unwrap();
        peer.read_exact(&mut byte).unwrap();
        byte == [1]
    }

    #[tokio::main(flavor = "current_thread")]
    async fn at_home(port: u16, woken: Arc<Notify>, cancelled: Arc<Notify>) {
        let env = RealEnv::new("127.0.0.1", RealDisk::open(&std::env::temp_dir()).unwrap());
        let mut socket = SharedSocket::new(env.connect("127.0.0.1", port).await.unwrap());
        let task = Arc::<SharedTask>::default();
        task.share();
        let run = Arc::clone(&task).run(&env, socket.clone(), async move {
            loop {
                let request = tokio::select! {
                    request = socket.read_u8() => request,
                    () = woken.notified() => continue,
                };
                match request {
                    Ok(GO_HOME) => task.go_home().await,
                    Ok(_) => {}
                    Err(_) => return,
                }
                socket.write_u8(HOST.with_borrow(Option::is_some).into()).await.unwrap();
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });
        tokio::select! {
            () = run => {}
            () = cancelled.notified() => {}
        }
    }

    #[tokio::test]
    async fn the_socket_and_timers_work_while_the_host_is_blocked() {
        let fixture = Fixture::hosted().await;
        assert!(!ask(&fixture.peer, ECHO));
    }

    #[tokio::test]
    async fn another_host_polls_the_task_and_is_not_stalled_by_a_blocked_borrower() {
        let fixture = Fixture::hosted().await;
        let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let answered_by_host = async {
            tokio::spawn(host());
            while !fixture.is_answered_by_host(ECHO).await {}
        };
        let other = || runtime().block_on(async { tokio::time::timeout(TIMEOUT, answered_by_host).await });
        std::thread::scope(|scope| scope.spawn(other).join().unwrap()).unwrap();
    }

    #[tokio::test]
    async fn a_task_that_went_home_stays_there() {
        let fixture = Fixture::hosted().await;
        for request in [GO_HOME, ECHO, ECHO, ECHO] {
            assert!(!fixture.is_answered_by_host(request).await);
        }
    }

    #[tokio::test]
    async fn a_cancelled_task_closes_its_socket() {
        let Fixture { mut peer, cancel, home, .. } = Fixture::hosted().await;
        cancel.notify_one();
        home.join().unwrap();
        assert_eq!(peer.read(&mut [0]).unwrap(), 0);
    }
}
