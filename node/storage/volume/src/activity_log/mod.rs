//! A replica's activity log: the extents in which it may differ, the data that others lack, and the highest generation
//! that it has seen. All of it is on disk before anything relies on it.
//!
//! [`frames`] encodes it and [`ledger`] decides what to sync when; both are pure. [`mod@file`] reads and writes it.

mod extent_bitmap;
pub(crate) mod file;
pub(crate) mod frames;
pub(crate) mod ledger;
