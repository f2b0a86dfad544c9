//! The stories, one a file. They are one program, for linking forty of them takes minutes.

mod all_die;
mod along;
mod becomes_another;
mod console;
mod control;
mod cut_off;
mod daemon_sleeps;
mod debian;
mod drained;
mod fault_table;
mod full_disk;
mod growing;
mod guest_acts;
mod large_frames;
mod left_guests;
mod lockstep;
mod many_fail;
mod moved_disks;
mod new_addresses;
mod new_vms;
mod no_gap;
mod nothing_boots;
mod odd_disk;
mod older_copy;
mod out_of_memory;
mod own_group;
mod page;
mod pair_table;
mod plugged;
mod pools;
mod reach;
mod real_host;
mod recovery;
mod released;
mod remnants;
mod removed;
mod restarts;
mod screen;
mod scrubs;
mod secure_boot;
mod shutdown;
mod snapshots;
mod source_gone;
mod stands_still;
mod starts_over;
mod stops;
mod timeouts;
mod tpm;
mod twenty_moves;
mod uefi;
mod upgrade;
mod usage;
mod vlans;
mod volume_moves;
mod volume_verify;
mod volumes;
mod weakened;

/// A file that is not named above would never be told.
#[test]
fn every_story_is_told() {
    let here = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests");
    let named: Vec<&str> =
        include_str!("main.rs").lines().filter_map(|line| line.strip_prefix("mod ")?.strip_suffix(';')).collect();
    for file in std::fs::read_dir(here).expect("the stories can be listed") {
        let path = file.expect("a file").path();
        let name = path.file_stem().expect("a name").to_string_lossy().into_owned();
        assert!(name == "main" || named.contains(&name.as_str()), "{name} is not in main.rs");
    }
}
