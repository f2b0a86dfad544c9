//! Describes the layers of a disk to `qemu-img`, and serves their files to it.

use std::{
    fmt::Write as _,
    fs::File,
    io::{self, Write as _},
    os::fd::{AsRawFd as _, OwnedFd},
    process::Stdio,
};

use futures::future::join_all;
use pollux_disk::{BlockBackend, nbd::serve};
use rustix::fs::{MemfdFlags, memfd_create};
use serde_json::{Value, json};
use tokio::{net::UnixStream, sync::watch};
use tokio_util::sync::CancellationToken;

use super::probe::Layer;
use crate::{
    convert::{
        ImageConvertError, ImageConvertProgress, MeteredDisk, QemuImgPass, block_node, nbd_node, serve_options,
        socket_pair,
    },
    empty_qcow2,
    file_export_to_qemu_img::FileDisk,
    file_slice::FileSlice,
    header::{DiskImageFormat, SECTOR},
    qemu_img::{QemuImg, QemuImgError, QemuImgExit, QemuImgInput},
    vmdk_descriptor::{ExtentKind, NO_PARENT},
};

/// The formats that QEMU reads with a backing file.
const WITH_BACKING: [&str; 4] = ["qcow", "qcow2", "qed", "vmdk"];

/// The block nodes for one run of `qemu-img`.
#[derive(Default)]
pub(super) struct BlockNodes {
    top: Value,
    /// The other end of the first NBD connection, which the nodes name as descriptor 0.
    first_connection: Option<OwnedFd>,
    /// The other descriptors that the nodes name by number.
    inherited: Vec<OwnedFd>,
    /// Our end of each NBD connection, with the file behind it.
    served: Vec<(UnixStream, FileDisk)>,
}

impl BlockNodes {
    /// `layers` has the newest first.
    pub(super) async fn new(layers: &[Layer]) -> Result<Self, ImageConvertError> {
        let layers = layers.to_vec();
        // Each file may need a stand-in of up to 704 KiB.
        let building = pollux_panics::spawn_blocking(move || Self::build(&layers));
        building.await.map_err(ImageConvertError::io("describing the disk"))?
    }

    fn build(layers: &[Layer]) -> Result<Self, ImageConvertError> {
        let mut nodes = Self::default();
        let mut below = Value::Null;
        let mut below_size = None;
        for layer in layers.iter().rev() {
            let mut node = if layer.extents.is_empty() {
                json!({ "driver": layer.driver, "file": nodes.connect(&layer.file.data)? })
            } else {
                nodes.join_extents(layer)?
            };
            if WITH_BACKING.contains(&layer.driver) {
                node["backing"] = match below_size {
                    Some(size) if layer.extents.is_empty() => nodes.behind_file(below, size)?,
                    _ => below,
                };
            }
            below = node;
            below_size = layer.size;
        }
        Ok(Self { top: below, ..nodes })
    }

    /// Only the first `bytes` of the disk.
    pub(super) fn limited_to(self, bytes: u64) -> Self {
        Self { top: json!({ "driver": "raw", "size": bytes, "file": self.top }), ..self }
    }

    /// QEMU resolves the backing file's name in a header, unless the backing node has a file name of its own.
    fn behind_file(&mut self, backing: Value, size: u64) -> Result<Value, ImageConvertError> {
        let filename = self.memory_file(&empty_qcow2::qcow2(size.next_multiple_of(SECTOR)))?;
        let mut node =
            json!({ "driver": "qcow2", "file": { "driver": "file", "locking": "off", "filename": filename } });
        node["backing"] = backing;
        Ok(node)
    }

