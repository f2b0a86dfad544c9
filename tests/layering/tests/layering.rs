//! Allowed dependencies between packages and modules. Change these tables deliberately; `docs/architecture.md` shows
//! the layers.

use std::{collections::BTreeSet, fs, path::Path};

use pollux_layering::{inspect, packages};

/// Each package's dependencies. Cargo rejects cycles; this rejects any other unplanned dependency.
const ALLOWED_DEPS: &str = "
wire:
link: wire
state: wire
raft: link state wire
api:
auth: wire
oidc:
display: api
web: api display http
http: api auth panics
state-dir: link state
failpoints: state
panics:
stamps: state
mirror: wire
gateway: wire
rbd: disk gateway wire
nfs: disk gateway wire
disk:
cloud-init: wire
vnc:
image: disk panics
vm-source: image
provision: api auth cloud-init http image state vm-source wire
repository:
volume: disk link mirror wire
backup: cgroup disk mirror panics repository state volume wire
cgroup:
qemu: cgroup wire
memory: wire
guard: wire
net: guard wire
vm: state wire
replication: failpoints link memory state vm wire
agent: api cgroup disk failpoints guard image link memory net qemu replication stamps state vm volume wire
pools: disk failpoints gateway link mirror nfs raft rbd stamps state volume wire
healing: state
history: api wire
leader: healing raft state wire
notify: api panics state
daemon: agent api auth backup cloud-init disk failpoints guard healing history http image leader link memory mirror net notify oidc panics pools qemu raft replication stamps state state-dir vm vnc volume wire
lab: cgroup
probe: wire
chaos: api http lab probe state vnc wire
cli: api auth chaos cloud-init display http lab link provision state state-dir vm-source vnc wire
pollux: api cli daemon state-dir web wire
";

/// The folders from top to bottom. A package may depend only on packages in its own folder, or in a later one.
const FOLDERS: [&str; 12] = [
    "node/pollux",
    "node/interface",
    "node/chaos",
    "node/control",
    "node/compute",
    "node/storage",
    "node/net",
    "node/guard",
    "node/api",
    "node/base",
    "consensus",
    "transport",
];

/// Known module cycles by package; each group does one job together. The list may only shrink.
const KNOWN_CYCLES: &str = "
state: apply command feature_level recycle_bin refusal validation volume
state: hotplug_ports vm
raft: consensus election_state ha_lease_grants leader_tracking linearizable_read liveness log_failure_recovery membership_reconciler node_removal openraft_instance pre_vote propose
link: dial dial_errors endpoint hello join_server listener stream_dispatch
vm: core role
qemu: boot_files machine_config
qemu: device_checkpoint device_state machine
qemu: fork_exec spawner
agent: actor actor_registry console hypervisor_worker
agent: qemu vm_admission_check
replication: guest_traits memory_verification
net: bridge_mtu netlink
net: frame_forwarder nic_port_task tap_monitor
image: convert file_export_to_qemu_img file_slice header import_source incremental
lab: error resource_names
";

/// Maximum share of the product's source in one package, in percent.
const SHARE_MAX: usize = 17;

/// A name and the words after it, for each line.
fn table(text: &str) -> BTreeSet<(String, Vec<String>)> {
    let line = |(name, words): (&str, &str)| (name.to_owned(), words.split_whitespace().map(str::to_owned).collect());
    text.lines().filter_map(|text| text.split_once(':')).map(line).collect()
}

/// Asserts that the findings equal a table.
#[track_caller]
fn assert_matches_table(found: &BTreeSet<(String, Vec<String>)>, table: &BTreeSet<(String, Vec<String>)>, rule: &str) {
    let new: Vec<_> = found.difference(table).collect();
    let gone: Vec<_> = table.difference(found).collect();
    assert!(new.is_empty() && gone.is_empty(), "{rule}\nnot in the table: {new:?}\nonly in the table: {gone:?}");
}

#[test]
fn package_dependencies_match_the_table() {
    let found: BTreeSet<_> =
        packages().into_iter().map(|package| (package.name, package.uses.into_iter().collect())).collect();
    let rule = "a package may use what its module doc allows; if that has to change, change the table, too";
    assert_matches_table(&found, &table(ALLOWED_DEPS), rule);
}

#[test]
fn dependencies_between_folders_point_downwards() {
    let packages = packages();
    let layer_of = |name: &str| {
        let package = packages.iter().find(|package| package.name == name).unwrap();
        let layer = FOLDERS.iter().position(|folder| package.folder.starts_with(folder));
        layer.unwrap_or_else(|| panic!("{} is in none of the folders", package.folder.display()))
    };

    for package in &packages {
        for dependency in &package.uses {
            let from = layer_of(&package.name);
            let to = layer_of(dependency);
            assert!(from <= to, "{} in {} uses {dependency} in {}", package.name, FOLDERS[from], FOLDERS[to]);
        }
    }
}

#[test]
fn architecture_doc_lists_every_package() {
    let layout = include_str!("../../../docs/architecture.md").split("```").nth(1).unwrap();
    for package in packages() {
        let folder = package.src.parent().unwrap().file_name().unwrap().to_str();
        assert!(layout.lines().any(|line| line.split_whitespace().next() == folder), "{} is missing", package.name);
    }
}

