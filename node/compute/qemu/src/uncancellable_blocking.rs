//! Short blocking calls that must finish before their task continues or is cancelled.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Makes the call on this thread. The runtime's other tasks move to another one meanwhile, in case it stalls.
pub fn in_place<T>(call: impl FnOnce() -> T) -> T {
    let has_workers = Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
    if has_workers { tokio::task::block_in_place(call) } else { call() }
}
