//! Generates the command tables in `docs/cli.md` from the CLI definition, so that they list every command and option.

use std::{env, fs, path::PathBuf};

use clap::{Arg, ArgAction, Command, CommandFactory};

use crate::Cli;

/// If this environment variable is set, the test regenerates the tables.
const WRITE: &str = "POLLUX_WRITE_MANUAL";
/// Markers before and after the tables.
const BEGIN: &str = "<!-- verbs: made from the program, see CONTRIBUTING.md -->\n";
const END: &str = "<!-- end of the verbs -->\n";

/// A table for each noun, and one for the verbs without a noun.
fn tables(program: &Command) -> String {
    let (nouns, others): (Vec<&Command>, Vec<&Command>) =
        visible_subcommands(program).partition(|it| it.has_subcommands());
    let noun_tables = nouns.into_iter().map(|noun| {
        let heading = format!("pollux {}\n\n{}.", noun.get_name(), about(noun));
        (heading, rows(noun, noun.get_name()))
    });
    let other_rows: String = others.into_iter().map(|verb| rows(verb, verb.get_name())).collect();
    let all = noun_tables.chain([("Further verbs".to_owned(), other_rows)]);
    let table = |(heading, rows): (String, String)| {
        format!("\n### {heading}\n\n| Verb | What it does | Options |\n|---|---|---|\n{rows}")
    };
    all.map(table).chain(["\n".to_owned()]).collect()
}

fn visible_subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|verb| !verb.is_hide_set())
}

/// A row for each subcommand of `command`, or for itself. `name` is its full path.
fn rows(command: &Command, name: &str) -> String {
    if command.has_subcommands() {
        return visible_subcommands(command).map(|verb| rows(verb, &format!("{name} {}", verb.get_name()))).collect();
    }
    let arguments = command.get_arguments().filter(|arg| !arg.is_hide_set());
    let (needed, options): (Vec<&Arg>, Vec<&Arg>) =
        arguments.partition(|arg| arg.is_positional() || arg.is_required_set());
    let typed: Vec<String> = [name.to_owned()].into_iter().chain(needed.into_iter().map(syntax)).collect();
    let options: Vec<String> = options.into_iter().map(|option| format!("`{}`", syntax(option))).collect();
    // A bar would end the cell.
    let cells = [format!("`{}`", typed.join(" ")), about(command), options.join(", ")].map(|it| it.replace('|', "\\|"));
    format!("| {} |\n", cells.join(" | "))
}

fn about(command: &Command) -> String {
    command.get_about().map(ToString::to_string).unwrap_or_default()
}

/// An argument as it is typed.
fn syntax(arg: &Arg) -> String {
    let short = arg.get_short().map(|short| format!("-{short},"));
    let long = arg.get_long().map(|long| format!("--{long}"));
    let value = arg.get_action().takes_values().then(|| value(arg));
    let more = matches!(arg.get_action(), ArgAction::Append).then(|| "...".to_owned());
    let words: Vec<String> = [short, long, value, more].into_iter().flatten().collect();
    let words = words.join(" ");
    match (arg.is_positional(), arg.is_required_set()) {
        (true, true) if arg.is_last_set() => format!("-- {words}"),
        (true, false) => format!("[{words}]"),
        (true, true) | (false, _) => words,
    }
}

/// An argument's possible values, or else its default, or else its name.
fn value(arg: &Arg) -> String {
    let words = if arg.is_hide_possible_values_set() { Vec::new() } else { arg.get_possible_values() };
    let words: Vec<String> = words.iter().map(|word| word.get_name().to_owned()).collect();
    let default: Vec<String> = arg.get_default_values().iter().map(|it| it.to_string_lossy().into_owned()).collect();
    let names: Vec<String> = arg.get_value_names().unwrap_or_default().iter().map(ToString::to_string).collect();
    let all = [words.join("|"), default.join(" "), names.join(" ")];
    all.into_iter().find(|text| !text.is_empty()).unwrap_or_default()
}

#[test]
fn the_manual_has_every_verb_and_option() {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../../docs/cli.md");
    let page = fs::read_to_string(&path).unwrap();
    let (before, rest) = page.split_once(BEGIN).expect("the page says where the tables begin");
    let (written, after) = rest.split_once(END).expect("and where they end");
    let generated = tables(&Cli::command());
    if env::var_os(WRITE).is_some() {
        return fs::write(&path, [before, BEGIN, &generated, END, after].concat()).unwrap();
    }
    let new: Vec<&str> = generated.lines().filter(|line| !written.lines().any(|old| old == *line)).collect();
    assert!(
        generated == written,
        "docs/cli.md is out of date; regenerate its tables: {WRITE}=1 cargo test -p {} --lib command_reference\n{}",
        env!("CARGO_PKG_NAME"),
        new.join("\n")
    );
}

#[test]
fn row_lists_required_arguments_then_options() {
    let arguments = [
        Arg::new("name").value_name("NAME").required(true),
        Arg::new("node").value_name("NODE").long("to").required(true),
        Arg::new("how").long("how").value_parser(["live", "warm"]),
        Arg::new("keep").long("keep").short('k').default_value("10m"),
        Arg::new("pool").long("pool").value_name("POOL").action(ArgAction::Append),
        Arg::new("secret").long("secret").hide(true),
        Arg::new("detach").long("detach").action(ArgAction::SetTrue),
    ];
    let thing = Command::new("thing").about("Things").subcommand(Command::new("move").about("Move it").args(arguments));
    let generated = tables(&Command::new("pollux").subcommand(thing));
    let row = "| `thing move NAME --to NODE` | Move it | `--how live\\|warm`, `-k, --keep 10m`, `--pool POOL ...`, `--detach` |";
    assert!(generated.starts_with("\n### pollux thing\n\nThings.\n") && generated.contains(row), "{generated}");
}
