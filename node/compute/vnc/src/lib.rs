//! A guest's screen over RFB, the VNC protocol (RFC 6143).
//!
//! A viewer loses its QEMU when the guest migrates, fails over or restarts. The [`VncRelay`] keeps it connected: it is
//! one continuous server to the viewer, and a client of one QEMU after another. It has no clock and no socket.
//!
//! ```text
//!   any VNC viewer <--- one connection ---> relay <--- a connection to each machine in turn ---> QEMU
//! ```
//! The [`HeadlessViewer`] is a minimal client that takes screenshots, types and clicks, for the CLI and tests.
//!
//! **In:** untrusted bytes from a viewer and from QEMU. **Out:** complete messages for each.
//!
//! It must never depend on where a VM runs, nor on who may see it.

mod headless_viewer;
mod input;
mod key_chords;
mod password;
mod relay;
mod rfb;
mod screenshot;
mod server_message_parser;
mod viewer_messages;

pub use headless_viewer::HeadlessViewer;
pub use key_chords::{KeyChord, KeyChordParseError};
pub use password::{VncPassword, skip_security};
pub use relay::{VncMessageToQemu, VncRelay};
pub use rfb::RfbError;
pub use screenshot::Screenshot;
