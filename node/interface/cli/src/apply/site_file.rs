//! Reads the TOML files of a site. Paths in them are relative to their file.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
};

use pollux_api::{BackupJobVms, CloudInit, SetBackupJob, size::size, vm_file::VmSpecFile};
use pollux_provision::{ImageResource, Site, VmResource, VolumeResource};
use pollux_state::{limits::VMS_MAX, validation::check_name, whole_ms};
use serde::{Deserialize, Deserializer, de::Error as _};
use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

use crate::{
    exit::CliError,
    text_file_encoding,
    vm::{cloud_init_seed, keys::parse_keys, spec_file},
};

/// Maximum size of a file, in bytes.
const FILE_BYTES_MAX: u64 = 16 << 20;
/// The keys of [`VmExtras`].
const EXTRA_KEYS: [&str; 10] =
    ["count", "from", "disk-size", "pools", "ssh-keys", "cloud-init", "user-data", "no-cloud-init", "hostname", "ip"];

/// A file, without the content of its VMs.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
struct SiteFile {
    site: Option<String>,
    #[serde(default)]
    image: BTreeMap<String, ImageEntry>,
    #[serde(default)]
    volume: BTreeMap<String, VolumeEntry>,
    #[serde(default, rename = "vm")]
    _vm: BTreeMap<String, BTreeMap<String, serde::de::IgnoredAny>>,
    #[serde(default)]
    backup_job: BTreeMap<String, JobEntry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ImageEntry {
    file: String,
    #[serde(default)]
    pools: Vec<String>,
    #[serde(default)]
    notes: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct VolumeEntry {
    size: Size,
    #[serde(default)]
    pools: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
struct JobEntry {
    /// Omitted: all VMs but those in `except`.
    vms: Option<Vec<String>>,
    except: Option<Vec<String>>,
    schedule: String,
    repository: Option<String>,
    zone: Option<String>,
    keep: Option<String>,
    prove: Option<bool>,
    check: Option<String>,
    prove_timeout: Option<String>,
    paused: Option<bool>,
    protect_backups: Option<bool>,
}

impl JobEntry {
    /// An existing job keeps the settings that are `None`. Only without `merge` do any return to their defaults: those
    /// by which it then makes more backups.
    fn into_settings(self, merge: bool) -> Result<SetBackupJob, CliError> {
        let Self {
            vms,
            except,
            schedule,
            repository,
            zone,
            keep,
            prove,
            check,
            prove_timeout,
            paused,
            protect_backups,
        } = self;
        if vms.is_some() && except.as_ref().is_some_and(|names| !names.is_empty()) {
            return Err(CliError::usage("it has both `vms` and `except`; give one of them"));
        }
        let timeout = prove_timeout.as_deref().map(humantime::parse_duration).transpose();
        let timeout = timeout.map_err(|error| CliError::invalid(error).context("prove-timeout"))?;
        let vms = match (vms, except) {
            (Some(names), _) => Some(BackupJobVms { all: false, names }),
            (None, None) if merge => None,
            (None, except) => Some(BackupJobVms { all: true, names: except.unwrap_or_default() }),
        };
        Ok(SetBackupJob {
            vms,
            schedule: Some(schedule),
            repository,
            zone,
            keep,
            prove,
            check,
            prove_timeout_ms: timeout.map(whole_ms),
            paused: if merge { paused } else { paused.or(Some(false)) },
            protect_backups,
            ..SetBackupJob::default()
        })
    }
}

/// The keys of a VM that a file for `vm create` does not have.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct VmExtras {
    count: Option<usize>,
    from: Option<String>,
    disk_size: Option<Size>,
    pools: Vec<String>,
    /// Keys, or files with keys.
    ssh_keys: Vec<String>,
    /// A file with user data.
    cloud_init: Option<String>,
    user_data: Option<String>,
    no_cloud_init: bool,
    hostname: Option<String>,
    ip: Vec<String>,
}

impl VmExtras {
    /// Reads the keys and the user data. `None` if the entry has no settings for cloud-init.
    fn cloud_init_settings(&self, base: &Path) -> Result<Option<CloudInit>, CliError> {
        let mut ssh_keys = Vec::new();
        for key in &self.ssh_keys {
            let path = resolve(base, key);
            let is_literal = key.trim().contains(char::is_whitespace) && !path.exists();
            let keys = if is_literal { parse_keys(key)?.usable } else { cloud_init_seed::read_keys(&path)? };
            ssh_keys.extend(keys);
        }
        let user_data = match (&self.cloud_init, &self.user_data) {
            (Some(_), Some(_)) => {
                return Err(CliError::usage("it has both `cloud-init` and `user-data`; give one of them"));
            }
            (Some(file), None) => cloud_init_seed::read_user_data(&resolve(base, file))?,
            (None, text) => text.clone().unwrap_or_default(),
        };

        let settings = CloudInit { hostname: self.hostname.clone(), ssh_keys, user_data, addresses: self.ip.clone() };
        Ok(if settings == CloudInit::default() { None } else { Some(settings) })
    }
}

struct Size {
    bytes: u64,
}

impl<'de> Deserialize<'de> for Size {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let bytes = size(&String::deserialize(input)?).map_err(D::Error::custom)?;
        Ok(Self { bytes })
    }
}

/// A site while its files are read.
#[derive(Default)]
struct Loader {
    site: Site,
    /// The VMs of each entry that has a `count`.
    groups: BTreeMap<String, Vec<String>>,
    merge: bool,
}

/// Reads files and directories as one site. With `merge`, existing objects keep all settings that the files omit.
pub(super) fn load(paths: &[PathBuf], merge: bool) -> Result<Site, CliError> {
    let mut loader = Loader { merge, ..Loader::default() };
    for path in paths {
        for file in files_in(path).map_err(|error| CliError::invalid(error).context(path.display()))? {
            let base = file.parent().unwrap_or(Path::new(""));
            read(&file).and_then(|text| loader.add(&text, base)).map_err(|error| error.context(file.display()))?;
        }
    }
    Ok(loader.finish())
}

fn files_in(path: &Path) -> io::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let is_site_file = |file: &PathBuf| {
        let name = file.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        name.ends_with(".toml") && !name.starts_with('.')
    };
    let all = fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<io::Result<BTreeSet<_>>>()?;
    let files: Vec<_> = all.into_iter().filter(is_site_file).collect();
    if files.is_empty() { Err(io::Error::other("it has no .toml files")) } else { Ok(files) }
}

