//! The integration tests of this package. They are one program, so that they are compiled and linked once.

mod chaos;
mod cluster;
mod gateway;
mod healing;
mod health;
mod logging;
mod protocol;
mod volume;

use pollux_sim::{SimCoverageCounts, SimFailure};

/// Runs the first `seeds` seeds, none of which may fail, and adds up their outcomes.
fn sum_seeds<T: SimCoverageCounts>(seeds: u64, run: impl Fn(u64) -> Result<T, Box<SimFailure>>) -> T {
    let mut total = T::default();
    (0..seeds).for_each(|seed| total.add(&run(seed).unwrap_or_else(|failure| panic!("{failure}"))));
    total
}