#[test]
fn modules_have_no_new_cycles_string_errors_or_undocumented_items() {
    let with_modules = packages().into_iter().filter(|package| package.src.join("lib.rs").exists());
    let found = with_modules.flat_map(|package| {
        let found = inspect(&package.src);
        assert!(found.string_errors.is_empty(), "{}: use an error type in {:?}", package.name, found.string_errors);
        assert!(found.undocumented.is_empty(), "{}: document {:?}", package.name, found.undocumented);
        found.cycles.into_iter().map(move |cycle| (package.name.clone(), cycle))
    });
    let rule = "move what both sides of a cycle need into a module below them";
    assert_matches_table(&found.collect(), &table(KNOWN_CYCLES), rule);
}

#[test]
fn no_package_exceeds_its_size_share() {
    let packages = packages();
    let all: usize = packages.iter().map(|package| package.lines).sum();
    for package in &packages {
        let share = package.lines * 100 / all;
        assert!(share <= SHARE_MAX, "{} holds {share} % of the product's source: split it", package.name);
    }
}

#[test]
fn indirect_cycles_are_found_outside_tests() {
    let package = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| fs::write(package.path().join(name), text).unwrap();
    fs::create_dir(package.path().join("low")).unwrap();
    write("lib.rs", "mod high;\nmod low;\nmod other;\npub use high::Thing;\n");
    write("high.rs", "use crate::low::{self, deep};\npub struct Thing;\n");
    write("low/mod.rs", "pub mod deep;\n#[cfg(test)]\nmod tests { use crate::other::Other; }\n");
    write("low/deep.rs", "pub struct Deep;\n");
    write("other.rs", "use super::low::deep::Deep;\npub struct Other;\n");
    assert!(inspect(package.path()).cycles.is_empty());

    // Through a re-export of the root, and from a nested module.
    write("low/deep.rs", "pub struct Deep(super::super::Thing);\n");
    assert_eq!(inspect(package.path()).cycles, BTreeSet::from([vec!["high".to_owned(), "low::deep".to_owned()]]));

    // A folder with code of its own counts as one module.
    write("low/mod.rs", "pub mod deep;\npub struct Low;\n");
    assert_eq!(inspect(package.path()).cycles, BTreeSet::from([vec!["high".to_owned(), "low".to_owned()]]));
}

#[test]
fn string_errors_are_found_outside_tests() {
    let package = tempfile::tempdir().unwrap();
    let source = "
        mod owned { fn f() -> Option<Result<(), String>> {} }
        mod borrowed { struct S(Result<(), &'static str>); }
        mod typed { fn f() -> Result<String, Error> {} }
        #[cfg(test)] mod tests { fn f() -> Result<(), String> {} }";
    fs::write(package.path().join("lib.rs"), source).unwrap();
    assert_eq!(Vec::from_iter(inspect(package.path()).string_errors), ["borrowed", "owned"]);
}

#[test]
fn public_items_need_a_doc_comment_but_their_fields_do_not() {
    let package = tempfile::tempdir().unwrap();
    let source = "
        mod disks {
            /// A disk.
            pub struct Disk { pub name: String }
            impl Disk { pub fn grow(&self) {} fn private(&self) {} }
            pub enum Bus {}
        }";
    fs::write(package.path().join("lib.rs"), source).unwrap();
    assert_eq!(Vec::from_iter(inspect(package.path()).undocumented), ["disks::Bus", "disks::grow"]);
}

/// A file that its `main.rs` does not name would never be compiled, and its tests would never run.
#[test]
fn every_file_of_integration_tests_is_a_module() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let list = |dir: &Path| fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
    let packages = packages().into_iter().map(|package| package.src.join("..")).chain(list(&root.join("tests")));
    let dirs = packages.map(|package| package.join("tests")).flat_map(|tests| list(&tests).chain([tests]));
    let mut files = 0;
    for dir in dirs {
        let Ok(main) = fs::read_to_string(dir.join("main.rs")) else { continue };
        for file in list(&dir).filter(|file| file.extension().is_some_and(|extension| extension == "rs")) {
            let name = file.file_stem().unwrap().to_string_lossy();
            assert!(name == "main" || main.contains(&format!("mod {name};")), "{} is not in main.rs", file.display());
            files += 1;
        }
    }
    assert!(files > 100, "only {files} files were found");
}

#[test]
fn every_release_is_recorded_and_tested() {
    let releases = Path::new(env!("CARGO_MANIFEST_DIR")).join("../releases");
    let changelog = include_str!("../../../CHANGELOG.md");
    let tests = include_str!("../../system/tests/release_compatibility.rs");
    let mut versions = changelog.lines().filter_map(|line| line.strip_prefix("## ")?.split(' ').next());

    let current = env!("CARGO_PKG_VERSION");
    assert_eq!(versions.next(), Some(current.trim_end_matches("-dev")), "the changelog begins with this version");
    for version in versions {
        for file in ["commit", "found.json", "state.tar.xz"] {
            assert!(releases.join(version).join(file).exists(), "tests/releases/{version} lacks {file}");
        }
        assert!(
            tests.contains(&format!("({version:?})")),
            "release_compatibility.rs does not open the state of {version}"
        );
    }
}
