//! Parses a scenario file strictly: an ignored key could be a fault that silently never happens.

use std::{str::FromStr, time::Duration};

use pollux_state::{
    chaos::{FAULT_MS, FaultKind},
    whole_ms,
};
use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

use super::{
    CanaryAddress, CanaryVmSpec, FaultTarget, ProbeAddress, ProbeUrl, ScenarioFaultEntry, ScenarioFile,
    ScenarioWatchedVm,
    canary::{bridge, protection},
    is_valid_target,
    target::name,
    value_error::{ScenarioValueError, kinds},
};
use crate::{judge::record::OutageLimits, scenario::site_fault::SiteFault};

/// Longest file, in bytes.
const BYTES_MAX: usize = 1 << 20;
/// Minimum and maximum duration of a fault. The maximum also applies to its delay.
const FAULT_MIN: Duration = Duration::from_millis(*FAULT_MS.start());
const FAULT_MAX: Duration = Duration::from_millis(*FAULT_MS.end());
/// Longest outage that a file may allow.
const LIMIT_MAX: Duration = Duration::from_secs(3_600);
/// Maximum number of watched addresses. Each is probed ten times a second.
const WATCHES_MAX: usize = 50;
/// Shortest time that is measured.
const TIME_MIN: Duration = Duration::from_millis(1);

/// An error in a scenario file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {what}; {todo}")]
pub struct ScenarioParseError {
    /// Number of the line, from 1.
    pub line: usize,
    /// The error.
    pub what: String,
    /// Its remedy.
    pub todo: String,
}

impl FromStr for ScenarioFile {
    type Err = ScenarioParseError;

    fn from_str(text: &str) -> Result<Self, ScenarioParseError> {
        if text.len() > BYTES_MAX {
            let what = format!("the file is longer than {BYTES_MAX} bytes");
            return Err(ScenarioParseError { line: 1, what, todo: "check that it is the right file".to_owned() });
        }
        let table = DeTable::parse(text).map_err(|error| ScenarioParseError {
            line: line(text, error.span().map_or(0, |span| span.start)),
            what: error.message().to_owned(),
            todo: "write it as TOML, such as `do = \"kill\"`".to_owned(),
        })?;
        let file = ScenarioFileTable { name: "a scenario", table: table.get_ref(), text, at: 0 };
        file.allow_keys(&["seed", "within", "reference", "watch", "canary", "fault"])?;

        let watches = file.sections("watch", "a watch")?;
        if let Some(first) = watches.get(WATCHES_MAX) {
            return Err(first.error(first.at, format!("there are more than {WATCHES_MAX} watches"), "remove some"));
        }
        let faults: Vec<_> = file.sections("fault", "a fault")?.iter().map(entry).collect::<Result<_, _>>()?;
        let has_uplink = faults.iter().any(|entry| entry.site == Some(SiteFault::Uplink));
        let default = if has_uplink { OutageLimits::with_uplink_faults() } else { OutageLimits::default() };

        let seed = file.number("seed")?;
        let within = match file.section("within", "`within`")? {
            Some(section) => limits(&section, default)?,
            None => default,
        };
        let reference = match file.section("reference", "`reference`")? {
            Some(section) => Some(reference(&section)?),
            None => None,
        };
        Ok(Self {
            seed,
            within,
            reference,
            watches: watches.iter().map(watch).collect::<Result<_, _>>()?,
            canaries: canaries(&file.sections("canary", "a canary")?)?,
            faults,
        })
    }
}

fn limits(section: &ScenarioFileTable<'_, '_>, default: OutageLimits) -> Result<OutageLimits, ScenarioParseError> {
    section.allow_keys(&["lockstep", "restart", "again"])?;
    let limit = |key, default_ms| {
        let time = section.parse_value(key, |text| time(text, TIME_MIN, LIMIT_MAX))?;
        Ok::<u64, ScenarioParseError>(time.map_or(default_ms, whole_ms))
    };
    Ok(OutageLimits {
        lockstep_ms: limit("lockstep", default.lockstep_ms)?,
        restart_ms: limit("restart", default.restart_ms)?,
        again_ms: limit("again", default.again_ms)?,
        ..default
    })
}