fn read(path: &Path) -> Result<String, CliError> {
    let source: Box<dyn Read> = if path == Path::new("-") {
        Box::new(io::stdin())
    } else {
        Box::new(File::open(path).map_err(CliError::invalid)?)
    };
    let mut bytes = Vec::new();
    source.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(CliError::invalid)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(CliError::usage(format!("it is larger than {} MiB", FILE_BYTES_MAX >> 20)));
    }
    text_file_encoding::decode(&bytes)
}

fn insert<T>(all: &mut BTreeMap<String, T>, kind: &str, name: String, value: T) -> Result<(), CliError> {
    check_name(kind, &name).map_err(CliError::invalid)?;
    if all.insert(name.clone(), value).is_some() {
        return Err(CliError::usage(format!("{kind} {name} is defined twice")));
    }
    Ok(())
}

fn resolve(base: &Path, path: &str) -> PathBuf {
    if let Some(in_home) = path.strip_prefix("~/")
        && let Some(home) = std::env::home_dir()
    {
        return home.join(in_home);
    }
    base.join(path)
}

fn syntax_error(mut error: toml::de::Error, text: &str) -> CliError {
    error.set_input(Some(text));
    CliError::usage(error.to_string().trim_end()).hint("`pollux apply --help` shows an example")
}

