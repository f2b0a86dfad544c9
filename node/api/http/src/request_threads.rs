//! The threads on which a server handles its requests (safety rule 20, ADR 0086).
//!
//! The daemon's runtime serves Raft, heartbeats and the guests' frames, and tokio cannot preempt a task. So requests are
//! polled on other threads, where one that computes for seconds delays only other requests of the same server.
//!
//! Only the polling moves. A request stays in the context of the daemon's runtime, which drives its timers and sockets,
//! and runs the tasks that it spawns. Those may outlive it and serve others, as a connection to a peer does.

use std::{
    pin::Pin,
    task::{Context, Poll},
    thread,
    time::Duration,
};

use futures::{FutureExt as _, future::BoxFuture};
use tokio::{
    runtime::{Builder, Handle, Runtime},
    time,
};
use tokio_util::task::TaskTracker;

/// Grace period for in-flight requests at shutdown.
pub(crate) const GRACE: Duration = Duration::from_secs(2);

/// The threads of one server. Dropping it cancels its requests.
pub(crate) struct RequestThreads {
    /// `None` only while it is dropped.
    runtime: Option<Runtime>,
    pub(crate) spawner: RequestSpawner,
}

/// Starts work on a server's [`RequestThreads`].
#[derive(Clone)]
pub(crate) struct RequestSpawner {
    tasks: TaskTracker,
    requests: Handle,
    daemon: Handle,
}

impl RequestThreads {
    /// Starts threads with this name. Call it on the daemon's runtime.
    pub(crate) fn start(name: &str) -> Self {
        // With two, one slow request holds up no other. A quarter of the cores leaves the rest to the guests.
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let runtime = Builder::new_multi_thread().worker_threads((cores / 4).clamp(2, 4)).thread_name(name).build();
        let runtime = runtime.expect("only a runtime with an I/O driver can fail to build");

        let requests = runtime.handle().clone();
        let spawner = RequestSpawner { tasks: TaskTracker::new(), requests, daemon: Handle::current() };
        Self { runtime: Some(runtime), spawner }
    }

    /// Gives the requests in flight their grace period. `what` names them in the log.
    pub(crate) async fn finish(self, what: &str) {
        let tasks = &self.spawner.tasks;
        tasks.close();
        if time::timeout(GRACE, tasks.wait()).await.is_err() {
            tracing::warn!(open = tasks.len(), "{what} did not finish in time");
        }
    }
}

impl Drop for RequestThreads {
    fn drop(&mut self) {
        // A plain drop would block the daemon's runtime until the threads have ended.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl RequestSpawner {
    pub(crate) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        let work = InDaemonContext { daemon: self.daemon.clone(), work: Some(work.boxed()) };
        self.tasks.spawn_on(work, &self.requests);
    }
}

/// Polls and drops its work in the context of the daemon's runtime.
struct InDaemonContext {
    daemon: Handle,
    /// `None` only while it is dropped.
    work: Option<BoxFuture<'static, ()>>,
}

impl Future for InDaemonContext {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let Self { daemon, work } = self.get_mut();
        let _entered = daemon.enter();
        work.as_mut().map_or(Poll::Ready(()), |work| work.poll_unpin(context))
    }
}

impl Drop for InDaemonContext {
    fn drop(&mut self) {
        let _entered = self.daemon.enter();
        self.work = None;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tokio::sync::oneshot;

    use super::*;

    /// A request that keeps its thread until a task of the daemon has run, as a heartbeat would. It tells whether that
    /// happened within `patience`.
    async fn busy_request(patience: Duration, result: oneshot::Sender<bool>) {
        let (beat, heard) = mpsc::sync_channel(1);
        TaskTracker::new().spawn(async move {
            time::sleep(Duration::from_millis(1)).await;
            beat.send(())
        });
        let _ = result.send(heard.recv_timeout(patience).is_ok());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn busy_request_does_not_delay_the_daemons_tasks() {
        let threads = RequestThreads::start("api");
        let (result, has_beaten) = oneshot::channel();
        threads.spawner.spawn(busy_request(Duration::from_mins(1), result));
        assert!(has_beaten.await.unwrap());

        let (result, has_beaten) = oneshot::channel();
        TaskTracker::new().spawn(busy_request(Duration::from_millis(200), result));
        assert!(!has_beaten.await.unwrap(), "the control: on the daemon's runtime it delays them");
    }

    #[tokio::test]
    async fn task_that_a_request_spawns_outlives_the_server() {
        let threads = RequestThreads::start("api");
        let (proceed, may_proceed) = oneshot::channel();
        let (done, is_done) = oneshot::channel();
        threads.spawner.spawn(async move {
            TaskTracker::new().spawn(async move { done.send(may_proceed.await) });
        });

        threads.finish("requests").await;
        proceed.send(()).unwrap();

        assert_eq!(is_done.await, Ok(Ok(())));
    }
}
