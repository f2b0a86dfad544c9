//! Generates the command reference in `docs/cli.md` from the CLI definition, so that it lists every command and option.

use std::{env, fs, path::PathBuf};

use clap::{Arg, ArgAction, Command, CommandFactory};

use crate::Cli;

/// If this environment variable is set, the test regenerates the reference.
pub(super) const WRITE: &str = "POLLUX_WRITE_MANUAL";
/// Markers before and after the reference.
const BEGIN: &str = "<!-- verbs: made from the program, see CONTRIBUTING.md -->\n";
const END: &str = "<!-- end of the verbs -->\n";
/// Width at which lines are wrapped, in characters.
const WIDTH: usize = 120;

/// A section for each noun, and one for the verbs without a noun.
fn reference(program: &Command) -> String {
    let mut sections = String::new();
    let mut without_noun = String::new();
    for command in visible_subcommands(program) {
        let name = command.get_name();
        let entries = entries(command, name);
        if command.has_subcommands() {
            sections += &format!("\n### pollux {name}\n\n{}.\n\n{entries}", about(command));
        } else {
            without_noun += &entries;
        }
    }
    format!("{sections}\n### Further verbs\n\n{without_noun}\n")
}

fn visible_subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|verb| !verb.is_hide_set())
}

/// A list item for each subcommand of `command`, or for itself. `name` is its full path.
fn entries(command: &Command, name: &str) -> String {
    if command.has_subcommands() {
        let verbs = visible_subcommands(command);
        return verbs.map(|verb| entries(verb, &format!("{name} {}", verb.get_name()))).collect();
    }

    let mut usage = vec![name.to_owned()];
    let mut options = Vec::new();
    for arg in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
        if arg.is_positional() || arg.is_required_set() {
            usage.push(syntax(arg));
        } else {
            options.push(format!("`{}`", syntax(arg)));
        }
    }

    let mut heading = vec![format!("**`{}`**:", usage.join(" "))];
    heading.extend(format!("{}.", about(command)).split(' ').map(str::to_owned));
    let mut entry = list_item("-", &heading);
    if !options.is_empty() {
        entry += &list_item("  -", &options);
    }
    entry
}

/// Fills lines with words, which may contain spaces and are never broken.
pub(super) fn list_item(bullet: &str, words: &[String]) -> String {
    let mut item = String::new();
    let mut line = bullet.to_owned();
    for word in words {
        let has_word = line.len() > bullet.len();
        if has_word && line.len() + 1 + word.len() > WIDTH {
            item += &format!("{line}\n");
            line = " ".repeat(bullet.len());
        }
        line += &format!(" {word}");
    }
    format!("{item}{line}\n")
}

fn about(command: &Command) -> String {
    command.get_about().map(ToString::to_string).unwrap_or_default()
}

/// An argument as it is typed.
pub(super) fn syntax(arg: &Arg) -> String {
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
    let default: Vec<String> =
        arg.get_default_values().iter().map(|default| default.to_string_lossy().into_owned()).collect();
    let names: Vec<String> = arg.get_value_names().unwrap_or_default().iter().map(ToString::to_string).collect();
    let all = [words.join("|"), default.join(" "), names.join(" ")];
    all.into_iter().find(|text| !text.is_empty()).unwrap_or_default()
}

#[test]
fn the_manual_has_every_verb_and_option() {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../../docs/cli.md");
    let page = fs::read_to_string(&path).unwrap();
    let (before, rest) = page.split_once(BEGIN).expect("the page says where the reference begins");
    let (written, after) = rest.split_once(END).expect("and where it ends");
    let generated = reference(&Cli::command());
    if env::var_os(WRITE).is_some() {
        return fs::write(&path, [before, BEGIN, &generated, END, after].concat()).unwrap();
    }
    let new: Vec<&str> = generated.lines().filter(|line| !written.lines().any(|old| old == *line)).collect();
    assert!(
        generated == written,
        "docs/cli.md is out of date; regenerate it: {WRITE}=1 cargo test -p {} --lib command_reference\n{}",
        env!("CARGO_PKG_NAME"),
        new.join("\n")
    );
}

#[test]
fn entry_lists_required_arguments_then_options() {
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
    let generated = reference(&Command::new("pollux").subcommand(thing));
    let expected = "
### pollux thing

Things.

- **`thing move NAME --to NODE`**: Move it.
  - `--how live|warm` `-k, --keep 10m` `--pool POOL ...` `--detach`
";
    assert!(generated.starts_with(expected), "{generated}");
}

#[test]
fn long_item_is_wrapped_between_words() {
    let word = "x ".repeat(25) + "y";
    let words = [word.clone(), word.clone(), word.clone()];
    assert_eq!(list_item("  -", &words), format!("  - {word} {word}\n    {word}\n"));
}