fn watch(section: &ScenarioFileTable<'_, '_>) -> Result<ScenarioWatchedVm, ScenarioParseError> {
    section.allow_keys(&["vm", "http", "tcp", "ping", "stop"])?;
    let vm = section.parse_value("vm", |text| name(text).ok_or(ScenarioValueError::VmName))?;
    let vm = vm.ok_or_else(|| section.missing_key("vm", "the name of the VM"))?;
    let at = address(section)?;
    Ok(ScenarioWatchedVm { vm, at, stop: section.parse_value("stop", |text| time(text, TIME_MIN, LIMIT_MAX))? })
}

fn canaries(sections: &[ScenarioFileTable<'_, '_>]) -> Result<Vec<CanaryVmSpec>, ScenarioParseError> {
    let mut canaries: Vec<CanaryVmSpec> = Vec::new();
    for section in sections {
        let canary = canary(section)?;
        if canaries.iter().any(|other| other.protection == canary.protection) {
            let what = format!("there are two canaries with `protect = \"{}\"`", canary.protection.as_str());
            return Err(section.error(section.at, what, "remove one: only one per protection mode is allowed"));
        }
        if canaries.iter().any(|other| other.address.ip == canary.address.ip) {
            let what = format!("two canaries have the address {}", canary.address.ip);
            return Err(section.error(section.offset("address"), what, "give each its own"));
        }
        canaries.push(canary);
    }
    Ok(canaries)
}

fn canary(section: &ScenarioFileTable<'_, '_>) -> Result<CanaryVmSpec, ScenarioParseError> {
    section.allow_keys(&["protect", "bridge", "address", "gateway"])?;
    let lacks = |key: &'static str, wanted: &'static str| move || section.missing_key(key, wanted);
    let address = section.parse_value("address", str::parse::<CanaryAddress>)?;
    let address = address.ok_or_else(lacks("address", "a free one, such as 192.0.2.30/24"))?;
    Ok(CanaryVmSpec {
        protection: section.parse_value("protect", protection)?.ok_or_else(lacks("protect", "lockstep or restart"))?,
        bridge: section.parse_value("bridge", bridge)?.ok_or_else(lacks("bridge", "its name, such as br0"))?,
        address,
        gateway: section.parse_value("gateway", |text| {
            let gateway = text.parse().ok().filter(|gateway| address.is_neighbour(*gateway));
            gateway.ok_or(ScenarioValueError::Gateway(address.ip, address.prefix))
        })?,
    })
}

fn reference(section: &ScenarioFileTable<'_, '_>) -> Result<ProbeAddress, ScenarioParseError> {
    section.allow_keys(&["http", "tcp", "ping"])?;
    address(section)
}

fn address(section: &ScenarioFileTable<'_, '_>) -> Result<ProbeAddress, ScenarioParseError> {
    let addresses = [
        section.parse_value("http", str::parse::<ProbeUrl>)?.map(ProbeAddress::Http),
        section.parse_value("tcp", |text| text.parse().map(ProbeAddress::Tcp).or(Err(ScenarioValueError::Socket)))?,
        section.parse_value("ping", |text| text.parse().map(ProbeAddress::Ping).or(Err(ScenarioValueError::Ip)))?,
    ];
    let mut addresses = addresses.into_iter().flatten();
    if let Some(address) = addresses.next()
        && addresses.next().is_none()
    {
        return Ok(address);
    }
    let todo = "specify one of http, tcp and ping; for a second address add another `[[watch]]`";
    Err(section.error(section.at, format!("{} needs exactly one address", section.name), todo))
}

