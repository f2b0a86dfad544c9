//! `pollux vm create NAME --image FILE`: turns a cloud image into a VM that is ready for login.
//!
//! The VM gets one volume from the image and one with the cloud-init data. The daemon does all the work, whether or not
//! the CLI waits, unless the CLI has to send [a disk of several files](crate::disk_file). If a step fails, the daemon
//! deletes what it created.

use std::{
    io::Write as _,
    path::{Path, PathBuf},
};

use clap::Args;
use pollux_api::{
    ApiError, CloudInit, CreateNic, CreateVm, ErrorKind, IMPORT_BYTES_MAX_DEFAULT, ImageFormat, ImageKind,
    ImportExportJobView, ImportVm, NewVmImageSource, PartialVm, VmFromImage, VmView, size::size,
};
use pollux_cloud_init::seed::CloudInitSeed;
use pollux_http::client::ApiClient;

use super::{cloud_init_seed, login_check};
use crate::{
    CliContext,
    disk_file::PreparedDisk,
    exit::{CliError, CliExit},
    output::note,
    polling::unless_interrupted,
    remote::upload_if_remote,
    suggest,
    volume::{absolute, follow, image_format, send_and_follow},
};

/// Options for a VM from an image.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct VmFromImageArgs {
    /// Disk image on this node (in a format of `volume import`), such as a distribution's cloud image. It becomes the
    /// first volume, with the VM's name.
    #[arg(long, value_name = "FILE", groups = ["medium", "system"], conflicts_with_all = ["kernel", "volumes"])]
    image: Option<PathBuf>,
    /// An image of the cluster (`pollux image list`). The VM gets clones of its disks, and the settings of a template.
    #[arg(long, value_name = "IMAGE", groups = ["medium", "system"])]
    pub(super) from: Option<String>,
    /// Addresses of the next NIC, for cloud-init: dhcp, or 192.0.2.20/24,gw=192.0.2.1,dns=192.0.2.53 [default: DHCP on
    /// the first]. The NIC declares them to its guard.
    #[arg(long = "ip", value_name = "ADDRESSES", requires = "from", conflicts_with = "no_cloud_init")]
    addresses: Vec<String>,
    /// Installer ISO on this node, or a volume with one; repeat once for a driver ISO. The VM gets a screen and an
    /// empty volume named after it.
    #[arg(long = "iso", value_name = "FILE|VOLUME", group = "medium", conflicts_with = "kernel")]
    pub(super) isos: Vec<String>,
    /// Format of the image: raw, qcow2 or vmdk [default: detected from its content].
    #[arg(long, value_name = "FORMAT", value_parser = image_format, requires = "image")]
    format: Option<ImageFormat>,
    /// Size of that volume, if larger than the disk in the image. Most cloud images grow their file system to it at the
    /// first boot [default with --iso: 32G; with --windows too: 64G].
    #[arg(long, value_name = "SIZE", value_parser = size, requires = "medium")]
    pub(super) disk_size: Option<u64>,
    /// Pool for a replica of it; up to three [default: the pools with the most free space, on its own node and
    /// another]. `fast` means the pools of that name.
    #[arg(long = "pool", value_name = "NODE:POOL", requires = "medium")]
    pub(super) pools: Vec<String>,
    /// User data for cloud-init in the guest: a file that begins with `#cloud-config`, or a script.
    #[arg(long, value_name = "FILE", requires = "system")]
    cloud_init: Option<PathBuf>,
    /// Public key for logging in as the image's default user; repeatable.
    #[arg(long = "ssh-key", value_name = "FILE", requires = "system")]
    ssh_keys: Vec<PathBuf>,
    /// Host name of the guest [default: the VM's name].
    #[arg(long, value_name = "NAME", value_parser = cloud_init_seed::hostname, requires = "system")]
    hostname: Option<String>,
    /// Omit the cloud-init disk, for an image of an installed machine.
    #[arg(long, requires = "system", conflicts_with_all = ["cloud_init", "ssh_keys", "hostname"])]
    no_cloud_init: bool,
}

