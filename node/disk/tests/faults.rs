//! Faults on purpose: a pool that is full, fails or is slow, and is as before once the deadline has passed.

use std::time::Duration;

use crate::world::*;
use pollux_disk::{Disk, DiskError, Harm, Operation, Outcome, perform};
use tokio::time::{Instant, sleep_until};

/// Longer than these operations take without a fault.
const FAULT: Duration = Duration::from_millis(400);

async fn write(disk: &mut impl Disk) -> Result<Outcome, DiskError> {
    perform(disk, Operation::Write { offset: 0, data: vec![7; 4096].into(), durable: true }).await
}

async fn read(disk: &mut impl Disk) -> Result<Outcome, DiskError> {
    perform(disk, Operation::Read { offset: 0, bytes: 4096 }).await
}

#[test]
fn a_full_pool_takes_no_data_until_the_deadline() {
    with_each_engine(|kind| async move {
        let place = Place::new();
        let mut disk = place.replica(MIB, kind).await;
        write(&mut disk).await.unwrap();

        let until = Instant::now() + FAULT;
        place.pool.faults().begin(Harm::Full, until);
        let full = write(&mut disk).await.unwrap_err();
        assert!(matches!(full, DiskError::NoSpace { .. }), "{full}");
        read(&mut disk).await.unwrap();
        perform(&mut disk, Operation::Flush).await.unwrap();

        sleep_until(until).await;
        write(&mut disk).await.unwrap();
    });
}

#[test]
fn a_pool_that_fails_is_sound_afterwards() {
    with_each_engine(|kind| async move {
        let place = Place::new();
        let mut disk = place.replica(MIB, kind).await;
        write(&mut disk).await.unwrap();

        place.pool.faults().begin(Harm::Fails, Instant::now() + PATIENCE);
        for failed in [write(&mut disk).await, read(&mut disk).await] {
            assert!(matches!(failed, Err(DiskError::Io { .. })), "{failed:?}");
        }
        perform(&mut disk, Operation::Flush).await.unwrap();

        place.pool.faults().end();
        write(&mut disk).await.unwrap();
        assert!(!place.path("v/failed").exists(), "nothing is left of the fault");
    });
}

#[test]
fn a_slow_pool_answers_late_until_the_deadline() {
    with_each_engine(|kind| async move {
        let place = Place::new();
        let mut disk = place.replica(MIB, kind).await;
        write(&mut disk).await.unwrap();

        let (begun, delay) = (Instant::now(), Duration::from_millis(50));
        place.pool.faults().begin(Harm::Slow(delay), begun + FAULT);
        read(&mut disk).await.unwrap();
        assert!(begun.elapsed() >= delay);

        // What waits then begins at once.
        place.pool.faults().begin(Harm::Slow(PATIENCE), Instant::now() + FAULT);
        let reading = read(&mut disk);
        assert!(tokio::time::timeout(FAULT * 3, reading).await.is_ok(), "it outlived the fault");
    });
}
