//! An NBD server for a single existing connection over a Unix socket: QEMU's access to a volume.
//!
//! ```text
//!   bytes --> Decoder --events--> serve --operations--> Disk
//!                (pure)             |  <--completions--
//!   bytes <-- Outbox <--------------+
//! ```
//!
//! [`serve`] is one future without tasks of its own. It reads the available requests, passes all of them to the disk
//! together, and writes all available replies together, in the order of completion. Requests and bytes in flight are
//! limited ([`REQUESTS_IN_FLIGHT_MAX`], [`BYTES_IN_FLIGHT_MAX`]); at the limit it stops reading from the socket.
//!
//! Supported are the fixed newstyle handshake, GO and INFO, structured replies with holes, `base:allocation`; READ,
//! WRITE, FLUSH, TRIM, WRITE_ZEROES, BLOCK_STATUS, FUA, FAST_ZERO. There is no TLS, since the socket does not leave the
//! host; no CACHE, since there is nothing to warm up; and no second connection to the same disk. The minimum block size
//! is 512 bytes: guests' disks use nothing smaller.
//!
//! A flush reaches the disk after every write that was answered before the client could send the flush, and is answered
//! when the disk has completed it; the disk guarantees the rest.

mod decoder;
mod handshake;
mod outbox;
mod proto;
mod request;
mod server;

#[cfg(feature = "fuzzing")]
pub(crate) use self::decoder::{INBOX_BYTES, NbdClientEvent, NbdDecoder};
pub use self::server::{BYTES_IN_FLIGHT_MAX, NbdExit, NbdServeOptions, REQUESTS_IN_FLIGHT_MAX, serve};

/// The export that the client is offered.
#[derive(Debug, Clone)]
pub(crate) struct NbdExport {
    pub(crate) name: String,
    /// Size, in bytes.
    pub(crate) size: u64,
    pub(crate) read_only: bool,
    pub(crate) fast_zeroes: bool,
}

impl NbdExport {
    /// True for its name, and for an empty one.
    fn matches_name(&self, name: &[u8]) -> bool {
        name.is_empty() || name == self.name.as_bytes()
    }
}

/// The client violated the protocol, and the start of its next message is unknown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NbdProtocolError {
    /// It has flags that this server does not know.
    #[error("the client sent flags {flags:#x}, but this server supports only 0x3")]
    ClientFlags {
        /// All of its flags.
        flags: u32,
    },
    /// An option does not begin with its magic number.
    #[error("the client sent an option with a bad magic number")]
    OptionMagic,
    /// It sends too many options.
    #[error("the client sent more than {max} options")]
    TooManyOptions { max: usize },
    /// It asked for an unknown export by an old option, which has no way to refuse.
    #[error("the client requested unknown export '{name}'")]
    UnknownExport {
        /// The requested name.
        name: String,
    },
    /// The same, with a name above the maximum length.
    #[error("the client sent an oversized export name of {bytes} bytes")]
    LongName {
        /// Length of the name.
        bytes: u32,
    },
    /// A request does not begin with its magic number.
    #[error("the client sent a request with a bad magic number")]
    RequestMagic,
}