fn entry(section: &ScenarioFileTable<'_, '_>) -> Result<ScenarioFaultEntry, ScenarioParseError> {
    section.allow_keys(&["do", "on", "for", "after", "with-vms", "of", "while"])?;
    let bare = section.parse_value("do", kind)?.ok_or_else(|| section.missing_key("do", &kinds()))?;
    let fault = bare.fault;
    let word = bare.name();

    let on = section.parse_value("on", |text| target_of(&bare, text))?;
    if on.is_none() && fault == FaultKind::KillVm {
        return Err(section.missing_key("on", "the name of the VM"));
    }
    let duration = section.parse_value("for", |text| {
        if bare.lasts() { time(text, FAULT_MIN, FAULT_MAX) } else { Err(ScenarioValueError::UnexpectedDuration(word)) }
    })?;
    let with_vms = section.flag("with-vms")?;
    if with_vms && fault != FaultKind::Pause {
        let what = format!("`with-vms` does not apply to `{word}`");
        return Err(section.error(section.offset("with-vms"), what, "remove it; only `pause` supports it"));
    }
    let of_log = section.parse_value("of", |text| match text.to_ascii_lowercase().as_str() {
        _ if !fault.is_storage_fault() => Err(ScenarioValueError::UnexpectedStorage(word)),
        word @ ("log" | "pools") => Ok(word == "log"),
        _ => Err(ScenarioValueError::Storage),
    })?;
    Ok(ScenarioFaultEntry {
        fault,
        site: bare.site,
        on,
        duration,
        after: section.parse_value("after", |text| time(text, Duration::ZERO, FAULT_MAX))?,
        with_vms,
        of_log: of_log.unwrap_or_default(),
        command: section.parse_value("while", operator_command)?,
    })
}

/// Parses a target, and checks that it suits the entry's kind of fault.
fn target_of(entry: &ScenarioFaultEntry, text: &str) -> Result<FaultTarget, ScenarioValueError> {
    let mut target: FaultTarget = text.parse()?;
    // A bare VM name means its primary.
    if entry.fault == FaultKind::KillVm
        && let FaultTarget::Node(vm) = &target
    {
        target = FaultTarget::Owner(vm.clone());
    }
    if !is_valid_target(entry.fault, &target) {
        return Err(ScenarioValueError::TargetMismatch(entry.name(), entry.fault));
    }
    Ok(target)
}

fn operator_command(text: &str) -> Result<String, ScenarioValueError> {
    let is_command = !text.trim().is_empty() && !text.chars().any(char::is_control);
    if is_command { Ok(text.to_owned()) } else { Err(ScenarioValueError::Command) }
}

fn kind(text: &str) -> Result<ScenarioFaultEntry, ScenarioValueError> {
    let mut all =
        FaultKind::ALL.map(ScenarioFaultEntry::new).into_iter().chain(SiteFault::ALL.map(ScenarioFaultEntry::at_site));
    all.find(|kind| kind.name().eq_ignore_ascii_case(text)).ok_or(ScenarioValueError::Kind)
}

fn time(text: &str, min: Duration, max: Duration) -> Result<Duration, ScenarioValueError> {
    let time = humantime::parse_duration(text).ok().filter(|time| (min..=max).contains(time));
    time.ok_or(ScenarioValueError::Time { min, max })
}

/// A table of the file.
struct ScenarioFileTable<'a, 'i> {
    /// Its name in errors.
    name: &'static str,
    table: &'a DeTable<'i>,
    /// The whole file.
    text: &'a str,
    /// Its beginning there, in bytes.
    at: usize,
}