/// The image and the cloud-init disk of a new VM, checked as far as this program can.
pub(crate) struct VmFromImagePlan {
    pub(super) image: NewVmImageSource,
    seed: Option<Vec<u8>>,
}

impl VmFromImageArgs {
    /// The plan for the VM `name`, if an image was given.
    pub(crate) fn plan(&self, name: &str) -> Result<Option<VmFromImagePlan>, CliError> {
        let Some(image) = &self.image else { return Ok(None) };
        let seed = if self.no_cloud_init { None } else { Some(self.seed(name, image)?) };
        let image = NewVmImageSource {
            path: absolute(image)?,
            format: self.format,
            pools: self.pools.clone(),
            size_bytes: self.disk_size,
            bytes_max: IMPORT_BYTES_MAX_DEFAULT,
            streamed_bytes: None,
        };
        Ok(Some(VmFromImagePlan { image, seed }))
    }

    /// The disk for cloud-init.
    fn seed(&self, name: &str, image: &Path) -> Result<Vec<u8>, CliError> {
        let CloudInit { hostname, ssh_keys: keys, user_data, .. } = self.cloud_init(Some(image))?;
        let instance = format!("{name}-{}", super::now_ms());
        let hostname = hostname.unwrap_or_else(|| name.to_owned());
        CloudInitSeed { instance, hostname, keys, user_data, network: None }.disk().map_err(CliError::invalid)
    }

    /// The settings for cloud-init. Nobody could log in to a `cloud_image` unless they allow it.
    fn cloud_init(&self, cloud_image: Option<&Path>) -> Result<CloudInit, CliError> {
        let user_data = match &self.cloud_init {
            Some(path) => cloud_init_seed::read_user_data(path)?,
            None => String::new(),
        };
        let mut ssh_keys = Vec::new();
        for path in &self.ssh_keys {
            ssh_keys.extend(cloud_init_seed::read_keys(path)?);
        }

        if let Some(image) = cloud_image {
            let file = self.cloud_init.as_deref().unwrap_or(image);
            let checked = login_check::check(!ssh_keys.is_empty(), &user_data);
            if let Some(warning) = checked.map_err(|why| why.context(file.display()))? {
                note(warning);
            }
        }
        Ok(CloudInit { hostname: self.hostname.clone(), ssh_keys, user_data, addresses: self.addresses.clone() })
    }

    /// The request for a VM from an image of the cluster. `mtu` applies to the NICs that it inherits.
    pub(super) async fn clone_request(
        &self,
        client: &ApiClient,
        image: &str,
        mut vm: PartialVm,
        mtu: Option<u32>,
    ) -> Result<VmFromImage, CliError> {
        let image = client.image(image).await?;
        if let Some(mtu) = mtu
            && vm.settings.nics.is_none()
        {
            vm.settings.nics = Some(inherited_nics(image.template.as_ref(), mtu)?);
        }
        vm.adapt_to_older_daemons(&image);
        let is_cloud_image = image.kind == ImageKind::Disk && !self.no_cloud_init;
        let settings = self.cloud_init(is_cloud_image.then_some(Path::new(&image.name)))?;
        let is_wanted = !self.no_cloud_init && (image.expects_cloud_init() || settings != CloudInit::default());
        let pools = self.pools.clone();
        Ok(VmFromImage { vm, disk_bytes: self.disk_size, pools, cloud_init: is_wanted.then_some(settings) })
    }
}

/// The NICs of `template` with another MTU. A request has no MTU of its own, so it must repeat them.
fn inherited_nics(template: Option<&CreateVm>, mtu: u32) -> Result<Vec<CreateNic>, CliError> {
    let mut nics = template.map(|template| template.nics.clone()).unwrap_or_default();
    let Some(first) = nics.first() else { return Err(mtu_without_nic(mtu)) };
    // The daemon gives the model of the first NIC to each requested NIC that names none.
    let needs_models = first.model.is_some();
    for nic in &mut nics {
        nic.mtu = Some(mtu);
        if needs_models {
            nic.model.get_or_insert_default();
        }
    }
    Ok(nics)
}

