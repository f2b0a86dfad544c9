//! Boundaries around work whose failure the daemon survives.

use std::{
    cell::Cell,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    pin::Pin,
    task::{Context, Poll},
    thread,
    time::Duration,
};

use tokio::task::JoinError;

/// Delay before a service starts again, so that one that always panics does not flood the log.
pub const RESTART_DELAY: Duration = Duration::from_secs(10);

thread_local! {
    /// The innermost boundary on this thread's stack.
    static CURRENT: Cell<Option<WorkKind>> = const { Cell::new(None) };
}

/// The kinds of work outside the core.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum WorkKind {
    /// An API request, a web page or a sign-in, or another node's part in one.
    Request,
    /// A serial console or a screen.
    Console,
    /// Work that outlives its request, such as an import or a backup.
    Job,
    /// The delivery of a mail or a webhook.
    Notification,
    /// A background service, such as the backup scheduler.
    Service,
}

impl WorkKind {
    /// Every kind, so that each has a metric before its first panic.
    pub const ALL: [Self; 5] = [Self::Request, Self::Console, Self::Job, Self::Notification, Self::Service];

    /// Its word in messages, and its label in the metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Request => "request",
            Self::Console => "console",
            Self::Job => "job",
            Self::Notification => "notification",
            Self::Service => "service",
        }
    }
}

/// The work has panicked. The panic's message may quote secrets, so only the daemon's log has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the {} failed because of a bug in Pollux", .kind.name())]
pub struct Panicked {
    pub kind: WorkKind,
}

impl Panicked {
    /// The next step, for the user who gets this error.
    pub const HINT: &str = "the daemon and its VMs keep running; `pollux cluster status` says what to report";
}

/// The future of [`contain`].
#[derive(Debug)]
#[must_use = "the work does nothing unless it is awaited"]
pub struct Contained<F> {
    kind: WorkKind,
    work: Pin<Box<F>>,
}

/// Runs `work` inside a boundary. A panic drops it, so it must be safe to abandon at any point.
///
/// Tasks and threads that it starts are outside the boundary, except those of [`spawn_blocking`].
pub fn contain<F: Future>(kind: WorkKind, work: F) -> Contained<F> {
    Contained { kind, work: Box::pin(work) }
}

impl<F: Future> Future for Contained<F> {
    type Output = Result<F::Output, Panicked>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let kind = self.kind;
        // The boundary lasts for one poll, because the thread runs the core's tasks between two of them.
        match run_within(Some(kind), || self.work.as_mut().poll(context)) {
            Ok(polled) => polled.map(Ok),
            Err(_) => Poll::Ready(Err(Panicked { kind })),
        }
    }
}

/// Runs a background service until it returns, and starts it again after each panic.
pub async fn supervise<F: Future>(mut start: impl FnMut() -> F) {
    while contain(WorkKind::Service, start()).await.is_err() {
        tokio::time::sleep(RESTART_DELAY).await;
    }
}

/// Runs `work` on a thread that may block, inside the caller's boundary if it has one. A panic continues in the caller.
///
/// # Errors
/// The runtime is shutting down.
pub async fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, JoinError> {
    let boundary = current();
    match tokio::task::spawn_blocking(move || run_within(boundary, work)).await? {
        Ok(value) => Ok(value),
        // This bypasses the hook, which has seen the panic on the other thread.
        Err(panic) => resume_unwind(panic),
    }
}

pub(crate) fn current() -> Option<WorkKind> {
    CURRENT.get()
}

fn run_within<T>(boundary: Option<WorkKind>, work: impl FnOnce() -> T) -> thread::Result<T> {
    let outer = CURRENT.replace(boundary);
    let result = catch_unwind(AssertUnwindSafe(work));
    CURRENT.set(outer);
    result
}

#[cfg(test)]
mod tests {
    use tokio::{
        task::{JoinSet, yield_now},
        time::Instant,
    };

    use super::*;

    #[tokio::test]
    async fn panic_ends_only_the_innermost_boundary() {
        let request = contain(WorkKind::Request, async {
            let job = contain(WorkKind::Job, async { panic!("a bug") }).await;
            assert_eq!(job, Err::<(), _>(Panicked { kind: WorkKind::Job }));
            current()
        });

        assert_eq!(request.await, Ok(Some(WorkKind::Request)));
        assert_eq!(current(), None);
    }

    #[tokio::test]
    async fn other_work_on_the_same_thread_is_outside_the_boundary() {
        let request = contain(WorkKind::Request, async {
            yield_now().await;
            let mut spawned = JoinSet::new();
            spawned.spawn(async { current() });
            spawned.join_all().await
        });

        let (in_spawned_task, in_same_task) = tokio::join!(biased; request, async { current() });

        assert_eq!(in_spawned_task, Ok(vec![None]));
        assert_eq!(in_same_task, None);
    }

    #[tokio::test]
    async fn blocking_work_has_the_boundary_of_its_caller() {
        let inside = contain(WorkKind::Job, spawn_blocking(current)).await.unwrap().unwrap();
        assert_eq!(inside, Some(WorkKind::Job));

        let panicked = contain(WorkKind::Job, spawn_blocking::<()>(|| panic!("a bug"))).await;
        assert_eq!(panicked.unwrap_err(), Panicked { kind: WorkKind::Job });

        assert_eq!(spawn_blocking(current).await.unwrap(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn service_restarts_after_a_delay_until_it_returns() {
        let began = Instant::now();
        let starts = Cell::new(0);

        supervise(|| async {
            starts.set(starts.get() + 1);
            assert!(starts.get() == 3, "a bug");
        })
        .await;

        assert_eq!(starts.get(), 3);
        assert_eq!(began.elapsed(), 2 * RESTART_DELAY);
    }
}
