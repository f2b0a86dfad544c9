//! `pollux_image`.

use async_trait::async_trait;
use pollux_api::ApiError;
use pollux_http::client::ApiClient;
use pollux_provision::{ImageResource, Replaced, Site, check_deletable};
use serde::Deserialize;
use serde_json::json;

use crate::{
    attributes::{
        AttributeSpec,
        Type::{Number, Text, TextList},
        Usage, Values, from_json, parse,
    },
    resource::Kind,
};

pub(crate) struct Image;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Config {
    name: String,
    file: String,
    pools: Vec<String>,
    notes: String,
}

#[async_trait]
impl Kind for Image {
    fn noun(&self) -> &'static str {
        "image"
    }

    fn attributes(&self) -> Vec<AttributeSpec> {
        vec![
            AttributeSpec("id", Text, Usage::Computed, "Its name."),
            AttributeSpec("name", Text, Usage::Identity, "Its name."),
            AttributeSpec("file", Text, Usage::Identity, "A disk image or an ISO on this machine, or an ssh:// URL."),
            AttributeSpec(
                "pools",
                TextList,
                Usage::AtCreation,
                "Its pools, as NODE:POOL or as the name of a shared pool.",
            ),
            AttributeSpec("notes", Text, Usage::AtCreation, "Free text."),
            AttributeSpec("size_bytes", Number, Usage::Computed, "The size of its disk."),
        ]
    }

    fn site(&self, values: &Values) -> Result<Site, ApiError> {
        let Config { name, file, pools, notes } = parse(values)?;
        Ok(Site { images: [(name, ImageResource { file, pools, notes })].into(), ..Site::default() })
    }

    async fn read(&self, client: &ApiClient, name: &str, _: &Values) -> Result<Values, ApiError> {
        let image = client.image(name).await?;
        from_json(json!({ "id": name, "name": name, "size_bytes": image.size_bytes }))
    }

    async fn check_destroy(&self, client: &ApiClient, name: &str, _: &Values) -> Result<Replaced, ApiError> {
        // This fails if the image is gone.
        client.image(name).await?;
        // Without volumes, this checks only the user's role.
        check_deletable(client, &[]).await?;
        Ok(Replaced::Image(name.to_owned()))
    }

    async fn destroy(&self, client: &ApiClient, name: &str, _: &Values) -> Result<(), ApiError> {
        client.delete_image(name).await.map(drop)
    }
}
