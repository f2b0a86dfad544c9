//! A queue of the changes that wait for [their turn](super::turns).

use std::{collections::VecDeque, time::Duration};

use pollux_state::id::OpId;
use tokio::{sync::watch, time::timeout};

/// How long a turn keeps others waiting. Its holder may have died.
const TURN_MAX: Duration = Duration::from_secs(5);

/// The first change in it has its turn.
#[derive(Default)]
pub(crate) struct TurnQueue(watch::Sender<VecDeque<OpId>>);

impl TurnQueue {
    /// Joins the queue, and waits until the turns before `id` have ended.
    pub(crate) async fn wait_for(&self, id: OpId) {
        self.0.send_modify(|queue| queue.push_back(id));
        let mut queue = self.0.subscribe();
        let awaited =
            |queue: &VecDeque<OpId>| queue.front().copied().filter(|first| *first != id && queue.contains(&id));
        loop {
            let Some(holder) = awaited(&queue.borrow()) else { return };
            let has_moved = timeout(TURN_MAX, queue.wait_for(|queue| awaited(queue) != Some(holder))).await.is_ok();
            if !has_moved {
                self.end(holder);
            }
        }
    }

    /// Ends a turn, or the wait for it.
    pub(crate) fn end(&self, id: OpId) {
        self.0.send_modify(|queue| queue.retain(|other| *other != id));
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn turns_come_in_order_and_an_abandoned_one_expires() {
        let queue = TurnQueue::default();
        let [first, second, third, fourth] = [1, 2, 3, 4].map(|byte| OpId([byte; 16]));
        queue.wait_for(first).await;
        let mut waits = [second, third, fourth].map(|id| Box::pin(queue.wait_for(id)));
        assert!(waits.iter_mut().all(|wait| wait.now_or_never().is_none()));

        let [second_wait, third_wait, mut fourth_wait] = waits;
        queue.end(second);
        assert!(second_wait.now_or_never().is_some(), "it has given up");
        queue.end(first);
        assert!(third_wait.now_or_never().is_some());
        assert!((&mut fourth_wait).now_or_never().is_none());

        let started = Instant::now();
        fourth_wait.await;
        assert_eq!(started.elapsed(), TURN_MAX);
    }
}
