//! `pollux_volume`.

use std::collections::BTreeMap;

use async_trait::async_trait;
use parking_lot::Mutex;
use pollux_api::{ApiError, AttachVolume};
use pollux_http::client::ApiClient;
use pollux_provision::{Replaced, Site, VolumeResource, check_deletable, delete_volume, found};
use serde::Deserialize;
use serde_json::json;

use crate::{
    attributes::{
        AttributeSpec,
        Type::{Bool, Number, Text, TextList},
        Usage, Values, from_json, parse,
    },
    resource::{ALLOW_REPLACE, Kind},
};

pub(crate) const GIB: u64 = 1 << 30;

/// The VMs from which this run has detached volumes to destroy them. A replacement of the same name does not change
/// the VM's configuration, so Terraform would not attach it.
static DETACHED_FROM: Mutex<BTreeMap<String, String>> = Mutex::new(BTreeMap::new());

pub(crate) struct Volume;

#[derive(Deserialize)]
struct Config {
    name: String,
    size_gib: u32,
    pools: Option<Vec<String>>,
}

#[async_trait]
impl Kind for Volume {
    fn noun(&self) -> &'static str {
        "volume"
    }

    fn attributes(&self) -> Vec<AttributeSpec> {
        vec![
            AttributeSpec("id", Text, Usage::Computed, "Its name."),
            AttributeSpec("name", Text, Usage::Identity, "Its name. A change replaces it with an empty volume."),
            AttributeSpec("size_gib", Number, Usage::Required, "Its size. It can only grow."),
            // Self-healing moves replicas, and an edit of this list must not destroy the data.
            AttributeSpec(
                "pools",
                TextList,
                Usage::Optional,
                "The pools in which it is created, as NODE:POOL or as the name of a shared pool. A later change has no effect.",
            ),
            AttributeSpec(ALLOW_REPLACE, Bool, Usage::Optional, "Let a change replace it, which destroys its data."),
            AttributeSpec("serial", Text, Usage::Computed, "The guest finds it as /dev/disk/by-id/virtio-SERIAL."),
        ]
    }

    fn site(&self, values: &Values) -> Result<Site, ApiError> {
        let Config { name, size_gib, pools } = parse(values)?;
        let volume = VolumeResource { size_bytes: u64::from(size_gib) * GIB, pools: pools.unwrap_or_default() };
        Ok(Site { volumes: [(name, volume)].into(), ..Site::default() })
    }

    async fn read(&self, client: &ApiClient, name: &str, _: &Values) -> Result<Values, ApiError> {
        let volume = client.volume(name).await?;
        let size_gib = volume.size_bytes.div_ceil(GIB);
        from_json(json!({ "id": name, "name": name, "size_gib": size_gib, "serial": volume.serial }))
    }

    async fn after_create(&self, client: &ApiClient, name: &str) -> Result<(), ApiError> {
        let Some(vm) = DETACHED_FROM.lock().remove(name) else { return Ok(()) };
        found(client.attach_volume(name, &AttachVolume { vm, boot: false }).await).map(drop)
    }

    async fn check_destroy(&self, client: &ApiClient, name: &str, _: &Values) -> Result<Replaced, ApiError> {
        check_deletable(client, &[name.to_owned()]).await?;
        Ok(Replaced::Volume(name.to_owned()))
    }

    async fn destroy(&self, client: &ApiClient, name: &str, prior: &Values) -> Result<(), ApiError> {
        self.check_destroy(client, name, prior).await?;
        let volume = client.volume(name).await?;
        if let Some(vm) = volume.vm {
            DETACHED_FROM.lock().insert(name.to_owned(), vm);
        }
        // Terraform destroys a volume before it updates the VM that no longer lists it.
        delete_volume(client, name, true).await
    }
}
