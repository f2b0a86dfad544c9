//! Finds the settings of a description that an import loses.
//!
//! Each format turns its description into settings with a key and a value. Its rules list the keys that are carried
//! over or harmless, and describe those that are lost. **A key without a rule is reported**, so a rule that is missing
//! costs a warning, and never hides a loss.

use pollux_image::xml::Element;

use super::SourceVm;

/// Maximum length of an unknown key in a warning, in characters.
const KEY_LENGTH_MAX: usize = 64;

// Descriptions of losses that several formats have.
pub(super) const ACCELERATED_GRAPHICS: &str = "3D graphics";
pub(super) const CPU_PINNING: &str = "CPU pinning and NUMA tuning";
pub(super) const DISK_LIMITS: &str = "the I/O limits of its disks";
pub(super) const DISK_IDENTITY: &str = "the WWN or the model name of a disk";
pub(super) const FLOPPY: &str = "a floppy drive";
pub(crate) const HIBERNATED_MEMORY: &str =
    "the memory of the suspended guest, which boots as after a power cut; resume it, and shut it down first";
pub(super) const HUGE_PAGES: &str = "its reserved huge pages";
pub(super) const MEMORY_ENCRYPTION: &str = "the encryption of its memory";
pub(super) const NESTING: &str = "nested virtualisation, and the security features that need it";
pub(super) const NETWORK_BOOT: &str = "booting from the network";
pub(super) const NIC_LIMITS: &str = "the bandwidth limits of its NICs";
pub(super) const PARALLEL_PORT: &str = "a parallel port";
pub(super) const PCI_PASSTHROUGH: &str = "a PCI passthrough device";
pub(super) const PERSISTENT_MEMORY: &str = "its persistent memory (NVDIMM), and the data in it";
pub(super) const QEMU_ARGUMENTS: &str = "custom QEMU arguments";
pub(super) const RESOURCE_LIMITS: &str = "its CPU and memory reservations and limits";
pub(super) const SERIAL_PORT: &str = "a serial port";
pub(super) const SHARED_FOLDERS: &str = "shared folders";
pub(super) const SMBIOS_STRINGS: &str =
    "its SMBIOS strings, such as the serial number, to which a licence may be bound";
pub(super) const SOUND: &str = "a sound card";
pub(super) const USB: &str = "USB devices";
pub(super) const WATCHDOG: &str = "a watchdog";

/// A setting of a description.
pub(super) struct Setting<'a> {
    /// In lower case.
    pub(super) key: String,
    pub(super) value: &'a str,
}

/// Everything in an element, with keys such as `devices/disk@type`. An empty element has the value `yes`.
pub(super) fn xml_settings(element: &Element) -> Vec<Setting<'_>> {
    let mut settings = Vec::new();
    add_xml_settings(element, "", &mut settings);
    settings
}

fn add_xml_settings<'a>(element: &'a Element, path: &str, settings: &mut Vec<Setting<'a>>) {
    for (name, value) in &element.attributes {
        settings.push(Setting { key: format!("{path}@{name}"), value: value.trim() });
    }
    if !element.text().is_empty() {
        settings.push(Setting { key: path.to_owned(), value: element.text() });
    } else if element.attributes.is_empty() && element.children.is_empty() && !path.is_empty() {
        settings.push(Setting { key: path.to_owned(), value: "yes" });
    }
    for child in &element.children {
        // Long names, deeply nested, would multiply the size of the description.
        let path =
            if path.is_empty() { format!("{:.64}", child.name) } else { format!("{path:.128}/{:.64}", child.name) };
        add_xml_settings(child, &path, settings);
    }
}

/// The rules of a format. Each string has patterns, separated by spaces. A pattern is a key with `#` for each number,
/// and may end in `*` for any rest, or in `=value` for only that value.
pub(super) struct Rules {
    /// The settings that Pollux does not have, each with its description. One that is turned off is no loss, unless
    /// its pattern names that value.
    pub(super) lost: &'static [(&'static str, &'static str)],
    /// The settings that the format's parser handles, or that are harmless.
    pub(super) known: &'static [&'static str],
}

