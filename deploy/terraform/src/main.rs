//! The OpenTofu and Terraform provider for Pollux (ADR 0060).
//!
//! A resource describes its object as a site of one, and leaves the changes to the code of `pollux apply`.

mod attributes;
mod image;
mod messages;
mod plan_check;
mod plugin_server;
mod provider;
mod resource;
mod vm;
mod volume;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    plugin_server::serve(provider::Provider::default()).await
}
