//! The fuzz targets, one per file. Each header describes its input.

use crate::FuzzTarget;

// Not by the macro below: rustfmt finds no module that a macro declares.
mod api_requests;
mod backup_settings;
mod commands;
mod console_frames;
mod images;
mod join_tokens;
mod link_headers;
mod log_entries;
mod messages;
mod nbd_client;
mod nfs_metadata;
mod nfs_replies;
mod nic_frames;
mod page_frame;
mod qmp_lines;
mod replica_log;
mod replica_session;
mod vm_descriptions;
mod vm_files;

macro_rules! targets {
    ($($name:ident),* $(,)?) => {
        /// All of them.
        pub const TARGETS: &[FuzzTarget] = &[$(FuzzTarget { name: stringify!($name), run: $name::run }),*];
    };
}

crate::for_each_target!(targets);
