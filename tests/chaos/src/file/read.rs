//! Reading a scenario file. Nothing in it is passed over: a key that means nothing may be a fault that never comes.

use std::{
    net::{IpAddr, SocketAddr},
    str::FromStr,
    time::Duration,
};

use pollux_state::chaos::{FAULT_MS, FaultKind};
use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

use super::{
    Address, Canary, Entry, Place, ScenarioFile, Target, Url, Watch,
    canary::{bridge, protection},
    fits, lasts,
    target::name,
    value::{ValueError, kinds},
};
use crate::{figures::whole_ms, record::Limits};

/// Longest file, in bytes.
const BYTES_MAX: usize = 1 << 20;
/// Shortest and longest duration of a fault. So long may be the time before it, too.
const FAULT_MIN: Duration = Duration::from_millis(*FAULT_MS.start());
const FAULT_MAX: Duration = Duration::from_millis(*FAULT_MS.end());
/// Longest outage that a file may allow.
const LIMIT_MAX: Duration = Duration::from_secs(3_600);
/// Most addresses that are watched. Each is asked ten times a second.
const WATCHES_MAX: usize = 50;
/// Shortest time that is measured.
const TIME_MIN: Duration = Duration::from_millis(1);

/// An error in a scenario file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {what}; {todo}")]
pub struct FileError {
    /// Number of the line, from 1.
    pub line: usize,
    /// The error.
    pub what: String,
    /// Its remedy.
    pub todo: String,
}

impl FromStr for ScenarioFile {
    type Err = FileError;

    fn from_str(text: &str) -> Result<Self, FileError> {
        if text.len() > BYTES_MAX {
            let what = format!("the file is longer than {BYTES_MAX} bytes");
            return Err(FileError { line: 1, what, todo: "is it the right one?".to_owned() });
        }
        let table = DeTable::parse(text).map_err(|error| FileError {
            line: line(text, error.span().map_or(0, |span| span.start)),
            what: error.message().to_owned(),
            todo: "write it as TOML, such as `do = \"kill\"`".to_owned(),
        })?;
        let file = Section { name: "a scenario", table: table.get_ref(), text, at: 0 };
        file.allow(&["seed", "within", "reference", "watch", "canary", "fault"])?;
        let watches = file.sections("watch", "a watch")?;
        if let Some(first) = watches.get(WATCHES_MAX) {
            return Err(first.error(first.at, format!("there are more than {WATCHES_MAX} watches"), "leave some out"));
        }
        Ok(Self {
            seed: file.number("seed")?,
            within: file.section("within", "`within`")?.map_or_else(|| Ok(Limits::default()), |it| limits(&it))?,
            reference: file.section("reference", "`reference`")?.map(|it| reference(&it)).transpose()?,
            watches: watches.iter().map(watch).collect::<Result<_, _>>()?,
            canaries: canaries(&file.sections("canary", "a canary")?)?,
            faults: file.sections("fault", "a fault")?.iter().map(entry).collect::<Result<_, _>>()?,
        })
    }
}

fn limits(section: &Section<'_, '_>) -> Result<Limits, FileError> {
    section.allow(&["lockstep", "restart", "again"])?;
    let limit = |key, default_ms| {
        let time = section.parsed(key, |text| time(text, TIME_MIN, LIMIT_MAX))?;
        Ok::<u64, FileError>(time.map_or(default_ms, whole_ms))
    };
    let default = Limits::default();
    Ok(Limits {
        lockstep_ms: limit("lockstep", default.lockstep_ms)?,
        restart_ms: limit("restart", default.restart_ms)?,
        again_ms: limit("again", default.again_ms)?,
        ..default
    })
}

fn watch(section: &Section<'_, '_>) -> Result<Watch, FileError> {
    section.allow(&["vm", "http", "tcp", "ping", "stop"])?;
    let vm = section.parsed("vm", vm_name)?.ok_or_else(|| section.lacks("vm", "the name of the VM"))?;
    let at = address(section)?;
    Ok(Watch { vm, at, stop: section.parsed("stop", |text| time(text, TIME_MIN, LIMIT_MAX))? })
}

fn canaries(sections: &[Section<'_, '_>]) -> Result<Vec<Canary>, FileError> {
    let mut canaries: Vec<Canary> = Vec::new();
    for section in sections {
        let canary = canary(section)?;
        if canaries.iter().any(|other| other.protection == canary.protection) {
            let what = format!("there are two canaries with `protect = \"{}\"`", canary.protection.word());
            return Err(section.error(section.at, what, "leave one out: there is one of each protection"));
        }
        if canaries.iter().any(|other| other.address.ip == canary.address.ip) {
            let what = format!("two canaries have the address {}", canary.address.ip);
            return Err(section.error(section.place("address"), what, "give each its own"));
        }
        canaries.push(canary);
    }
    Ok(canaries)
}

