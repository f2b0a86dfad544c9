//! The unsafe part: safe wrappers of librados and librbd, for the worker process alone.
//!
//! No connection or pool is ever closed, because the worker's exit does that. So their handles are valid for good.
#![expect(unsafe_code, reason = "librados and librbd are C libraries")]

mod image;
mod library;
mod rados;

pub(crate) use self::{
    image::{Image, OBJECT_MAP},
    library::CephLibrary,
    rados::{CephConnection, RadosPool},
};
