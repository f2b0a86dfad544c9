//! Writing a scenario file.

use std::{fmt, time::Duration};

use humantime::format_duration;
use toml::Value;

use super::{CanaryVmSpec, ScenarioFaultEntry, ScenarioFile, ScenarioWatchedVm};
use crate::judge::record::OutageLimits;

impl fmt::Display for ScenarioFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(seed) = self.seed {
            writeln!(f, "seed = {seed}")?;
        }
        let OutageLimits { lockstep_ms, restart_ms, again_ms, .. } = self.within;
        let [lockstep, restart, again] =
            [lockstep_ms, restart_ms, again_ms].map(|ms| format_duration(Duration::from_millis(ms)));
        writeln!(f, "within = {{ lockstep = \"{lockstep}\", restart = \"{restart}\", again = \"{again}\" }}")?;
        if let Some(address) = &self.reference {
            writeln!(f, "reference = {{ {} = {} }}", address.key(), Value::from(address.to_string()))?;
        }
        self.watches.iter().try_for_each(|watch| write!(f, "{watch}"))?;
        self.canaries.iter().try_for_each(|canary| write!(f, "{canary}"))?;
        self.faults.iter().try_for_each(|entry| write!(f, "{entry}"))
    }
}

impl fmt::Display for ScenarioWatchedVm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "\n[[watch]]")?;
        text(f, "vm", Some(&self.vm))?;
        text(f, self.at.key(), Some(&self.at.to_string()))?;
        time(f, "stop", self.stop)
    }
}

impl fmt::Display for CanaryVmSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "\n[[canary]]")?;
        text(f, "protect", Some(self.protection.as_str()))?;
        text(f, "bridge", Some(&self.bridge))?;
        text(f, "address", Some(&self.address.to_string()))?;
        text(f, "gateway", self.gateway.map(|it| it.to_string()).as_deref())
    }
}

impl fmt::Display for ScenarioFaultEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "\n[[fault]]")?;
        text(f, "do", Some(self.fault.name()))?;
        text(f, "on", self.on.as_ref().map(ToString::to_string).as_deref())?;
        time(f, "for", self.duration)?;
        time(f, "after", self.after)?;
        if self.with_vms {
            writeln!(f, "with-vms = true")?;
        }
        text(f, "of", self.of_log.then_some("log"))?;
        text(f, "while", self.command.as_deref())
    }
}

fn text(f: &mut fmt::Formatter<'_>, key: &str, value: Option<&str>) -> fmt::Result {
    value.map_or(Ok(()), |value| writeln!(f, "{key} = {}", Value::from(value)))
}

fn time(f: &mut fmt::Formatter<'_>, key: &str, value: Option<Duration>) -> fmt::Result {
    value.map_or(Ok(()), |value| writeln!(f, "{key} = \"{}\"", format_duration(value)))
}