/// True if the VM has something that no second VM can share: a MAC address, a volume, a host name or a fixed address.
fn has_identity(vm: &VmResource) -> bool {
    let has_mac = vm.settings.nic.iter().any(|nic| nic.mac.is_some());
    let has_name_or_address = vm.cloud_init.as_ref().is_some_and(|settings| {
        settings.hostname.is_some() || settings.addresses.iter().any(|address| address.contains('/'))
    });
    has_mac || !vm.settings.volumes.is_empty() || has_name_or_address
}

impl Loader {
    fn add(&mut self, text: &str, base: &Path) -> Result<(), CliError> {
        let invalid = |error| syntax_error(error, text);
        let root = DeTable::parse(text).map_err(invalid)?;
        if let Some(name) = root.get_ref().get("name") {
            // The file of one VM, as `vm export` prints it.
            let name = name.get_ref().as_str().ok_or_else(|| CliError::usage("its `name` is not a text"))?;
            return self.add_vm_table(name, root.clone(), text, base);
        }

        let file = SiteFile::deserialize(toml::Deserializer::from(root.clone())).map_err(invalid)?;
        if let Some(name) = file.site {
            check_name("site", &name).map_err(CliError::invalid)?;
            if !self.site.name.is_empty() && self.site.name != name {
                return Err(CliError::usage(format!(
                    "it names the site {name}, and another file {}; apply them separately",
                    self.site.name
                )));
            }
            self.site.name = name;
        }

        for (name, ImageEntry { file, pools, notes }) in file.image {
            let file = if file.contains("://") { file } else { resolve(base, &file).to_string_lossy().into_owned() };
            insert(&mut self.site.images, "image", name, ImageResource { file, pools, notes })?;
        }
        for (name, VolumeEntry { size, pools }) in file.volume {
            insert(&mut self.site.volumes, "volume", name, VolumeResource { size_bytes: size.bytes, pools })?;
        }
        for (name, job) in file.backup_job {
            let job = job.into_settings(self.merge).map_err(|error| error.context(format!("backup job {name}")))?;
            insert(&mut self.site.backup_jobs, "backup job", name, job)?;
        }

        let vms = root.get_ref().get("vm").and_then(|vms| vms.get_ref().as_table());
        for (name, entry) in vms.into_iter().flatten() {
            let DeValue::Table(table) = entry.get_ref() else { continue };
            self.add_vm_table(name.get_ref(), Spanned::new(entry.span(), table.clone()), text, base)?;
        }
        Ok(())
    }

    /// Adds the VM that a table of `text` defines.
    fn add_vm_table(
        &mut self,
        name: &str,
        table: Spanned<DeTable<'_>>,
        text: &str,
        base: &Path,
    ) -> Result<(), CliError> {
        let invalid = |error| syntax_error(error, text);
        let extras = VmExtras::deserialize(toml::Deserializer::from(table.clone())).map_err(invalid)?;
        let span = table.span();
        let own: DeTable<'_> =
            table.into_inner().into_iter().filter(|(key, _)| !EXTRA_KEYS.contains(&key.get_ref().as_ref())).collect();
        let only = self.merge.then(|| own.keys().map(|key| key.get_ref().to_string()).collect());

        let settings = VmSpecFile::from_table(Spanned::new(span, own)).map_err(invalid)?;
        self.add_vm(name, VmResource { settings, only, ..VmResource::default() }, extras, base)
            .map_err(|error| error.context(format!("VM {name}")))
    }

