//! The words for sizes, times and states that the command line and the page share, so that both say the same.
//!
//! **In:** views of the API. **Out:** text. It must never depend on more than the API's types.

pub mod operation;
pub mod units;
pub mod vm;
