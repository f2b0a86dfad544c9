//! Runs the external programs that a lab needs.

use std::{
    ffi::OsStr,
    io::{self, Write as _},
    process::{Command, Stdio},
};

use crate::error::LabError;

/// Maximum length of output quoted in an error.
const TEXT_BYTES_MAX: usize = 2000;

/// Runs `ip` with these arguments.
pub(crate) fn ip(args: &[&str]) -> Result<String, LabError> {
    run_with_input(Command::new("ip").args(args), "")
}

/// Applies an `nft` script atomically in `namespace`.
pub(crate) fn nft(namespace: &str, script: &str) -> Result<(), LabError> {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", namespace, "nft", "-f", "-"]);
    run_with_input(&mut command, script).map(drop)
}

/// Runs a command to its end with `input` on its standard input; its standard output if it succeeded.
pub(crate) fn run_with_input(command: &mut Command, input: &str) -> Result<String, LabError> {
    let line = command_line(command);
    let spawned = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = spawned.map_err(|error| spawn_error(command, error))?;
    if let Some(mut stdin) = child.stdin.take() {
        // A program that stops reading reports its own error.
        drop(stdin.write_all(input.as_bytes()));
    }
    let output = child.wait_with_output().map_err(LabError::io(format!("waiting for `{line}`")))?;

    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let stderr = excerpt(&String::from_utf8_lossy(&output.stderr));
    Err(LabError::Command { command: line, status: output.status.to_string(), stderr })
}

pub(crate) fn spawn_error(command: &Command, error: io::Error) -> LabError {
    let program = command.get_program().to_string_lossy().into_owned();
    if error.kind() != io::ErrorKind::NotFound {
        return LabError::Io { what: format!("starting `{program}`"), source: error };
    }
    let package = match program.as_str() {
        "ip" => "iproute2",
        "nft" => "nftables",
        "setsid" => "util-linux",
        _ => "that has it",
    };
    LabError::MissingProgram { program, package }
}

/// A command as it would be typed.
pub(crate) fn command_line(command: &Command) -> String {
    let args: Vec<_> =
        [command.get_program()].into_iter().chain(command.get_args()).map(OsStr::to_string_lossy).collect();
    args.join(" ")
}

/// The beginning of a text.
pub(crate) fn excerpt(text: &str) -> String {
    let text = text.trim();
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned()
}
