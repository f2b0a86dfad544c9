//! Samples the call stacks of the whole machine with `perf`.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Context as _, Result, ensure};
use pollux_bench::ChildGuard;

/// Samples per second of CPU time. Not a round number, so that it does not beat with timers.
pub(super) const SAMPLES_PER_S: u32 = 997;

/// The stack of one thread at one moment.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct StackSample {
    pub(super) process: u32,
    pub(super) thread: u32,
    pub(super) thread_name: String,
    /// The innermost first.
    pub(super) frames: Vec<StackFrame>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct StackFrame {
    pub(super) function: String,
    /// Tells the instances of a generic function apart, whose names are the same.
    pub(super) function_address: u64,
}

impl StackSample {
    /// The innermost frame whose function has one of these texts in its name.
    pub(super) fn frame(&self, names: &[&str]) -> Option<&StackFrame> {
        self.frames.iter().find(|frame| names.iter().any(|name| frame.function.contains(name)))
    }
}

/// The samples of all other processes while `work` runs.
pub(super) fn record(directory: &Path, work: impl FnOnce() -> Result<()>) -> Result<Vec<StackSample>> {
    let file = directory.join("perf.data");
    let mut command = Command::new("perf");
    // `:I` leaves idle CPUs out.
    command.args(["record", "--quiet", "--all-cpus", "--no-buildid", "--event=cpu-clock:I", "--mmap-pages=4096"]);
    command.arg(format!("--freq={SAMPLES_PER_S}")).arg("--call-graph=dwarf,32768").arg("--output").arg(&file);
    // It records while this runs: from the first line until the end of its input.
    command.args(["--", "sh", "-c", "echo; read -r line; exit 0"]);
    let perf = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut perf = ChildGuard(perf.context("cannot run `perf`; install linux-perf")?);
    let stdout = perf.0.stdout.take().context("`perf` has no output")?;
    ensure!(BufReader::new(stdout).read_line(&mut String::new())? > 0, "`perf` cannot record on this machine");

    work()?;
    // This closes its input.
    ensure!(perf.0.wait()?.success(), "`perf record` failed");

    let mut script = Command::new("perf");
    // Whether and how it demangles Rust's symbols depends on its version.
    script
        .args(["script", "--no-inline", "--no-demangle", "--fields=comm,pid,tid,ip,sym,symoff", "--input"])
        .arg(&file);
    let output = script.output().context("cannot run `perf script`")?;
    ensure!(output.status.success(), "`perf script` failed: {}", String::from_utf8_lossy(&output.stderr));
    fs::remove_file(file)?;

    let observers = [std::process::id(), perf.0.id()];
    let text = String::from_utf8_lossy(&output.stdout);
    let samples = text.split("\n\n").filter_map(parse_sample);
    Ok(samples.filter(|sample| sample.process != 0 && !observers.contains(&sample.process)).collect())
}

/// A line `NAME PID/TID`, and one for each frame.
fn parse_sample(text: &str) -> Option<StackSample> {
    let mut lines = text.trim().lines();
    let (thread_name, ids) = lines.next()?.trim_end().rsplit_once(' ')?;
    let (process, thread) = ids.split_once('/')?;
    Some(StackSample {
        process: process.parse().ok()?,
        thread: thread.parse().ok()?,
        thread_name: thread_name.trim_end().to_owned(),
        frames: lines.filter_map(parse_frame).collect(),
    })
}

/// A line `ADDRESS FUNCTION+0xOFFSET`. `None` for an unknown function.
fn parse_frame(line: &str) -> Option<StackFrame> {
    let (address, symbol) = line.trim().split_once(' ')?;
    let (mangled, offset) = symbol.rsplit_once("+0x")?;
    let address = u64::from_str_radix(address, 16).ok()?;
    let offset = u64::from_str_radix(offset, 16).ok()?;
    let function = without_type_arguments(&format!("{:#}", rustc_demangle::demangle(mangled)));
    Some(StackFrame { function, function_address: address.checked_sub(offset)? })
}

/// Turns `<a::B<c::D>>::e::<f::G>` into `<a::B>::e`, so that a function does not pass for a part of the crates of its types.
fn without_type_arguments(function: &str) -> String {
    let mut name = String::new();
    let mut depth = 0;
    // The arrow of a function pointer's type closes nothing.
    for character in function.replace("->", "").replace("::<", "<").chars() {
        let follows_name = name.ends_with(|last: char| last.is_alphanumeric() || last == '_');
        match character {
            '<' if depth > 0 || follows_name => depth += 1,
            '>' if depth > 0 => depth -= 1,
            _ if depth > 0 => {}
            _ => name.push(character),
        }
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_may_contain_spaces() {
        let text = "CPU 0/TCG   80/82  \n\t  1010 <A as B>::poll+0x10\n\t  23b2 [unknown]\n";
        let frame = StackFrame { function: "<A as B>::poll".to_owned(), function_address: 0x1000 };
        let expected = StackSample { process: 80, thread: 82, thread_name: "CPU 0/TCG".into(), frames: vec![frame] };
        assert_eq!(parse_sample(text), Some(expected));
    }

    #[test]
    fn symbols_are_demangled_without_type_arguments() {
        let line = "1010 _RINvNtCsbHqYktxYVhB_5bytes5bytes10owned_dropNtNtCsf0ACORtOBTu_18pollux_replication11page_stream\
                    21PooledPageFrameBufferEBK_.llvm.2979390795709298350+0x10";
        assert_eq!(parse_frame(line).unwrap().function, "bytes::bytes::owned_drop");
        assert_eq!(without_type_arguments("<a::B<fn() -> <c::D>::E> as f::G<u8>>::poll"), "<a::B as f::G>::poll");
    }
}
