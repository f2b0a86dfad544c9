//! Tests of endpoints on the loopback interface: delivery, rejection, and error reporting on both sides.

mod calls;
mod faults;
mod harness;
mod joining;
mod lanes;
mod protocol_violations;
mod rejected_peers;
mod restarts;
mod sessions;
