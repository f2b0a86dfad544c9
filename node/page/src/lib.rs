//! The web page: HTML for a state of the cluster, and the scripts and styles that go with it.
//!
//! ```text
//!   browser -- GET /vms/web, once a second --> the port: reads an [`Overview`] --> [`render`] --> HTML, which the script merges in
//!           -- POST /v1/vms/web/migrate -----> the API, as for any program
//! ```
//!
//! The page has no way to change anything but the API, so it has the API's roles, checks and audit. Each button is described once, in
//! `actions`: its request, its fields and its command. The scripts in `assets/` know no verb, except for those that send a file.
//!
//! **In:** views of the API. **Out:** text. It must never depend on the daemon, on HTTP or on a clock.

mod action;
mod actions;
mod charts;
pub mod files;
mod frame;
mod health;
mod home;
mod host;
mod overview;
mod parts;
mod tables;
#[cfg(test)]
mod tests;
mod vm;

use pollux_api::{Usage, UserView};

pub use frame::sign_in;
pub use overview::Overview;
use overview::Scene;

/// One of the pages. Those of a VM and of a host come with its usage in the last hour.
#[derive(Debug, Clone, Copy)]
pub enum Page<'a> {
    /// The whole cluster.
    Home,
    /// All events that the cluster keeps.
    Events,
    /// A VM, by its name.
    Vm(&'a str, &'a [Usage]),
    /// A host, by its name.
    Host(&'a str, &'a [Usage]),
}

/// The HTML of the page for a missing object.
#[derive(Debug)]
pub struct NotFound(pub String);

/// A whole page for a user.
///
/// # Errors
/// No VM or host has that name.
pub fn render(page: Page<'_>, overview: &Overview, user: &UserView) -> Result<String, NotFound> {
    let scene = Scene { overview, user };
    let missing = |kind, name: &str| NotFound(frame::around(scene, "Not found", &frame::missing(kind, name)));
    match page {
        Page::Home => Ok(frame::around(scene, "Cluster", &home::home(scene))),
        Page::Events => Ok(frame::around(scene, "Events", &home::events(scene))),
        Page::Vm(name, hour) => {
            let found = overview.vm(name).ok_or_else(|| missing("VM", name))?;
            Ok(frame::around(scene, name, &vm::page(scene, found, hour)))
        }
        Page::Host(name, hour) => {
            let found = overview.node(name).ok_or_else(|| missing("host", name))?;
            Ok(frame::around(scene, name, &host::page(scene, found, hour)))
        }
    }
}
