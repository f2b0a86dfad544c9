//! `pollux vm create NAME --image FILE`: from a distribution's image to a VM that somebody can log in to, in one go.
//!
//! The image becomes one volume, the data for cloud-init another, and the VM gets both. The daemon does all of it, whether or not this program
//! waits. If a step fails, it deletes what it has made.

use std::{fs, io::Write as _, path::PathBuf};

use clap::Args;
use pollux_api::{
    ApiError, CreateVm, ErrorKind, IMPORT_BYTES_MAX_DEFAULT, ImageFormat, ImportVm, TransferView, VmImage, VmView,
    size::size,
};
use pollux_http::client::Client;

use super::{
    super::{
        Context,
        afar::for_daemon,
        choosing,
        exit::{Exit, Failure},
        output::note,
        suggest, text,
        volume::{absolute, follow, image_format},
    },
    keys::{Keys, keys},
    login,
    seed::{self, Seed},
};

/// Options for a VM from an image.
#[derive(Debug, Default, Args)]
pub(crate) struct First {
    /// Disk image on this node (raw, qcow2, VMDK, VHD, OVA), such as a distribution's cloud image. It becomes the first volume, with the VM's name.
    #[arg(long, value_name = "FILE", group = "medium", conflicts_with_all = ["kernel", "volumes"])]
    image: Option<PathBuf>,
    /// ISO image of an installer on this node, or a volume with one; twice for a disc with drivers. The VM gets a screen, and an empty volume with
    /// its name.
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
    #[arg(long, value_name = "NAME", value_parser = seed::hostname, requires = "image")]
    hostname: Option<String>,
    /// Give it no disk for cloud-init: the image is that of an installed machine.
    #[arg(long, requires = "image", conflicts_with_all = ["cloud_init", "ssh_keys", "hostname"])]
    no_cloud_init: bool,
}

/// The image and the cloud-init disk of a new VM, checked as far as this program can.
pub(crate) struct Plan {
    image: VmImage,
    seed: Option<Vec<u8>>,
}

impl First {
    /// The plan for the VM `name`, if an image was given.
    pub(crate) fn plan(&self, name: &str) -> Result<Option<Plan>, Failure> {
        let Some(image) = &self.image else { return Ok(None) };
        let seed = if self.no_cloud_init { None } else { Some(self.seed(name, image)?) };
        let image = VmImage {
            path: absolute(image)?,
            format: self.format,
            pools: self.pools.clone(),
            size_bytes: self.disk_size,
            bytes_max: IMPORT_BYTES_MAX_DEFAULT,
        };
        Ok(Some(Plan { image, seed }))
    }

    /// The disk for cloud-init.
    fn seed(&self, name: &str, image: &PathBuf) -> Result<Vec<u8>, Failure> {
        let refused = |path: &PathBuf, why: Failure| why.context(path.display());
        let read = |path: &PathBuf| {
            fs::read(path).map_err(|error| refused(path, Failure::invalid(error).context("cannot be read")))
        };
        let user_data = match &self.cloud_init {
            Some(path) => seed::user_data(&read(path)?).map_err(|why| refused(path, why))?,
            None => String::new(),
        };
        let mut all = Vec::new();
        for path in &self.ssh_keys {
            let text = text::decode(&read(path)?).map_err(|why| refused(path, why))?;
            let Keys { usable, left_out } = keys(&text).map_err(|why| refused(path, why))?;
            for (number, why) in left_out {
                note(&format!("{}: line {number} is left out: {why}", path.display()));
            }
            all.extend(usable);
        }
        let instructions = self.cloud_init.as_ref().unwrap_or(image);
        if let Some(remark) = login::check(!all.is_empty(), &user_data).map_err(|why| refused(instructions, why))? {
            note(remark);
        }
        let instance = format!("{name}-{}", super::now_ms());
        let hostname = self.hostname.clone().unwrap_or_else(|| name.to_owned());
        Seed { instance, hostname, keys: all, user_data }.disk()
    }
}

fn in_a_file(bytes: &[u8]) -> std::io::Result<tempfile::NamedTempFile> {
    let mut file = tempfile::NamedTempFile::new_in(std::env::temp_dir().canonicalize()?)?;
    file.write_all(bytes).map(|()| file)
}

impl Plan {
    /// Has the daemon make the volumes and the VM, and follows that to its end.
    pub(crate) async fn carry_out(mut self, context: &Context, vm: CreateVm) -> Result<VmView, Failure> {
        let (client, name) = (&context.client, vm.name.clone());
        if !self.image.pools.is_empty() {
            self.image.pools = choosing::places(client, &self.image.pools).await?;
        }
        let seed =
            self.seed.as_deref().map(in_a_file).transpose().map_err(|error| {
                Failure::new(Exit::Internal, format!("cannot write the disk for cloud-init: {error}"))
            })?;
        let image = VmImage { path: for_daemon(client, self.image.path).await?, ..self.image };
        let mut request = ImportVm { vm, image, seed: None };
        if let Some(seed) = &seed {
            request.seed = Some(for_daemon(client, absolute(seed.path())?).await?);
        }
        let begun = match client.import_vm(&request).await {
            Ok(begun) => begun,
            Err(error) => return Err(wrong_name(client, &request.vm, &request.image.pools, error).await),
        };
        // The daemon has opened it.
        drop(seed);
        created(client, &name, begun).await
    }
}

/// Follows the making of a VM and its volumes to its end.
pub(super) async fn created(client: &Client, name: &str, begun: TransferView) -> Result<VmView, Failure> {
    let Some(error) = follow(client, begun).await?.error else { return Ok(client.vm(name).await?) };
    // It may be there without its protection, or nobody knows.
    if error.kind == ErrorKind::Unknown || client.vm(name).await.is_ok() {
        return Err(error.into());
    }
    Err(Failure::wrap(Exit::Failed, format!("VM {name} was not created, and nothing is left of it"), error))
}

/// Suggests a name for the node or the pool that does not exist. The lists of names tell which of the two it is.
pub(super) async fn wrong_name(client: &Client, vm: &CreateVm, pools: &[String], error: ApiError) -> Failure {
    match &vm.node {
        Some(node) if error.kind == ErrorKind::NotFound && client.node(node).await.is_err() => {
            suggest::for_node(client, node, error).await
        }
        Some(_) | None => suggest::for_pools(client, pools, error).await,
    }
}
