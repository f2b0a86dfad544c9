//! Replays every input in `corpus`, plus seeded mutations. `POLLUX_FUZZ_SEED` overrides the fixed seed.

use std::{
    env, fs,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
};

use pollux_fuzz::{FuzzTarget, TARGETS, for_each_target};
use rand::{RngExt, SeedableRng, rngs::StdRng};

/// Mutations per input.
const MUTATIONS: usize = 50;
/// Maximum number of edits per mutation.
const CHANGES_MAX: usize = 4;
/// Longest piece that is cut out, repeated or taken from another input, in bytes.
const PIECE_BYTES_MAX: usize = 32;
/// Boundary values of integer bytes.
const BOUNDARY_BYTES: [u8; 5] = [0, 1, 0x7f, 0x80, 0xff];

fn corpus(target: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target)
}

fn replay(name: &str) {
    let target = FuzzTarget::by_name(name).expect("it is in the list");
    let files = fs::read_dir(corpus(name)).expect("it has inputs").map(|entry| entry.expect("an entry").path());
    let mut files: Vec<PathBuf> = files.collect();
    files.sort();
    let inputs: Vec<Vec<u8>> = files.iter().map(|file| fs::read(file).expect("it can be read")).collect();
    assert!(!inputs.is_empty(), "the corpus is empty");

    let seed = env::var("POLLUX_FUZZ_SEED").map_or(0, |seed| seed.parse().expect("POLLUX_FUZZ_SEED is a number"));
    let mut random = StdRng::seed_from_u64(seed);
    for input in &inputs {
        try_one(target, input);
        for _ in 0..MUTATIONS {
            try_one(target, &mutate(input, &inputs, &mut random));
        }
    }
}

/// Saves the input if the target panics, since mutations exist only in memory.
fn try_one(target: FuzzTarget, bytes: &[u8]) {
    let Err(panic) = catch_unwind(AssertUnwindSafe(|| (target.run)(bytes))) else { return };
    let kept = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("fuzz-{}", target.name));
    fs::write(&kept, bytes).expect("the bytes can be kept");
    eprintln!("to reproduce: deploy/fuzz --try {} {}", kept.display(), target.name);
    std::panic::resume_unwind(panic);
}

fn mutate(input: &[u8], others: &[Vec<u8>], random: &mut StdRng) -> Vec<u8> {
    let mut bytes = input.to_vec();
    for _ in 0..random.random_range(1..=CHANGES_MAX) {
        let at = random.random_range(0..=bytes.len());
        let piece = at..(at + random.random_range(0..=PIECE_BYTES_MAX)).min(bytes.len());
        match random.random_range(0..6) {
            0 if at < bytes.len() => bytes[at] ^= 1 << random.random_range(0..8),
            1 if at < bytes.len() => bytes[at] = BOUNDARY_BYTES[random.random_range(0..BOUNDARY_BYTES.len())],
            2 => drop(bytes.drain(piece)),
            3 => bytes.truncate(at),
            4 => {
                let again = bytes[piece].to_vec();
                bytes.splice(at..at, again);
            }
            _ => {
                let other = &others[random.random_range(0..others.len())];
                let from = random.random_range(0..=other.len());
                let piece = &other[from..(from + PIECE_BYTES_MAX).min(other.len())];
                bytes.splice(at..at, piece.iter().copied());
            }
        }
    }
    bytes
}

macro_rules! tests {
    ($($name:ident),* $(,)?) => {
        $(
            #[test]
            fn $name() {
                replay(stringify!($name));
            }
        )*
    };
}

for_each_target!(tests);

#[test]
fn every_directory_of_inputs_has_a_target() {
    for entry in fs::read_dir(corpus("")).expect("there are inputs") {
        let name = entry.expect("an entry").file_name().to_string_lossy().into_owned();
        assert!(TARGETS.iter().any(|target| target.name == name), "corpus/{name} has no target");
    }
}