fn canary(section: &Section<'_, '_>) -> Result<Canary, FileError> {
    section.allow(&["protect", "bridge", "address", "gateway"])?;
    let lacks = |key: &'static str, wanted: &'static str| move || section.lacks(key, wanted);
    let address = section.parsed("address", str::parse::<Place>)?;
    let address = address.ok_or_else(lacks("address", "a free one, such as 192.0.2.30/24"))?;
    Ok(Canary {
        protection: section.parsed("protect", protection)?.ok_or_else(lacks("protect", "lockstep or restart"))?,
        bridge: section.parsed("bridge", bridge)?.ok_or_else(lacks("bridge", "its name, such as br0"))?,
        address,
        gateway: section.parsed("gateway", |text| {
            let gateway = text.parse().ok().filter(|gateway| address.reaches(*gateway));
            gateway.ok_or(ValueError::Gateway(address.ip, address.prefix))
        })?,
    })
}

fn reference(section: &Section<'_, '_>) -> Result<Address, FileError> {
    section.allow(&["http", "tcp", "ping"])?;
    address(section)
}

fn address(section: &Section<'_, '_>) -> Result<Address, FileError> {
    let addresses = [
        section.parsed("http", str::parse::<Url>)?.map(Address::Http),
        section.parsed("tcp", socket)?.map(Address::Tcp),
        section.parsed("ping", host)?.map(Address::Ping),
    ];
    let mut addresses = addresses.into_iter().flatten();
    if let (Some(address), None) = (addresses.next(), addresses.next()) {
        return Ok(address);
    }
    let todo = "write one of http, tcp and ping; for a second address write another `[[watch]]`";
    Err(section.error(section.at, format!("{} has one address", section.name), todo))
}

fn entry(section: &Section<'_, '_>) -> Result<Entry, FileError> {
    section.allow(&["do", "on", "for", "after", "with-vms", "of", "while"])?;
    let fault = section.parsed("do", kind)?.ok_or_else(|| section.lacks("do", &kinds()))?;
    let word = fault.name();
    let on = section.parsed("on", |text| {
        let mut target: Target = text.parse()?;
        if let (FaultKind::KillVm, Target::Node(vm)) = (fault, &target) {
            // A VM by its name is the one that runs.
            target = Target::Owner(vm.clone());
        }
        if fits(fault, &target) { Ok(target) } else { Err(ValueError::TargetMismatch(fault)) }
    })?;
    if on.is_none() && fault == FaultKind::KillVm {
        return Err(section.lacks("on", "the name of the VM"));
    }
    let lasts = section.parsed("for", |text| {
        if lasts(fault) { time(text, FAULT_MIN, FAULT_MAX) } else { Err(ValueError::UnexpectedDuration(fault)) }
    })?;
    let with_vms = section.flag("with-vms")?;
    if with_vms && fault != FaultKind::Pause {
        let what = format!("`with-vms` means nothing for `{word}`");
        return Err(section.error(section.place("with-vms"), what, "leave it out; `pause` has it"));
    }
    let of_log = section.parsed("of", |text| match text.to_ascii_lowercase().as_str() {
        _ if !fault.is_of_storage() => Err(ValueError::UnexpectedStorage(fault)),
        word @ ("log" | "pools") => Ok(word == "log"),
        _ => Err(ValueError::Storage),
    })?;
    Ok(Entry {
        fault,
        on,
        lasts,
        after: section.parsed("after", |text| time(text, Duration::ZERO, FAULT_MAX))?,
        with_vms,
        of_log: of_log.unwrap_or_default(),
        meanwhile: section.parsed("while", |text| {
            let is_command = !text.trim().is_empty() && !text.chars().any(char::is_control);
            is_command.then(|| text.to_owned()).ok_or(ValueError::Command)
        })?,
    })
}

fn kind(text: &str) -> Result<FaultKind, ValueError> {
    FaultKind::ALL.into_iter().find(|kind| kind.name().eq_ignore_ascii_case(text)).ok_or(ValueError::Kind)
}

fn time(text: &str, min: Duration, max: Duration) -> Result<Duration, ValueError> {
    let time = humantime::parse_duration(text).ok().filter(|time| (min..=max).contains(time));
    time.ok_or(ValueError::Time { min, max })
}

