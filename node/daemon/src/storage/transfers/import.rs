//! Imports of an image into a new volume.
//!
//! ```text
//!   look at the file -> follow its tables -> create the volume -> its replicas are made -> hold it -> copy -> compare
//!     -> apply the changes since -> compare with their digest -> release it
//! ```

use std::{path::PathBuf, sync::Arc};

use pollux_api::{ApiError, ErrorCode, ImageFormat, ImportVolume, PoolState, TransferKind, TransferView};
use pollux_http::Storage as _;
use pollux_http::caller::carry;
use pollux_image::{Changes, Complete, Format, Inspected, Progress, Source};
use pollux_state::{
    ClusterState, Command, Outcome,
    id::{PoolId, VolumeId},
    limits::{SECTOR_BYTES, VOLUME_BYTES},
    spec::{check_name, check_size},
    volume::Purpose,
};
use tokio::sync::watch;

use super::{
    super::{forget, pool_named, pools, until_made},
    APPLYING, COPYING, absolute, blocking, end, not_converted,
    note::Note,
    told,
};
use crate::{
    api::{Api, hold_failed, may_name_files, proposal, put, reaches_hosts, refused},
    daemon::Daemon,
    jobs::Teller,
};

/// Time for the creation of replicas, in milliseconds.
const MADE_MS_MAX: u64 = 60_000;
/// Most files with changes in one import: a year of days.
const CHANGES_MAX: usize = 366;
/// Share of the free space in the fullest pool that an import may take, in percent.
const FREE_PERCENT: u64 = 90;

/// An image that can become a new volume, as far as that is known before all of it is read.
pub(super) struct Prepared {
    name: String,
    size: u64,
    pools: Vec<PoolId>,
    /// The same pools, as people write them.
    places: Vec<String>,
    image: Inspected,
    changes: Vec<Changes>,
    /// The paths of all these files, as the request has them.
    paths: Vec<String>,
}

impl Prepared {
    /// Approximate number of bytes to read.
    pub(super) fn file_bytes(&self) -> u64 {
        self.changes.iter().map(Changes::file_bytes).fold(self.image.file_bytes(), u64::saturating_add)
    }

    /// The command that creates the volume.
    pub(super) fn create(&self) -> Command {
        Command::CreateVolume { name: self.name.clone(), size: self.size, pools: self.pools.clone() }
    }
}

impl Api {
    pub(in crate::storage) async fn import(&self, name: &str, request: ImportVolume) -> Result<TransferView, ApiError> {
        let prepared = self.prepare(&*self.state().await, name, &request).await?;
        let now = self.0.wall.now();
        let teller = self.0.transfers.begin(TransferKind::Import, name, &request.path, prepared.file_bytes(), now)?;
        let view = teller.borrow().clone();
        let api = Self(Arc::clone(&self.0));
        self.worker()?.work(carry(async move { end(&teller, api.read_in(prepared, None, &teller).await) }));
        Ok(view)
    }

    /// Checks an image, and that there can be a volume for it.
    pub(super) async fn prepare(
        &self,
        state: &ClusterState,
        name: &str,
        request: &ImportVolume,
    ) -> Result<Prepared, ApiError> {
        reaches_hosts(&self.0, "write to a volume")?;
        check_name("volume", name).map_err(|refusal| refused(&refusal))?;
        if state.volumes.values().any(|volume| volume.name == name) {
            return Err(ApiError::new(ErrorCode::AlreadyExists, format!("there is a volume {name} already"))
                .volume(name)
                .todo("an import creates a new volume; choose another name, or delete the old volume first"));
        }
        let pools = request.pools.iter().map(|place| pool_named(state, place).map(|pool| pool.id));
        let pools = pools.collect::<Result<Vec<PoolId>, ApiError>>()?;
        let image = self.inspected(request).await?;
        let changes = changes(&self.0, request).await?;
        let paths = [&request.path].into_iter().chain(&request.changes).cloned().collect();
        let size = size(request, changes.iter().map(Changes::size).fold(image.size(), u64::max))?;
        pools::check_size(&self.0, &pools, size).await?;
        self.room_in(&request.pools).await?;
        Ok(Prepared { name: name.to_owned(), size, pools, places: request.pools.clone(), image, changes, paths })
    }