    fn add_vm(&mut self, name: &str, mut vm: VmResource, extras: VmExtras, base: &Path) -> Result<(), CliError> {
        if vm.settings.name.take().is_some_and(|given| given != name) {
            return Err(CliError::usage("its `name` differs from its heading; remove the key"));
        }
        let dir = std::path::absolute(base.join(".")).map_err(CliError::invalid)?;
        spec_file::resolve_paths(&mut vm.settings, &dir)?;
        vm.cloud_init = extras.cloud_init_settings(base)?;
        if extras.from.is_none() && (vm.cloud_init.is_some() || !extras.pools.is_empty()) {
            return Err(CliError::usage("`pools` and the settings for cloud-init need an image; add `from`"));
        }

        vm.from = extras.from;
        vm.disk_bytes = extras.disk_size.map(|size| size.bytes);
        vm.pools = extras.pools;
        vm.no_cloud_init = extras.no_cloud_init;
        match extras.count {
            Some(count) => self.add_numbered_vms(name, &vm, count),
            None => insert(&mut self.site.vms, "VM", name.to_owned(), vm),
        }
    }

    /// Adds `count` copies of a VM, as `NAME-1`, `NAME-2` and so on.
    fn add_numbered_vms(&mut self, name: &str, vm: &VmResource, count: usize) -> Result<(), CliError> {
        if count > 1 && has_identity(vm) {
            return Err(CliError::usage(
                "VMs with a `count` cannot share volumes, addresses or a host name; define them one by one",
            ));
        }
        if count + self.site.vms.len() > VMS_MAX {
            return Err(CliError::usage(format!("its count is {count}, but a cluster has at most {VMS_MAX} VMs")));
        }

        let names: Vec<_> = (1..=count).map(|number| format!("{name}-{number}")).collect();
        for name in &names {
            insert(&mut self.site.vms, "VM", name.clone(), vm.clone())?;
        }
        self.groups.insert(name.to_owned(), names);
        Ok(())
    }

    /// Replaces the name of an entry with a `count` by its VMs, in affinity rules and backup jobs.
    fn finish(mut self) -> Site {
        let expand = |names: &mut Vec<String>, itself: &str| {
            let all =
                names.iter().flat_map(|name| self.groups.get(name).map_or(std::slice::from_ref(name), Vec::as_slice));
            *names = all.filter(|name| *name != itself).cloned().collect();
        };
        for (name, vm) in &mut self.site.vms {
            expand(&mut vm.settings.place.apart_from, name);
            expand(&mut vm.settings.place.together_with, name);
        }
        for vms in self.site.backup_jobs.values_mut().filter_map(|job| job.vms.as_mut()) {
            expand(&mut vms.names, "");
        }
        self.site
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Site, CliError> {
        let mut loader = Loader::default();
        loader.add(text, Path::new("/srv/site")).map(|()| loader.finish())
    }

    #[test]
    fn a_count_stands_for_numbered_vms_everywhere() {
        let text = "[vm.web]\ncount = 2\nfrom = 'debian'\nplace.apart-from = ['web']\n[backup-job.nightly]\nvms = \
                    ['web', 'db']\nschedule = '02:00'\n[image.debian]\nfile = 'debian.qcow2'";
        let site = parse(text).unwrap();
        assert_eq!(Vec::from_iter(site.vms.keys()), ["web-1", "web-2"]);
        assert_eq!(site.vms["web-1"].settings.place.apart_from, ["web-2"]);
        assert_eq!(site.backup_jobs["nightly"].vms.as_ref().unwrap().names, ["web-1", "web-2", "db"]);
        assert_eq!(site.images["debian"].file, "/srv/site/debian.qcow2");
    }

    #[test]
    fn mistakes_are_named_with_their_place() {
        for (text, expected) in [
            ("[vm.web]\nvcpus = 2\nmemmory = 512", "line 3"),
            ("[vm.web]\n\ndisk-size = 'large'", "line 3"),
            ("[vms.web]", "unknown field `vms`"),
            ("[vm.Web]", "starting with a letter"),
            ("[vm.web]\ncount = 2\n[vm.web-2]", "VM web-2 is defined twice"),
            ("[vm.web]\ncount = 2\nfrom = 'a'\nip = ['192.0.2.1/24']", "cannot share"),
            ("[vm.web]\ncount = 1000000000000", "at most 8192"),
        ] {
            let message = parse(text).unwrap_err().message;
            assert!(message.contains(expected), "{text}: {message}");
        }
    }
}