pub(super) fn mtu_without_nic(mtu: u32) -> CliError {
    CliError::usage(format!("--mtu {mtu} needs a NIC, but the VM has none")).hint("add one with --nic BRIDGE")
}

fn write_temp_file(bytes: &[u8]) -> std::io::Result<tempfile::NamedTempFile> {
    let mut file = tempfile::NamedTempFile::new_in(std::env::temp_dir().canonicalize()?)?;
    file.write_all(bytes)?;
    Ok(file)
}

impl VmFromImagePlan {
    /// Asks the daemon to create the volumes and the VM, and waits for the result.
    pub(crate) async fn execute(self, context: &CliContext, vm: CreateVm) -> Result<VmView, CliError> {
        let client = &context.client;
        let name = vm.name.clone();

        let file = Box::pin(PreparedDisk::prepare(client, self.image.path, self.image.format)).await?;
        let image = NewVmImageSource { streamed_bytes: file.streamed_bytes(), path: file.path, ..self.image };
        let starting = start_import(client, ImportVm { vm, image, seed: None }, self.seed.as_deref());
        let interrupted = || {
            CliError::new(CliExit::Interrupted, format!("interrupted; the creation of VM {name} may have begun"))
                .hint("see `pollux vm list`; if it fails, nothing is left of the VM")
        };
        // By default, Ctrl-C would end the process before it deletes the file with the user's data.
        let transfer = unless_interrupted(Box::pin(starting), interrupted).await?;
        if file.streamed.is_none() {
            return wait_for_creation(client, &name, transfer).await;
        }
        Box::pin(send_and_follow(client, transfer, &[file.streamed])).await?;
        Ok(client.vm(&name).await?)
    }
}

/// Sends the request with the cloud-init disk `seed`, which is in a temporary file until the daemon has opened it.
async fn start_import(
    client: &ApiClient,
    mut request: ImportVm,
    seed: Option<&[u8]>,
) -> Result<ImportExportJobView, CliError> {
    let seed_file = seed
        .map(write_temp_file)
        .transpose()
        .map_err(|error| CliError::new(CliExit::Internal, format!("cannot write the disk for cloud-init: {error}")))?;
    if let Some(file) = &seed_file {
        request.seed = Some(upload_if_remote(client, absolute(file.path())?).await?);
    }
    match client.import_vm(&request).await {
        Ok(transfer) => Ok(transfer),
        Err(error) => Err(suggest_name(client, &request.vm, &request.image.pools, error).await),
    }
}

/// Waits until a VM and its volumes are created.
pub(super) async fn wait_for_creation(
    client: &ApiClient,
    name: &str,
    transfer: ImportExportJobView,
) -> Result<VmView, CliError> {
    let Some(error) = follow(client, transfer).await?.error else { return Ok(client.vm(name).await?) };
    // The VM may exist without its protection, or the outcome is unknown.
    if error.kind == ErrorKind::Unknown || client.vm(name).await.is_ok() {
        return Err(error.into());
    }
    Err(CliError::wrap(CliExit::Failed, format!("VM {name} was not created, and nothing was left behind"), error))
}

/// Suggests a name for the node or the pool that does not exist. The lists of names tell which of the two it is.
pub(super) async fn suggest_name(client: &ApiClient, vm: &CreateVm, pools: &[String], error: ApiError) -> CliError {
    match &vm.node {
        Some(node) if error.kind == ErrorKind::NotFound && client.node(node).await.is_err() => {
            suggest::for_node(client, node, error).await
        }
        Some(_) | None => suggest::for_pools(client, pools, error).await,
    }
}
