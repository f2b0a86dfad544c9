//! Runs a creation beyond its request: as a job that a client can follow, or while the request waits.

use pollux_api::{ApiError, ImportExportJobView};
use pollux_image::ImageConvertProgress;
use tokio::sync::{oneshot, watch};

use super::{NewVolume, NewVolumeSource, PlannedVm};
use crate::{
    jobs::{ContentStream, TransferProgress},
    services::{CreationService, TransferService},
    storage::transfers::{durable_job::PendingJob, report_during},
};

/// The connection of a creation to its client. By default it has none.
#[derive(Default)]
pub(crate) struct CreationJob {
    reporter: Option<TransferProgress>,
    /// Delivers the request that has the streamed disks.
    pub(super) content: Option<oneshot::Receiver<ContentStream>>,
}

/// The facts about a job that are needed before it runs.
#[derive(Clone, Copy)]
pub(crate) struct JobOutline {
    total_bytes: u64,
    is_streamed: bool,
}

impl JobOutline {
    /// A job that reads this many bytes by itself.
    pub(super) const fn of_bytes(total_bytes: u64) -> Self {
        Self { total_bytes, is_streamed: false }
    }

    pub(crate) fn of(volumes: &[NewVolume]) -> Self {
        let mut streamed_bytes = None;
        let mut first_file_bytes = None;
        for volume in volumes {
            match &volume.source {
                NewVolumeSource::Stream { bytes } => *streamed_bytes.get_or_insert(0) += bytes,
                NewVolumeSource::File(file) if file.reports_progress => {
                    first_file_bytes.get_or_insert(file.bytes());
                }
                NewVolumeSource::File(_)
                | NewVolumeSource::Adopted(_)
                | NewVolumeSource::Blank
                | NewVolumeSource::Image(_)
                | NewVolumeSource::Seed(_) => {}
            }
        }
        // Streamed disks are counted together, and files one at a time.
        let total_bytes = streamed_bytes.or(first_file_bytes).unwrap_or_default();
        Self { total_bytes, is_streamed: streamed_bytes.is_some() }
    }
}

impl CreationJob {
    /// Changes the view that its client follows.
    pub(super) fn update(&self, change: impl FnOnce(&mut ImportExportJobView)) {
        if let Some(reporter) = &self.reporter {
            reporter.send_modify(change);
        }
    }

    /// The time of the request, which stays the same if the job starts over.
    pub(super) fn started(&self) -> u64 {
        self.reporter.as_ref().map_or(0, |reporter| reporter.borrow().started)
    }

    pub(crate) fn set_phase(&self, phase: &str) {
        self.update(|view| phase.clone_into(&mut view.phase));
    }

    /// The same job, without its stream.
    pub(crate) fn for_reports(&self) -> Self {
        Self { reporter: self.reporter.clone(), content: None }
    }

    /// Runs `work`, and shows its `progress` to the client. `writes` names the phase until the work begins to compare.
    pub(super) async fn report<T>(
        &self,
        progress: &watch::Sender<ImageConvertProgress>,
        writes: &'static str,
        work: impl Future<Output = T>,
    ) -> T {
        let work = Box::pin(work);
        match &self.reporter {
            Some(reporter) => report_during(reporter, progress, writes, work).await,
            None => work.await,
        }
    }
}

impl TransferService {
    /// Starts the job that creates a VM, unless the VM could not start on its node.
    pub(crate) async fn launch_vm(&self, job: PendingJob, plan: PlannedVm) -> Result<ImportExportJobView, ApiError> {
        self.vms.check_new_vm_startable(&plan.validated).await?;
        let outline = JobOutline::of(&plan.new.volumes);
        let plan = Box::new(plan);
        let create = move |service: Self, job| async move { service.creation.create_vm(*plan, job).await.map(drop) };
        self.launch_creation(job, outline, create).await
    }

    /// Records a job, and runs `work` in the background.
    pub(crate) async fn launch_creation<F: Future<Output = Result<(), ApiError>> + Send + 'static>(
        &self,
        job: PendingJob,
        outline: JobOutline,
        work: impl FnOnce(Self, CreationJob) -> F + Send + 'static,
    ) -> Result<ImportExportJobView, ApiError> {
        let (sender, content) = oneshot::channel();
        let run =
            move |service, reporter| work(service, CreationJob { reporter: Some(reporter), content: Some(content) });
        let view = self.launch(job, outline.total_bytes, run).await?;

        // The client sends the disks in a second request, which names the job by its number.
        if outline.is_streamed {
            self.content_streams.expect(view.id, sender);
        }
        Ok(view)
    }
}

impl CreationService {
    /// Runs `work` to its end even if the client leaves, and waits for it.
    pub(crate) async fn run_detached<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, ApiError>> + Send + 'static,
    ) -> Result<T, ApiError> {
        self.local.run_job(work, ApiError::unknown("the daemon is stopping").hint("see `pollux volume list`")).await
    }
}
