//! Backward compatibility: everything that a user's program can rely on, checked against the record of past releases.
//!
//! A program written for one release must work with every later one. Commands, flags, exit codes, routes and fields may
//! be added, but never removed or retyped. `node/pollux/tests/promises` records them, one per line:
//!
//! ```text
//!   vm migrate --to: <NODE>              a guarantee: this line must never disappear
//!   vm migrate --to: must be given       a requirement: a new one would break older programs
//! ```
//!
//! The current side of the comparison comes from the CLI definition ([`commands`]), the router's table ([`routes`]) and
//! the serialized types ([`json_objects`], by their [`json_shape`]).

mod commands;
mod json_objects;
pub(super) mod json_shape;
mod routes;

use std::{collections::BTreeSet, fs, path::PathBuf};

use clap::{Arg, Command};

use self::json_shape::JsonShape;

/// If this environment variable is set, the tests add new entries to the record.
const RECORD: &str = "POLLUX_RECORD_PROMISES";
/// Suffix of a line about a required input.
const REQUIRED: &str = "must be given";
/// Suffix of a line about an optional output.
const NULLABLE: &str = "may be null";

/// Lines of one file of the record.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct ApiContract(BTreeSet<String>);

impl ApiContract {
    fn add(&mut self, subject: impl std::fmt::Display, fact: impl std::fmt::Display) {
        self.0.insert(format!("{subject}: {fact}"));
    }

    fn read(text: &str) -> Self {
        Self(text.lines().map(str::to_owned).collect())
    }

    fn text(&self) -> String {
        self.0.iter().fold(String::new(), |text, line| text + line + "\n")
    }

    /// The differences in `now` that would break a program relying on this record.
    fn breaking_changes(&self, now: &Self) -> Vec<String> {
        let gone =
            self.0.difference(&now.0).filter(|line| !is_requirement(line)).map(|line| format!("gone     {line}"));
        let new =
            now.0.difference(&self.0).filter(|line| is_requirement(line) && self.mentions(requirement_subject(line)));
        gone.chain(new.map(|line| format!("demanded {line}"))).collect()
    }

    /// Merges in the lines of `now`. Only its requirements are kept, so that a dropped one cannot return.
    fn merge(&self, now: &Self) -> Self {
        let kept = self.0.iter().filter(|line| !is_requirement(line));
        Self(kept.chain(&now.0).cloned().collect())
    }

    /// True if there is a line about `subject` or a part of it.
    fn mentions(&self, subject: &str) -> bool {
        self.0.iter().any(|line| line.strip_prefix(subject).is_some_and(|rest| rest.starts_with([':', ' ', '.', '['])))
    }
}

fn is_requirement(line: &str) -> bool {
    line.ends_with(REQUIRED) || line.ends_with(NULLABLE)
}

/// What must be new for a requirement to be harmless: the nullable field itself, or the command or object that has the
/// required part.
fn requirement_subject(line: &str) -> &str {
    let subject = line.rsplit_once(": ").map_or(line, |(subject, _)| subject);
    if line.ends_with(NULLABLE) {
        subject
    } else {
        subject.rsplit_once([' ', '.']).map_or(subject, |(parent, _)| parent)
    }
}

/// Compares the record `name` with what there is `now`, or adds to it.
#[track_caller]
fn assert_compatible(name: &str, now: &ApiContract) {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../pollux/tests/promises").join(name);
    let recorded = ApiContract::read(&fs::read_to_string(&path).unwrap_or_default());
    let broken = recorded.breaking_changes(now);
    assert!(
        broken.is_empty(),
        "programs written against an earlier release rely on this; keep it alongside its replacement:\n{}",
        broken.join("\n")
    );
    let added = recorded.merge(now);
    if added == recorded {
        return;
    }
    if std::env::var_os(RECORD).is_some() {
        fs::write(&path, added.text()).unwrap();
    } else {
        eprintln!("{name} lacks new entries; before a release: {RECORD}=1 cargo test -p pollux-cli --lib compat");
    }
}

#[test]
fn every_verb_flag_and_exit_code_is_still_there() {
    assert_compatible("cli.txt", &commands::current());
}

#[test]
fn every_route_is_still_there() {
    assert_compatible("api.txt", &routes::current());
}

#[test]
fn every_field_is_still_there() {
    assert_compatible("json.txt", &json_objects::current());
}

#[test]
fn removed_or_changed_flag_is_reported() {
    let flag = || Arg::new("to").long("to").short('t').value_name("NODE");
    let lines = |args: Vec<Arg>| {
        let mut contract = ApiContract::default();
        let verb = Command::new("metrics").args(args);
        commands::record_command(&Command::new("pollux").subcommand(verb), "pollux", &mut contract);
        contract
    };
    let released = lines(vec![flag()]);
    let broken = |args| released.breaking_changes(&lines(args));

    assert_eq!(broken(vec![flag(), Arg::new("more").long("more")]), [""; 0], "additions are compatible");
    assert_eq!(broken(vec![]), ["gone     metrics --to: <NODE>", "gone     metrics --to: also -t"]);
    assert_eq!(broken(vec![flag().value_name("POOL")]), ["gone     metrics --to: <NODE>"]);
    assert_eq!(broken(vec![flag().required(true)]), ["demanded metrics --to: must be given"]);
    let new = Arg::new("new").long("new").value_name("X").required(true);
    assert_eq!(broken(vec![flag(), new]), ["demanded metrics --new: must be given"]);
}

#[test]
fn removed_or_retyped_field_is_reported() {
    #[derive(serde::Deserialize)]
    #[allow(dead_code, reason = "only their shape counts")]
    struct Released {
        name: String,
        node: Option<String>,
        mac: String,
    }
    #[derive(serde::Deserialize)]
    #[allow(dead_code, reason = "only their shape counts")]
    struct Next {
        name: u64,
        node: String,
        mac: Option<String>,
        mtu: Option<u32>,
    }
    let lines = |shape: JsonShape| {
        let mut contract = ApiContract::default();
        shape.describe("vm", &mut |part, fact| contract.add(part, fact));
        contract
    };
    let released = lines(JsonShape::of::<Released>());
    let next = lines(JsonShape::of::<Next>());

    assert_eq!(released.breaking_changes(&next), ["gone     vm.name: text", "demanded vm.mac: may be null"]);
    assert_eq!(
        next.breaking_changes(&released),
        ["gone     vm.mtu: number", "gone     vm.name: number", "demanded vm.node: may be null"]
    );

    // Recorded guarantees stay even when removed; a dropped requirement must not return.
    let recorded = released.merge(&next);
    assert!(recorded.0.contains("vm.name: text") && recorded.0.contains("vm.name: number"));
    assert_eq!(recorded.breaking_changes(&released), next.breaking_changes(&released));
}