    /// Creates and fills a volume, if the image is complete. What is made is written down in `note` before, if there is one.
    pub(super) async fn read_in(
        &self,
        prepared: Prepared,
        note: Option<&mut Note>,
        teller: &Teller,
    ) -> Result<(), ApiError> {
        let create = prepared.create();
        let Prepared { places, image, changes, paths, .. } = prepared;
        let _uploads = self.0.uploads.take(&paths);
        let image = image.complete().await.map_err(|error| not_converted(&error))?;
        let volume = self.new_volume(create, note).await?;
        let filled = self.fill(volume, &image, &changes, &places, teller).await;
        if filled.is_err() {
            forget(&self.0, &[volume]).await;
        }
        filled
    }

    /// Creates a volume, and writes it down in `note` before, if there is one.
    pub(super) async fn new_volume(&self, create: Command, note: Option<&mut Note>) -> Result<VolumeId, ApiError> {
        let proposal = proposal(&self.0, self.0.minter().mint(), create);
        if let (Some(note), Command::CreateVolume { name, .. }) = (note, &proposal.command) {
            note.add(name, proposal.at).await?;
        }
        let (outcome, index) = put(&self.0, proposal).await?;
        self.caught_up(index).await;
        let Outcome::VolumeCreated(volume) = outcome else {
            return Err(ApiError::internal(format!("unexpected answer to a new volume: {outcome:?}")));
        };
        Ok(volume)
    }

    async fn fill(
        &self,
        volume: VolumeId,
        image: &Complete,
        changes: &[Changes],
        places: &[String],
        teller: &Teller,
    ) -> Result<(), ApiError> {
        made(&self.0, volume).await?;
        let volumes = self.0.volumes().ok_or_else(|| ApiError::internal("the daemon has no volumes"))?;
        let mut held = volumes.hold(volume, Purpose::Import).await.map_err(hold_failed)?;
        let filled = self.copy_in(held.disk(), image, changes, places, teller).await;
        let released = held.release(filled.is_ok()).await.map_err(hold_failed);
        filled.and(released)
    }

    async fn copy_in(
        &self,
        disk: &mut pollux_volume::Volume,
        image: &Complete,
        changes: &[Changes],
        places: &[String],
        teller: &Teller,
    ) -> Result<(), ApiError> {
        let progress = watch::Sender::new(Progress::default());
        let room = self.room_in(places).await?;
        let importing = pollux_image::import(&self.0.image_tool, image, disk, room, &progress);
        told(teller, &progress, COPYING, importing).await.map_err(|error| not_converted(&error))?;
        if changes.is_empty() {
            return Ok(());
        }
        progress.send_modify(|now| now.comparing = false);
        for file in changes {
            let applying = pollux_image::apply(file, disk, self.room_in(places).await?, &progress);
            told(teller, &progress, APPLYING, applying).await.map_err(|error| not_converted(&error))?;
        }
        let comparing = pollux_image::is_result(disk, changes, &progress);
        told(teller, &progress, APPLYING, comparing).await.map_err(|error| not_converted(&error))
    }

    async fn inspected(&self, request: &ImportVolume) -> Result<Inspected, ApiError> {
        let path = file(&self.0, &request.path)?;
        let format = request.format;
        let source = blocking(move || match format {
            None => Source::open(&path, None),
            Some(ImageFormat::Raw) => Source::open(&path, Some(Format::Raw)),
            Some(ImageFormat::Qcow2) => Source::open(&path, Some(Format::Qcow2)),
            Some(ImageFormat::Vmdk) => Source::open(&path, Some(Format::Vmdk)),
            Some(ImageFormat::Iso) => Source::open_disc(&path),
        })
        .await?;
        let source = source.map_err(|error| not_converted(&error.into()))?;
        Inspected::inspect(&self.0.image_tool, source, request.bytes_max).await.map_err(|error| not_converted(&error))
    }