fn vm_name(text: &str) -> Result<String, ValueError> {
    name(text).ok_or(ValueError::VmName)
}

fn socket(text: &str) -> Result<SocketAddr, ValueError> {
    text.parse().map_err(|_| ValueError::Socket)
}

fn host(text: &str) -> Result<IpAddr, ValueError> {
    text.parse().map_err(|_| ValueError::Ip)
}

/// A table of the file.
struct Section<'a, 'i> {
    /// Its name in errors.
    name: &'static str,
    table: &'a DeTable<'i>,
    /// The whole file.
    text: &'a str,
    /// Its beginning there, in bytes.
    at: usize,
}

impl<'a, 'i> Section<'a, 'i> {
    /// Refuses every other key.
    fn allow(&self, keys: &[&str]) -> Result<(), FileError> {
        let is_unknown = |key: &str| !keys.contains(&key);
        let unknown = self.table.iter().map(|(key, _)| key).filter(|key| is_unknown(key.get_ref()));
        let Some(first) = unknown.min_by_key(|key| key.span().start) else { return Ok(()) };
        let what = format!("there is no `{}` in {}", first.get_ref(), self.name);
        Err(self.error(first.span().start, what, format!("write one of {}", keys.join(", "))))
    }

    /// Understands a text; `parse` says what to write instead of one that it does not understand.
    fn parsed<T>(&self, key: &str, parse: impl FnOnce(&str) -> Result<T, ValueError>) -> Result<Option<T>, FileError> {
        let Some(value) = self.value(key) else { return Ok(None) };
        let text = value.get_ref().as_str().ok_or_else(|| self.mistyped(key, value, "a text in quotes"))?;
        let wrong =
            |todo: String| self.error(value.span().start, format!("`{key} = {text:?}` is not understood"), todo);
        parse(text).map(Some).map_err(|error| wrong(error.to_string()))
    }

    fn number(&self, key: &str) -> Result<Option<u64>, FileError> {
        let Some(value) = self.value(key) else { return Ok(None) };
        let number = value.get_ref().as_integer().and_then(|it| u64::from_str_radix(it.as_str(), it.radix()).ok());
        number.map(Some).ok_or_else(|| self.mistyped(key, value, "a number from 0 on"))
    }

    fn flag(&self, key: &str) -> Result<bool, FileError> {
        let Some(value) = self.value(key) else { return Ok(false) };
        value.get_ref().as_bool().ok_or_else(|| self.mistyped(key, value, "true or false"))
    }

    fn section(&self, key: &str, name: &'static str) -> Result<Option<Section<'a, 'i>>, FileError> {
        let Some(value) = self.value(key) else { return Ok(None) };
        let table = value.get_ref().as_table().ok_or_else(|| self.mistyped(key, value, "{ KEY = VALUE }"))?;
        Ok(Some(Section { name, table, text: self.text, at: value.span().start }))
    }

    fn sections(&self, key: &str, name: &'static str) -> Result<Vec<Section<'a, 'i>>, FileError> {
        let Some(value) = self.value(key) else { return Ok(Vec::new()) };
        let wrong = || self.mistyped(key, value, &format!("[[{key}]] above each"));
        let all = value.get_ref().as_array().ok_or_else(wrong)?.iter().map(|one| {
            let table = one.get_ref().as_table().ok_or_else(wrong)?;
            Ok::<_, FileError>(Section { name, table, text: self.text, at: one.span().start })
        });
        all.collect()
    }

    fn value(&self, key: &str) -> Option<&'a Spanned<DeValue<'i>>> {
        self.table.get(key)
    }

    /// The place of a key's value, or else of the table.
    fn place(&self, key: &str) -> usize {
        self.value(key).map_or(self.at, |value| value.span().start)
    }

    fn lacks(&self, key: &str, wanted: &str) -> FileError {
        self.error(self.at, format!("{} lacks `{key}`", self.name), format!("write {wanted}"))
    }

    fn mistyped(&self, key: &str, value: &Spanned<DeValue<'_>>, wanted: &str) -> FileError {
        let what = format!("`{key}` is of type {}", value.get_ref().type_str());
        self.error(value.span().start, what, format!("write {wanted}"))
    }

    fn error(&self, at: usize, what: String, todo: impl Into<String>) -> FileError {
        FileError { line: line(self.text, at), what, todo: todo.into() }
    }
}

/// The number of the line with this byte, from 1.
fn line(text: &str, at: usize) -> usize {
    text.bytes().take(at).filter(|byte| *byte == b'\n').count() + 1
}
