//! Tests of the CLI definition: what it accepts, and what it rejects before contacting a daemon. Tests with a daemon
//! are in `node/pollux/tests/daemon`.

mod command_reference_docs;
mod compat;
mod vm_settings_docs;

use clap::{Command, CommandFactory, Parser, error::ErrorKind};

use self::compat::json_shape::JsonShape;
use super::{Cli, CliExit};

/// The top-level keys of a VM file.
pub(crate) fn vm_file_keys() -> Vec<String> {
    let shape = JsonShape::of::<pollux_api::vm_file::VmSpecFile>();
    let JsonShape::Object(fields) = shape else { panic!("{shape:?}") };
    fields.into_iter().map(|(key, _)| key).collect()
}

#[test]
fn cli_is_consistent_and_prints_help() {
    Cli::command().debug_assert();
    let help = Cli::try_parse_from(["pollux", "help", "exit-codes"]).unwrap_err();
    assert_eq!(help.kind(), ErrorKind::DisplayHelp);
    assert!(help.to_string().contains("130  interrupted"), "{help}");
    let help = Cli::try_parse_from(["pollux", "--help"]).unwrap_err().to_string();
    for word in ["cluster init", "node join", "vm migrate", "POLLUX_SOCKET", "exit-codes"] {
        assert!(help.contains(word), "{word} is not in {help}");
    }
}

/// Columns of the narrowest terminal from which an example can be pasted.
const COLUMNS: usize = 80;

/// Collects the examples of a command and its subcommands that a terminal would wrap.
fn find_long_examples(command: &Command, too_long: &mut Vec<String>) {
    let texts = [command.get_after_help(), command.get_after_long_help(), command.get_long_about()];
    let text: String = texts.into_iter().flatten().map(|text| format!("{text}\n")).collect();
    for line in text.lines() {
        // Sentences begin at the first column, and the lines of a table with a number.
        let is_example = line.starts_with(' ') && !line.trim_start().starts_with(|first: char| first.is_ascii_digit());
        if is_example && line.chars().count() > COLUMNS {
            too_long.push(format!("{}: {line}", command.get_name()));
        }
    }
    command.get_subcommands().for_each(|verb| find_long_examples(verb, too_long));
}

#[test]
fn every_example_fits_a_terminal_of_80_columns() {
    let mut too_long = Vec::new();
    find_long_examples(&Cli::command(), &mut too_long);
    assert!(too_long.is_empty(), "end the line with a backslash and continue on the next:\n{}", too_long.join("\n"));

    let long = Command::new("x").after_help(format!("Example:\n  {}", "x".repeat(COLUMNS)));
    find_long_examples(&Command::new("pollux").subcommand(long), &mut too_long);
    assert_eq!(too_long.len(), 1, "one that is too long is found");
}

#[test]
fn invalid_arguments_fail_without_a_daemon() {
    for words in [
        "vm create web --kernel /k --memory lots",
        "vm create web --kernel /k --nic br0,model=e1000",
        "vm create web --kernel /k --no-start --wait",
        "vm migrate web",
        "vm migrate web --to n2 --max-blackout 300",
        "vm takeback web",
        "vm stop web --timeout soon",
        "cluster init --name n1 --listen here",
        "cluster token",
        "node list -o xml",
        "pool add fast",
        "volume create data --pool n1:fast",
        "volume create data --size 10 --pool n1:fast",
        "volume attach data",
        "volume replica add data",
        "volume import data --from /srv/x --pool n1:fast --format vdi",
        "volume export data",
        "volume move data --to n3:fast --bandwidth 100",
        "snapshot clone data monday --to copy --volume --with-cloud-init",
    ] {
        let error = Cli::try_parse_from(["pollux"].into_iter().chain(words.split_whitespace())).unwrap_err();
        assert_eq!(error.exit_code(), i32::from(CliExit::Usage.code()), "{words}: {error}");
    }
}
