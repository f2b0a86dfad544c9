//! Changes to an existing volume: its name, settings and authoritative replica.

use pollux_api::{AcceptStaleReplicaRequest, ApiError, RenameVolume, SetVolume, VolumeView};
use pollux_state::{Command, VolumeCommand, annotations::AnnotationChange, id::Generation};

use crate::{
    services::VolumeService,
    storage::{find_replica, find_volume},
    vms::spec_conversions::tags_from_api,
};

impl VolumeService {
    pub(crate) async fn accept_replica(
        &self,
        name: &str,
        request: AcceptStaleReplicaRequest,
    ) -> Result<VolumeView, ApiError> {
        let state = self.cluster.current_state().await;
        let volume = find_volume(&state, name)?;
        let replica = find_replica(&state, volume, &request.from)?;

        // Continuing with a stale replica loses writes. The log accepts that only for the generation and the version of
        // the in-sync set that the operator saw.
        let AcceptStaleReplicaRequest { operator, generation, version, .. } = request;
        let expect = Generation(generation);
        let command = VolumeCommand::ForceStaleReplica { volume: volume.id, replica, expect, version, operator };
        self.cluster.propose(command.into()).await?;
        self.volume(name).await
    }

    pub(crate) async fn set_volume(&self, name: &str, request: SetVolume) -> Result<VolumeView, ApiError> {
        let state = self.cluster.current_state().await;
        let volume = find_volume(&state, name)?;

        let mut commands: Vec<Command> = Vec::new();
        if let Some(wanted) = request.replicas {
            commands.push(self.healing.replica_count_command(&state, volume, wanted).await?);
        }
        if let Some(serial) = request.serial {
            commands.push(VolumeCommand::SetSerial { volume: volume.id, serial }.into());
        }
        let change = AnnotationChange {
            tags: request.tags.as_deref().map(tags_from_api),
            managed_by: request.managed_by,
            ..AnnotationChange::default()
        };
        if change != AnnotationChange::default() {
            commands.push(VolumeCommand::AnnotateVolume { volume: volume.id, change }.into());
        }
        if commands.is_empty() {
            return Err(ApiError::invalid("the request changes nothing")
                .volume(name)
                .hint("give `serial`, `replicas` or `tags`"));
        }

        // Dry-run all commands, so that none runs if the last would be rejected.
        let after = self.cluster.dry_run(&state, &commands)?;
        if request.replicas.is_some() {
            self.healing.check_safe(&state, &after).await?;
        }
        for command in commands {
            self.cluster.propose(command).await?;
        }
        self.volume(name).await
    }

    pub(crate) async fn rename_volume(&self, name: &str, request: RenameVolume) -> Result<VolumeView, ApiError> {
        let volume = find_volume(&*self.cluster.current_state().await, name)?.id;
        self.cluster
            .propose(VolumeCommand::RenameVolume { volume, name: request.name.clone() }.into())
            .await
            .map_err(|error| error.volume(name))?;
        self.volume(&request.name).await
    }

    /// Records the site that manages a new volume, if any.
    pub(crate) async fn set_managed_by(&self, volume: pollux_state::id::VolumeId, site: &str) -> Result<(), ApiError> {
        if site.is_empty() {
            return Ok(());
        }
        let change = AnnotationChange { managed_by: Some(site.to_owned()), ..AnnotationChange::default() };
        self.cluster.propose(VolumeCommand::AnnotateVolume { volume, change }.into()).await.map(drop)
    }
}
