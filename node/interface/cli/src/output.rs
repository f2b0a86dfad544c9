//! Command output: human-readable text, or JSON and YAML for scripts.

mod tables;

use std::io::{self, Write};

use serde::Serialize;

use super::exit::CliError;

pub(crate) use pollux_display::units::{
    age, bytes, default_snapshot_name, format_duration, format_ms, format_outage, format_time, mib, now_ms,
};
pub(crate) use tables::{list, table};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub(crate) enum OutputFormat {
    /// Human-readable text and tables.
    #[default]
    Table,
    /// For scripts: one JSON value on standard output, errors as one JSON object on standard error.
    Json,
    /// The same values as YAML.
    Yaml,
}

/// Writes to standard output. Returns `false` on a closed pipe (`| head`), which is not a failure.
pub(crate) fn write(bytes: &[u8]) -> Result<bool, CliError> {
    let mut out = io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(CliError::cannot("write to standard output", error)),
    }
}

/// Print to standard output.
pub(crate) fn emit(text: &str) -> Result<(), CliError> {
    write(text.as_bytes()).map(drop)
}

/// Runs `work` until Ctrl-C, which counts as success.
pub(crate) async fn until_interrupted(work: impl Future<Output = Result<(), CliError>>) -> Result<(), CliError> {
    tokio::select! {
        ended = work => ended,
        _ = tokio::signal::ctrl_c() => Ok(()),
    }
}

/// Renders a value in `format`.
fn encode<T: Serialize>(format: OutputFormat, value: &T, text: impl FnOnce(&T) -> String) -> Result<String, CliError> {
    let fault = |error: &dyn std::error::Error| CliError::cannot("encode the result", error);
    match format {
        OutputFormat::Table => Ok(text(value)),
        OutputFormat::Json => Ok(serde_json::to_string_pretty(value).map_err(|error| fault(&error))? + "\n"),
        OutputFormat::Yaml => yaml(value).map_err(|error| fault(&error)),
    }
}

/// Prints a value: as text, or in full as JSON or YAML.
pub(crate) fn show<T: Serialize>(
    format: OutputFormat,
    value: &T,
    text: impl FnOnce(&T) -> String,
) -> Result<(), CliError> {
    emit(&encode(format, value, text)?)
}

/// Renders one item of an endless stream: a line of text, a line of JSON, or a YAML document.
pub(crate) fn stream_item<T: Serialize>(
    format: OutputFormat,
    value: &T,
    text: impl FnOnce(&T) -> String,
) -> Result<String, CliError> {
    match format {
        OutputFormat::Table => Ok(text(value)),
        OutputFormat::Json => Ok(format!("{}\n", serde_json::json!(value))),
        OutputFormat::Yaml => Ok(format!("---\n{}", encode(format, value, text)?)),
    }
}

/// Each string on one line, so that `grep` finds what belongs together.
fn yaml(value: &impl Serialize) -> Result<String, serde_saphyr::ser_error::Error> {
    let options = serde_saphyr::ser_options! { prefer_block_scalars: false };
    serde_saphyr::to_string_with_options(value, options)
}

/// `1 node`, `2 nodes`.
pub(crate) fn pluralize(count: u64, what: &str) -> String {
    format!("{count} {what}{}", if count == 1 { "" } else { "s" })
}

/// Prints a message to standard error.
pub(crate) fn note(text: &str) {
    // There is nowhere to report that standard error is closed.
    let _ = writeln!(io::stderr().lock(), "{text}");
}

/// Descriptions and images are untrusted, and must not control the terminal.
pub(crate) fn printable(text: &str) -> String {
    text.replace(|letter: char| letter.is_control() && letter != '\n', "?")
}

/// A failure as JSON.
pub(crate) fn error_json(failure: &CliError) -> serde_json::Value {
    let CliError { exit, code, subjects, message, todo } = failure;
    serde_json::json!({ "error": message, "todo": todo, "exit_code": exit.code(), "code": code, "subjects": subjects })
}

/// Prints a failure on standard error.
pub(crate) fn print_error(format: OutputFormat, failure: &CliError) {
    let value = error_json(failure);
    match format {
        OutputFormat::Json => note(&value.to_string()),
        // Fall back to JSON if YAML encoding fails.
        OutputFormat::Yaml => note(yaml(&value).unwrap_or_else(|_| value.to_string()).trim_end()),
        OutputFormat::Table => {
            note(&format!("pollux: {}", failure.message));
            if !failure.todo.is_empty() {
                note(&format!("  to do: {}", failure.todo));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn yaml_keeps_strings_strings_and_each_on_its_line() {
        let value = serde_json::json!({
            "name": "web", "text": "a: b # c\nnext", "empty": "", "number": "0123", "yes": "yes", "null": null,
            "list": [1, "-"], "none": [], "exponent": "12e5", "long": "x ".repeat(60).trim_end(),
            "since": 1_700_000_000_000_u64, "rate": 0.5,
        });
        insta::assert_snapshot!(yaml(&value).unwrap());
        assert_eq!(stream_item(OutputFormat::Yaml, &"x", |_| String::new()).unwrap(), "---\nx\n");
        assert_eq!(stream_item(OutputFormat::Json, &"x", |_| String::new()).unwrap(), "\"x\"\n");
    }
}
