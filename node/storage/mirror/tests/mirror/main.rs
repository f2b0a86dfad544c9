//! Tests of the mirror in isolation. For faults with its peers, see `tests/sim` and `volume`.

mod add_remove_replicas;
mod change_tracking;
mod compare;
mod guarantees;
mod harness;
mod hot_extents;
mod shutdown;