/// The pattern that matches a setting best. An exact key is better than a prefix, and a longer pattern than a shorter.
struct Match {
    /// Whether the key is exact, and the length of the pattern.
    rank: (bool, usize),
    loss: Option<&'static str>,
}

impl Setting<'_> {
    fn is_off(&self) -> bool {
        let off = ["", "0", "-1", "false", "no", "off", "none", "unlimited"];
        off.iter().any(|word| self.value.eq_ignore_ascii_case(word))
    }

    fn best_match(&self, rules: &[&Rules]) -> Option<Match> {
        let key = without_numbers(&self.key);
        let lost = rules.iter().flat_map(|rules| rules.lost).map(|(patterns, loss)| (*patterns, Some(*loss)));
        let known = rules.iter().flat_map(|rules| rules.known).map(|patterns| (*patterns, None));

        let mut matches = Vec::new();
        for (patterns, loss) in lost.chain(known) {
            for pattern in patterns.split_whitespace() {
                matches.extend(self.match_pattern(&key, pattern, loss));
            }
        }
        matches.into_iter().max_by_key(|found| found.rank)
    }

    /// Compares the setting, whose `key` has `#` for its numbers, with one pattern of a rule.
    fn match_pattern(&self, key: &str, pattern: &str, loss: Option<&'static str>) -> Option<Match> {
        // A pattern that names a value can report a loss even for a setting that is off, such as `acpi=0`.
        if let Some((name, value)) = pattern.split_once('=') {
            let is_match = name == key && value.eq_ignore_ascii_case(self.value);
            return if is_match { Some(Match { rank: (true, pattern.len()), loss }) } else { None };
        }

        let prefix = pattern.strip_suffix('*');
        let is_match = match prefix {
            Some(prefix) => key.starts_with(prefix),
            None => pattern == key,
        };
        if !is_match {
            return None;
        }
        let is_exact = prefix.is_none();
        let loss = if self.is_off() { None } else { loss };
        Some(Match { rank: (is_exact, pattern.len()), loss })
    }
}

/// Replaces each number with `#`.
fn without_numbers(key: &str) -> String {
    let mut pattern = String::new();
    for letter in key.chars() {
        if !letter.is_ascii_digit() {
            pattern.push(letter);
        } else if !pattern.ends_with('#') {
            pattern.push('#');
        }
    }
    pattern
}

impl SourceVm {
    /// Records those of `settings` that are lost or unknown.
    pub(super) fn check_settings<'a>(&mut self, settings: impl IntoIterator<Item = Setting<'a>>, rules: &[&Rules]) {
        for setting in settings {
            match setting.best_match(rules) {
                Some(Match { loss: Some(loss), .. }) => self.skip(loss),
                Some(Match { loss: None, .. }) => {}
                None => {
                    self.unknown_settings.insert(setting.key.chars().take(KEY_LENGTH_MAX).collect());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULES: Rules = Rules {
        lost: &[("usb* sound#.present", USB), ("acpi=0", "no ACPI")],
        known: &["acpi usb.slot tools.*", "sound#.present=auto"],
    };

    fn check(key: &str, value: &str) -> (Vec<String>, usize) {
        let mut vm = SourceVm::default();
        vm.check_settings([Setting { key: key.to_owned(), value }], &[&RULES]);
        (vm.unsupported, vm.unknown_settings.len())
    }

    #[test]
    fn the_most_specific_rule_decides() {
        for (key, value) in [("usb:1.present", "TRUE"), ("sound12.present", "yes")] {
            assert_eq!(check(key, value), (vec![USB.to_owned()], 0), "{key}");
        }
        for (key, value) in [("usb.present", "FALSE"), ("usb.slot", "3"), ("sound0.present", "Auto"), ("acpi", "1")] {
            assert_eq!(check(key, value), (Vec::new(), 0), "{key}");
        }
        assert_eq!(check("acpi", "0"), (vec!["no ACPI".to_owned()], 0));
    }

    #[test]
    fn a_key_without_a_rule_is_reported_even_if_it_is_off() {
        assert_eq!(check("toolsx", "FALSE"), (Vec::new(), 1));
    }
}
