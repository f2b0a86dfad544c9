//! API handlers for quotas.

use pollux_api::{ApiError, ErrorCode, QuotaView, SetQuota};
use pollux_http::{Quotas, blocking, caller};
use pollux_state::{AccessCommand, ClusterState, quota::Quota};

use crate::{
    name_lookup::not_found,
    services::AccessService,
    vms::spec_conversions::{limits_from_api, limits_to_api, priority_from_api, priority_to_api},
};

impl Quotas for AccessService {
    async fn quotas(&self) -> Result<Vec<QuotaView>, ApiError> {
        let state = self.cluster.applied();
        blocking(move || {
            // A quota belongs to a tag. A user who is limited to tags sees only the quotas of those (safety rule 34).
            let visible = state.access.quotas.iter().filter(|(tag, _)| caller::may_see(|own| own == *tag));
            visible.map(|(tag, quota)| view(&state, tag, quota)).collect()
        })
        .await
    }

    /// Sets the quota that the VMs and volumes with `tag` share. Tags are stored in lower case.
    async fn set_quota(&self, tag: &str, request: SetQuota) -> Result<QuotaView, ApiError> {
        let tag = tag.trim().to_lowercase();
        let quota = Quota {
            vcpus: request.vcpus,
            memory_mib: request.memory_mib,
            storage_bytes: request.storage_bytes,
            vm_limits: limits_from_api(request.vm_limits),
            priority: request.priority.map(priority_from_api),
        };
        self.cluster.propose(AccessCommand::SetQuota { tag: tag.clone(), quota: Some(quota.into()) }.into()).await?;
        let state = self.cluster.applied();
        blocking(move || view(&state, &tag, &quota)).await
    }

    async fn remove_quota(&self, tag: &str) -> Result<QuotaView, ApiError> {
        let tag = tag.trim().to_lowercase();
        let state = self.cluster.current_state().await;
        let Some(&quota) = state.access.quotas.get(&tag) else {
            let tags = state.access.quotas.keys().map(String::as_str);
            return Err(not_found(ErrorCode::NotFound, "quota", &tag, tags, "pollux quota list"));
        };
        self.cluster.propose(AccessCommand::SetQuota { tag: tag.clone(), quota: None }.into()).await?;
        blocking(move || view(&state, &tag, &quota)).await
    }
}

fn view(state: &ClusterState, tag: &str, quota: &Quota) -> QuotaView {
    let usage = state.quota_usage(tag);
    QuotaView {
        tag: tag.to_owned(),
        vcpus: quota.vcpus,
        memory_mib: quota.memory_mib,
        storage_bytes: quota.storage_bytes,
        vm_limits: limits_to_api(quota.vm_limits),
        priority: quota.priority.map(priority_to_api),
        used_vcpus: usage.vcpus,
        used_memory_mib: usage.memory_mib,
        used_storage_bytes: usage.storage_bytes,
    }
}