    /// QEMU opens an extent only by the path in the descriptor. So it gets a descriptor of our own, which names an
    /// empty qcow2 for each extent, and the real extent as the backing file of that.
    fn join_extents(&mut self, layer: &Layer) -> Result<Value, ImageConvertError> {
        let id = layer.content_id.unwrap_or_default();
        let parent_id = layer.parent.as_ref().and_then(|parent| parent.content_id).unwrap_or(NO_PARENT);
        let mut descriptor = format!("version=1\nCID={id:08x}\nparentCID={parent_id:08x}\ncreateType=\"vmfs\"\n");
        let mut extents = Vec::new();
        for (extent, file) in &layer.extents {
            let path = self.memory_file(&empty_qcow2::qcow2(file.bytes.next_multiple_of(SECTOR)))?;
            let sectors = extent.bytes / SECTOR;
            let _ = match extent.kind {
                ExtentKind::Flat(offset) => writeln!(descriptor, "RW {sectors} FLAT \"{path}\" {}", offset / SECTOR),
                ExtentKind::Sparse => writeln!(descriptor, "RW {sectors} SPARSE \"{path}\""),
                ExtentKind::SeSparse => writeln!(descriptor, "RW {sectors} SESPARSE \"{path}\""),
            };
            extents.push(json!({ "driver": "qcow2", "file": { "locking": "off" }, "backing": self.connect(file)? }));
        }
        let file = json!({ "driver": "file", "locking": "off", "filename": self.memory_file(descriptor.as_bytes())? });
        Ok(json!({ "driver": "vmdk", "file": file, "extents": extents }))
    }

    /// An NBD node for `file`.
    fn connect(&mut self, file: &FileSlice) -> Result<Value, ImageConvertError> {
        let (ours, theirs): (_, OwnedFd) = socket_pair()?;
        self.served.push((ours, FileDisk::new(file.clone())));
        if self.first_connection.is_none() {
            self.first_connection = Some(theirs);
            return Ok(nbd_node(0));
        }
        let node = nbd_node(theirs.as_raw_fd());
        self.inherited.push(theirs);
        Ok(node)
    }

    /// The path at which `qemu-img` finds these bytes.
    fn memory_file(&mut self, content: &[u8]) -> Result<String, ImageConvertError> {
        let create = || -> io::Result<File> {
            let mut file = File::from(memfd_create("pollux-vmdk", MemfdFlags::CLOEXEC)?);
            file.write_all(content)?;
            Ok(file)
        };
        let file = create().map_err(ImageConvertError::io("describing the disk"))?;
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        self.inherited.push(file.into());
        Ok(path)
    }

    /// The output of `qemu-img info`.
    pub(super) async fn inspect(mut self, tool: &QemuImg) -> Result<Vec<u8>, QemuImgError> {
        let source = format!("json:{}", self.top);
        let arguments = ["info", "--output=json", &source];
        let inspecting = tool.inspect(&arguments, self.take_input());
        self.serve_during(inspecting, &CancellationToken::new(), &watch::Sender::default()).await
    }

    /// Writes the disk's data to `target`, or compares it with that. `progress` counts the bytes read from its files.
    pub(super) async fn run(
        mut self,
        tool: &QemuImg,
        pass: QemuImgPass,
        target: &mut impl BlockBackend,
        progress: &watch::Sender<ImageConvertProgress>,
    ) -> Result<QemuImgExit, ImageConvertError> {
        let (ours, theirs) = socket_pair()?;
        let source = format!("json:{}", self.top);
        let output = block_node(DiskImageFormat::Raw, 1);
        let mut arguments = pass.arguments(DiskImageFormat::Raw);
        arguments.extend([source.as_str(), &output]);

        let stop = CancellationToken::new();
        let options = serve_options(pass == QemuImgPass::Compare);
        let running = tool.run(tool.limits, &arguments, self.take_input(), theirs);
        let (exit, _) = tokio::join!(self.serve_during(running, &stop, progress), serve(ours, target, &options, &stop));
        Ok(exit?)
    }

    fn take_input(&mut self) -> QemuImgInput {
        let first = self.first_connection.take().map_or_else(Stdio::null, Stdio::from);
        QemuImgInput { first, others: std::mem::take(&mut self.inherited) }
    }

    /// Serves the files until `work` ends, which cancels `stop`.
    async fn serve_during<T>(
        self,
        work: impl Future<Output = T>,
        stop: &CancellationToken,
        progress: &watch::Sender<ImageConvertProgress>,
    ) -> T {
        let options = &serve_options(true);
        let mut serving = Vec::new();
        for (socket, mut file) in self.served {
            serving.push(async move {
                let mut metered = MeteredDisk::counting_reads(&mut file, progress);
                serve(socket, &mut metered, options, stop).await
            });
        }
        let working = async {
            let _guard = stop.drop_guard_ref();
            work.await
        };
        let (output, _) = tokio::join!(working, join_all(serving));
        output
    }
}