    /// The number of bytes that may be written into each of these pools.
    async fn room_in(&self, places: &[String]) -> Result<u64, ApiError> {
        let pools = self.pools().await?;
        let mut room = u64::MAX;
        for place in places {
            let pool = pools.iter().find(|pool| pool.place == *place);
            let free = pool.filter(|pool| pool.state == PoolState::Ready).and_then(|pool| pool.free_bytes);
            let free = free.ok_or_else(|| {
                let why =
                    pool.and_then(|pool| pool.why.clone()).unwrap_or_else(|| "it does not exist any more".to_owned());
                ApiError::new(ErrorCode::PoolUnavailable, format!("pool {place} cannot be used now: {why}"))
                    .pool(place)
                    .todo("see `pollux pool list`")
            })?;
            room = room.min(free / 100 * FREE_PERCENT);
        }
        Ok(room)
    }
}

/// The file that a request names: an upload, or one of this host.
fn file(daemon: &Daemon, path: &String) -> Result<PathBuf, ApiError> {
    daemon.uploads.file_of(path).unwrap_or_else(|| may_name_files([path]).and(absolute(path)).map(PathBuf::from))
}

/// The size of the volume that an image goes into.
fn size(request: &ImportVolume, image: u64) -> Result<u64, ApiError> {
    if let Some(wished) = request.size_bytes.filter(|wished| *wished < image) {
        return Err(ApiError::invalid(format!(
            "the disk in the image has {image} bytes, more than the {wished} of --size"
        )));
    }
    let size = request.size_bytes.unwrap_or(image);
    let size = size.checked_next_multiple_of(SECTOR_BYTES).unwrap_or(size).max(*VOLUME_BYTES.start());
    check_size(size).map(|()| size).map_err(|refusal| refused(&refusal))
}

/// Opens the files with changes, and checks that each follows the one before it.
async fn changes(daemon: &Daemon, request: &ImportVolume) -> Result<Vec<Changes>, ApiError> {
    if request.changes.len() > CHANGES_MAX {
        let why = format!("{} files with changes are more than the {CHANGES_MAX} of one import", request.changes.len());
        return Err(ApiError::invalid(why).todo("`qemu-img convert` makes one image of several"));
    }
    let paths = request.changes.iter().map(|path| file(daemon, path)).collect::<Result<Vec<_>, _>>()?;
    let opened = blocking(move || paths.iter().map(|path| Changes::open(path)).collect::<Result<Vec<_>, _>>());
    let opened = opened.await?.map_err(|error| not_converted(&error.into()))?;
    for (at, pair) in opened.windows(2).enumerate() {
        if let [earlier, later] = pair
            && !later.follows(earlier)
        {
            let (first, second) = (&request.changes[at], &request.changes[at + 1]);
            let why = format!("{second} does not follow {first}: it holds what changed since {}", later.since());
            return Err(ApiError::new(ErrorCode::InvalidImage, why).todo("give all files with changes, oldest first"));
        }
    }
    if let Some(larger) = opened.iter().find(|changes| changes.size() > request.bytes_max) {
        let why = format!("the disk has {} bytes, more than the {} of --max-size", larger.size(), request.bytes_max);
        return Err(ApiError::new(ErrorCode::InvalidImage, why).todo("raise --max-size"));
    }
    Ok(opened)
}

/// Waits until all replicas of a new volume are there, or one cannot be made: an import takes too long to hope for that.
async fn made(daemon: &Daemon, volume: VolumeId) -> Result<(), ApiError> {
    let state = until_made(daemon, &[volume], MADE_MS_MAX).await;
    let Some(it) = state.volumes.get(&volume) else {
        return Err(ApiError::new(
            ErrorCode::ConcurrentModification,
            "another user deleted the volume in the meantime",
        ));
    };
    if let Some((pool, why)) = it.replicas.values().find_map(|replica| Some((replica.pool, replica.failed.as_ref()?))) {
        return Err(ApiError::new(
            ErrorCode::StorageFailed,
            format!("its replica in {} cannot be created: {why}", state.place_of(pool)),
        )
        .volume(&it.name)
        .pool(state.place_of(pool)));
    }
    if it.unmade().next().is_some() {
        let why = format!("its replicas were not created within {} s", MADE_MS_MAX / 1000);
        return Err(ApiError::new(ErrorCode::Timeout, why)
            .volume(&it.name)
            .todo("check with `pollux node list` that their nodes are alive"));
    }
    Ok(())
}
