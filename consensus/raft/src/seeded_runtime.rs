//! The runtime for openraft: tokio, with randomness that can be seeded.
//!
//! openraft draws one random number per run: its election timeout. In a simulation that number must follow from the
//! simulation's seed, so [`with_seed`] determines it for everything that is polled inside.

use std::{future::Future, time::Duration};

use openraft::{AsyncRuntime, OptionalSend, TokioInstant, TokioRuntime};
use rand::{RngCore, SeedableRng, rngs::StdRng};

tokio::task_local! {
    static SEED: u64;
}

/// Runs `future`; random numbers drawn inside follow from `seed`, if there is one.
pub(crate) async fn with_seed<F: Future>(seed: Option<u64>, future: F) -> F::Output {
    match seed {
        Some(seed) => SEED.scope(seed, future).await,
        None => future.await,
    }
}

/// tokio, with random numbers from the operating system or from a seed.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct SeedableRaftRuntime;

impl AsyncRuntime for SeedableRaftRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = TokioInstant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = Box<dyn RngCore>;
    type OneshotSender<T: OptionalSend> = <TokioRuntime as AsyncRuntime>::OneshotSender<T>;
    type OneshotReceiverError = <TokioRuntime as AsyncRuntime>::OneshotReceiverError;
    type OneshotReceiver<T: OptionalSend> = <TokioRuntime as AsyncRuntime>::OneshotReceiver<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        match SEED.try_with(|seed| *seed) {
            Ok(seed) => Box::new(StdRng::seed_from_u64(seed)),
            Err(_) => Box::new(rand::thread_rng()),
        }
    }

    fn oneshot<T: OptionalSend>() -> (Self::OneshotSender<T>, Self::OneshotReceiver<T>) {
        TokioRuntime::oneshot()
    }
}

#[cfg(test)]
mod tests {
    use rand::Rng;

    use super::*;

    #[tokio::test]
    async fn seed_applies_only_within_its_scope() {
        let draw = || async { SeedableRaftRuntime::thread_rng().gen_range(0..u64::MAX) };

        let first = with_seed(Some(7), draw()).await;
        let again = with_seed(Some(7), draw()).await;
        let other = with_seed(Some(8), draw()).await;
        let unseeded = with_seed(None, draw()).await;

        assert_eq!(first, again);
        assert_ne!(first, other);
        assert_ne!(first, unseeded);
    }
}
