//! Output of the verbs: text for people, JSON and YAML for scripts.

mod tables;

use std::io::{self, Write};

use serde::Serialize;

use super::exit::{Exit, Failure};

pub(crate) use pollux_words::units::{age, by_date, bytes, mib, moment, now_ms, span, span_of, span_of_outage};
pub(crate) use tables::{list, table};

/// Output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub(crate) enum Format {
    /// Text and tables for people.
    #[default]
    Table,
    /// For scripts: one JSON value on standard output, errors as one JSON object on standard error.
    Json,
    /// The same values as YAML.
    Yaml,
}

/// Writes to standard output. `false`: the reader has gone (`| head`), which is not a failure.
pub(crate) fn write(bytes: &[u8]) -> Result<bool, Failure> {
    let mut out = io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(Failure::new(Exit::Internal, format!("cannot write to standard output: {error}"))),
    }
}

/// Print to standard output.
pub(crate) fn emit(text: &str) -> Result<(), Failure> {
    write(text.as_bytes()).map(drop)
}

/// Works until Ctrl-C, the regular end of such a verb.
pub(crate) async fn until_interrupted(work: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    tokio::select! {
        ended = work => ended,
        _ = tokio::signal::ctrl_c() => Ok(()),
    }
}

/// A value as a script wants it.
fn encode<T: Serialize>(format: Format, value: &T, text: impl FnOnce(&T) -> String) -> Result<String, Failure> {
    let fault = |error: String| Failure::new(Exit::Internal, format!("the result does not encode: {error}"));
    match format {
        Format::Table => Ok(text(value)),
        Format::Json => {
            serde_json::to_string_pretty(value).map(|text| text + "\n").map_err(|error| fault(error.to_string()))
        }
        Format::Yaml => yaml(value).map_err(|error| fault(error.to_string())),
    }
}

/// Print a value: as a text for people, or whole for scripts.
pub(crate) fn show<T: Serialize>(format: Format, value: &T, text: impl FnOnce(&T) -> String) -> Result<(), Failure> {
    emit(&encode(format, value, text)?)
}

/// One of a stream of values without an end: a line of text, a line of JSON, or a YAML document.
pub(crate) fn streamed<T: Serialize>(
    format: Format,
    value: &T,
    text: impl FnOnce(&T) -> String,
) -> Result<String, Failure> {
    match format {
        Format::Table => Ok(text(value)),
        Format::Json => Ok(format!("{}\n", serde_json::json!(value))),
        Format::Yaml => Ok(format!("---\n{}", encode(format, value, text)?)),
    }
}

/// Each string on one line, so that `grep` finds what belongs together.
fn yaml(value: &impl Serialize) -> Result<String, serde_saphyr::ser_error::Error> {
    let options = serde_saphyr::ser_options! { prefer_block_scalars: false };
    serde_saphyr::to_string_with_options(value, options)
}

/// Prints a message for people, on standard error.
pub(crate) fn note(text: &str) {
    // Nobody is there to be told that standard error is closed.
    let _ = writeln!(io::stderr().lock(), "{text}");
}

/// A failure as a script wants it.
pub(crate) fn described(failure: &Failure) -> serde_json::Value {
    let Failure { exit, code, subjects, message, todo } = failure;
    serde_json::json!({ "error": message, "todo": todo, "exit_code": exit.code(), "code": code, "subjects": subjects })
}

/// Prints a failure on standard error.
pub(crate) fn complain(format: Format, failure: &Failure) {
    let value = described(failure);
    match format {
        Format::Json => note(&value.to_string()),
        // What cannot be written as YAML is said all the same.
        Format::Yaml => note(yaml(&value).unwrap_or_else(|_| value.to_string()).trim_end()),
        Format::Table => {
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
            "name": "web", "text": "a: b # c\nnext", "empty": "", "number": "0123", "yes": "yes", "null": null, "list": [1, "-"],
            "none": [], "exponent": "12e5", "long": "x ".repeat(60).trim_end(), "since": 1_700_000_000_000_u64, "rate": 0.5,
        });
        insta::assert_snapshot!(yaml(&value).unwrap());
        assert_eq!(streamed(Format::Yaml, &"x", |_| String::new()).unwrap(), "---\nx\n");
        assert_eq!(streamed(Format::Json, &"x", |_| String::new()).unwrap(), "\"x\"\n");
    }
}
