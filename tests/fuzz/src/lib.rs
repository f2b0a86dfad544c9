//! Fuzz targets for every parser of external input, and their corpus.
//!
//! A target panics if the parser mishandles its input. There are two drivers:
//!
//! - `tests/replay.rs`, an ordinary test, runs every input in `corpus` plus seeded mutations.
//! - `pollux-fuzz` (`deploy/fuzz`) runs coverage-guided libFuzzer. Add what it finds to `corpus`.

/// Hands the names of all targets to a macro.
#[macro_export]
macro_rules! for_each_target {
    ($macro:ident) => {
        $macro! {
            api_requests,
            backup_settings,
            commands,
            console_frames,
            images,
            join_tokens,
            link_headers,
            log_entries,
            messages,
            nbd_client,
            nfs_metadata,
            nfs_replies,
            nic_frames,
            page_frame,
            qmp_lines,
            replica_log,
            replica_session,
            vm_descriptions,
            vm_files,
        }
    };
}

mod targets;

pub use targets::TARGETS;

/// A parser under test.
#[derive(Clone, Copy, Debug)]
pub struct FuzzTarget {
    /// Name, also that of its directory in `corpus`.
    pub name: &'static str,
    /// Runs one input.
    ///
    /// # Panics
    /// If the parser mishandles it.
    pub run: fn(&[u8]),
}

impl FuzzTarget {
    /// The target of this name.
    #[must_use]
    pub fn by_name(name: &str) -> Option<Self> {
        TARGETS.iter().copied().find(|target| target.name == name)
    }
}