impl<'a, 'i> ScenarioFileTable<'a, 'i> {
    /// Refuses every other key.
    fn allow_keys(&self, keys: &[&str]) -> Result<(), ScenarioParseError> {
        let is_unknown = |key: &str| !keys.contains(&key);
        let unknown = self.table.iter().map(|(key, _)| key).filter(|key| is_unknown(key.get_ref()));
        let Some(first) = unknown.min_by_key(|key| key.span().start) else { return Ok(()) };
        let what = format!("unknown key `{}` in {}", first.get_ref(), self.name);
        Err(self.error(first.span().start, what, format!("use one of {}", keys.join(", "))))
    }

    /// Parses a string value. The error from `parse` says what to use instead.
    fn parse_value<T>(
        &self,
        key: &str,
        parse: impl FnOnce(&str) -> Result<T, ScenarioValueError>,
    ) -> Result<Option<T>, ScenarioParseError> {
        let Some(value) = self.value(key) else { return Ok(None) };
        let text = value.get_ref().as_str().ok_or_else(|| self.type_error(key, value, "a quoted string"))?;
        let wrong = |todo: String| self.error(value.span().start, format!("`{key} = {text:?}` is invalid"), todo);
        parse(text).map(Some).map_err(|error| wrong(error.to_string()))
    }

    fn number(&self, key: &str) -> Result<Option<u64>, ScenarioParseError> {
        let Some(value) = self.value(key) else { return Ok(None) };
        let number = value
            .get_ref()
            .as_integer()
            .and_then(|integer| u64::from_str_radix(integer.as_str(), integer.radix()).ok());
        number.map(Some).ok_or_else(|| self.type_error(key, value, "a non-negative integer"))
    }

    fn flag(&self, key: &str) -> Result<bool, ScenarioParseError> {
        let Some(value) = self.value(key) else { return Ok(false) };
        value.get_ref().as_bool().ok_or_else(|| self.type_error(key, value, "true or false"))
    }

    fn section(&self, key: &str, name: &'static str) -> Result<Option<ScenarioFileTable<'a, 'i>>, ScenarioParseError> {
        let Some(value) = self.value(key) else { return Ok(None) };
        let table = value.get_ref().as_table().ok_or_else(|| self.type_error(key, value, "{ KEY = VALUE }"))?;
        Ok(Some(ScenarioFileTable { name, table, text: self.text, at: value.span().start }))
    }

    fn sections(&self, key: &str, name: &'static str) -> Result<Vec<ScenarioFileTable<'a, 'i>>, ScenarioParseError> {
        let Some(value) = self.value(key) else { return Ok(Vec::new()) };
        let wrong = || self.type_error(key, value, &format!("[[{key}]] above each"));
        let mut sections = Vec::new();
        for element in value.get_ref().as_array().ok_or_else(wrong)?.iter() {
            let table = element.get_ref().as_table().ok_or_else(wrong)?;
            sections.push(ScenarioFileTable { name, table, text: self.text, at: element.span().start });
        }
        Ok(sections)
    }

    fn value(&self, key: &str) -> Option<&'a Spanned<DeValue<'i>>> {
        self.table.get(key)
    }

    /// The byte offset of a key's value, or else of the table.
    fn offset(&self, key: &str) -> usize {
        self.value(key).map_or(self.at, |value| value.span().start)
    }

    fn missing_key(&self, key: &str, wanted: &str) -> ScenarioParseError {
        self.error(self.at, format!("{} is missing `{key}`", self.name), format!("specify {wanted}"))
    }

    fn type_error(&self, key: &str, value: &Spanned<DeValue<'_>>, wanted: &str) -> ScenarioParseError {
        let what = format!("`{key}` is of type {}", value.get_ref().type_str());
        self.error(value.span().start, what, format!("use {wanted}"))
    }

    fn error(&self, at: usize, what: String, todo: impl Into<String>) -> ScenarioParseError {
        ScenarioParseError { line: line(self.text, at), what, todo: todo.into() }
    }
}

/// The number of the line with this byte, from 1.
fn line(text: &str, at: usize) -> usize {
    text.bytes().take(at).filter(|byte| *byte == b'\n').count() + 1
}
