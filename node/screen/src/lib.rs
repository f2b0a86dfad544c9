//! A guest's screen on the wire: RFB, the protocol of VNC (RFC 6143).
//!
//! QEMU does not take a viewer along when its guest moves, fails over or boots anew. The [`Relay`] does: it is one server to the viewer for as long as
//! that likes, and a client of one QEMU after the other. It has no clock and no socket.
//!
//! ```text
//!   any VNC viewer <--- one connection ---> Relay <--- a connection to each machine in turn ---> QEMU
//! ```
//! The [`Viewer`] is the least client that takes a picture, types and clicks, for the command line and for tests.
//!
//! **In:** bytes of a viewer and of QEMU; neither is trusted. **Out:** whole messages for each.
//!
//! It must never depend on where a VM runs, nor on who may see it.

mod input;
mod keys;
mod password;
mod picture;
mod relay;
mod requests;
mod updates;
mod viewer;
mod wire;

pub use keys::{Chord, KeyError};
pub use password::{Password, skip_security};
pub use picture::Picture;
pub use relay::{Relay, ToMachine};
pub use viewer::Viewer;
pub use wire::Broken;
