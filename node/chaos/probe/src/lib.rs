//! The external client: talks to the test guest as a user's client would, and records what it observes.
//!
//! There are four instruments. Each runs a few threads from `start` to `finish` and can report in between. They only
//! measure; the caller sets the limits.
//!
//! - [`blackout`] sends a datagram every millisecond and tracks the longest gap between responses.
//! - [`ledger`] keeps TCP connections busy and checks that the guest retains every acknowledged request.
//! - [`linearizability_clients`] has clients write and read the same values, and checks [`linearizability`].
//! - [`split_brain`] watches the nodes' TAPs for two instances of the guest emitting frames at the same time.
//!
//! Time is divided into *windows*. The caller ends a window, and its report covers whatever ended in it. A gap that is
//! still open counts in that window, and again at full length in the window where it ends, so a mark never shortens a
//! gap.
//!
//! [`output_commit`] checks in the nodes' logs that no frame of a lockstep guest was released too early.
//!
//! The binary runs one instrument, reads `mark NAME` lines from standard input and prints a JSON line per window. At
//! end of input it prints the total and exits. Its other commands are for scripts.

pub mod blackout;
pub mod demo_summary;
pub mod guest_connection;
pub mod instrument_interface;
pub mod interface_counters;
pub mod ledger;
pub mod linearizability;
pub mod linearizability_clients;
pub mod output_commit;
pub mod split_brain;

mod longest_gap;
mod threads;
