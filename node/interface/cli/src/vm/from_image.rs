//! `pollux vm create NAME --image FILE`: turns a cloud image into a VM that is ready for login.
//!
//! The VM gets one volume from the image and one with the cloud-init data. The daemon does all the work, whether or not
//! the CLI waits. If a step fails, it deletes what it created.

use std::{fs, io::Write as _, path::PathBuf};

use clap::Args;
use pollux_api::{
    ApiError, CreateVm, ErrorKind, IMPORT_BYTES_MAX_DEFAULT, ImageFormat, ImportExportJobView, ImportVm,
    NewVmImageSource, VmView, size::size,
};
use pollux_http::client::ApiClient;

use super::{
    cloud_init_seed::{self, CloudInitSeed},
    keys::{SshKeys, parse_keys},
    login_check,
};
use crate::{
    CliContext,
    exit::{CliError, CliExit},
    output::note,
    pool_selection,
    remote::upload_if_remote,
    suggest, text_file_encoding,
    volume::{absolute, follow, image_format},
};

/// Options for a VM from an image.
#[derive(Debug, Default, Args)]
pub(crate) struct VmFromImageArgs {
    /// Disk image on this node (raw, qcow2, VMDK, VHD, OVA), such as a distribution's cloud image. It becomes the first volume, with the VM's name.
    #[arg(long, value_name = "FILE", group = "medium", conflicts_with_all = ["kernel", "volumes"])]
    image: Option<PathBuf>,
    /// Installer ISO on this node, or a volume with one; repeat once for a driver ISO. The VM gets a screen and an
    /// empty volume named after it.
    #[arg(long = "iso", value_name = "FILE|VOLUME", group = "medium", conflicts_with = "kernel")]
    pub(super) isos: Vec<String>,
    /// Format of the image: raw, qcow2 or vmdk [default: detected from its content].
    #[arg(long, value_name = "FORMAT", value_parser = image_format, requires = "image")]
    format: Option<ImageFormat>,
    /// Size of that volume, if larger than the disk in the image. Most cloud images grow their file system to it at the first boot [default with --iso: 32G; with --windows too: 64G].
    #[arg(long, value_name = "SIZE", value_parser = size, requires = "medium")]
    pub(super) disk_size: Option<u64>,
    /// Pool for a replica of it; up to three [default: the pools with the most free space, on its own node and another]. `fast` means the pools of that name.
    #[arg(long = "pool", value_name = "NODE:POOL", requires = "medium")]
    pub(super) pools: Vec<String>,
    /// User data for cloud-init in the guest: a file that begins with `#cloud-config`, or a script.
    #[arg(long, value_name = "FILE", requires = "image")]
    cloud_init: Option<PathBuf>,
    /// Public key for logging in as the image's default user; repeatable.
    #[arg(long = "ssh-key", value_name = "FILE", requires = "image")]
    ssh_keys: Vec<PathBuf>,
    /// Host name of the guest [default: the VM's name].
    #[arg(long, value_name = "NAME", value_parser = cloud_init_seed::hostname, requires = "image")]
    hostname: Option<String>,
    /// Omit the cloud-init disk, for an image of an installed machine.
    #[arg(long, requires = "image", conflicts_with_all = ["cloud_init", "ssh_keys", "hostname"])]
    no_cloud_init: bool,
}

/// The image and the cloud-init disk of a new VM, checked as far as this program can.
pub(crate) struct VmFromImagePlan {
    image: NewVmImageSource,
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
        };
        Ok(Some(VmFromImagePlan { image, seed }))
    }

    /// The disk for cloud-init.
    fn seed(&self, name: &str, image: &PathBuf) -> Result<Vec<u8>, CliError> {
        let refused = |path: &PathBuf, why: CliError| why.context(path.display());
        let read = |path: &PathBuf| {
            fs::read(path).map_err(|error| refused(path, CliError::invalid(error).context("cannot be read")))
        };
        let user_data = match &self.cloud_init {
            Some(path) => cloud_init_seed::user_data(&read(path)?).map_err(|why| refused(path, why))?,
            None => String::new(),
        };
        let mut all = Vec::new();
        for path in &self.ssh_keys {
            let text = text_file_encoding::decode(&read(path)?).map_err(|why| refused(path, why))?;
            let SshKeys { usable, skipped } = parse_keys(&text).map_err(|why| refused(path, why))?;
            for (number, why) in skipped {
                note(&format!("{}: line {number} is skipped: {why}", path.display()));
            }
            all.extend(usable);
        }
        let instructions = self.cloud_init.as_ref().unwrap_or(image);
        if let Some(warning) =
            login_check::check(!all.is_empty(), &user_data).map_err(|why| refused(instructions, why))?
        {
            note(warning);
        }
        let instance = format!("{name}-{}", super::now_ms());
        let hostname = self.hostname.clone().unwrap_or_else(|| name.to_owned());
        CloudInitSeed { instance, hostname, keys: all, user_data }.disk()
    }
}

fn write_temp_file(bytes: &[u8]) -> std::io::Result<tempfile::NamedTempFile> {
    let mut file = tempfile::NamedTempFile::new_in(std::env::temp_dir().canonicalize()?)?;
    file.write_all(bytes).map(|()| file)
}

impl VmFromImagePlan {
    /// Asks the daemon to create the volumes and the VM, and waits for the result.
    pub(crate) async fn execute(mut self, context: &CliContext, vm: CreateVm) -> Result<VmView, CliError> {
        let (client, name) = (&context.client, vm.name.clone());
        if !self.image.pools.is_empty() {
            self.image.pools = pool_selection::select_pools(client, &self.image.pools).await?;
        }
        let seed = self.seed.as_deref().map(write_temp_file).transpose().map_err(|error| {
            CliError::new(CliExit::Internal, format!("cannot write the disk for cloud-init: {error}"))
        })?;
        let image = NewVmImageSource { path: upload_if_remote(client, self.image.path).await?, ..self.image };
        let mut request = ImportVm { vm, image, seed: None };
        if let Some(seed) = &seed {
            request.seed = Some(upload_if_remote(client, absolute(seed.path())?).await?);
        }
        let transfer = match client.import_vm(&request).await {
            Ok(transfer) => transfer,
            Err(error) => return Err(suggest_name(client, &request.vm, &request.image.pools, error).await),
        };
        // The daemon has opened it.
        drop(seed);
        wait_for_creation(client, &name, transfer).await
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
