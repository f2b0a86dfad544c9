//! The web UI: renders cluster state as HTML, and holds its scripts and styles.
//!
//! ```text
//!   browser -- GET /vms/web, once a second --> read a ClusterOverview --> render --> HTML, merged by the script
//!           -- POST /v1/vms/web/migrate -----> the API, as for any program
//! ```
//!
//! The UI makes changes only through the API, so it shares the API's roles, checks and audit log. `actions` defines
//! each button's request, fields and command. The scripts in `assets/` know no verbs, except those that upload a file.
//!
//! **In:** API views. **Out:** responses. Only the binary depends on it, so that an edit here rebuilds nothing else.

mod action;
mod actions;
pub mod assets;
mod charts;
mod dashboard;
mod health;
mod host;
mod layout;
mod overview;
mod routes;
mod tables;
#[cfg(test)]
mod tests;
mod vm;
mod widgets;

use pollux_api::{Usage, UserView};

pub use layout::sign_in;
pub use overview::ClusterOverview;
use overview::RenderContext;
pub use routes::WEB_UI;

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

/// Renders a complete page for a user.
///
/// # Errors
/// No VM or host has that name.
pub fn render(page: Page<'_>, overview: &ClusterOverview, user: &UserView) -> Result<String, NotFound> {
    let ctx = RenderContext { overview, user };
    let missing = |kind, name: &str| NotFound(layout::wrap(ctx, "Not found", &layout::missing(kind, name)));
    match page {
        Page::Home => Ok(layout::wrap(ctx, "Cluster", &dashboard::home(ctx))),
        Page::Events => Ok(layout::wrap(ctx, "Events", &dashboard::events(ctx))),
        Page::Vm(name, history) => {
            let found = overview.vm(name).ok_or_else(|| missing("VM", name))?;
            Ok(layout::wrap(ctx, name, &vm::page(ctx, found, history)))
        }
        Page::Host(name, history) => {
            let found = overview.node(name).ok_or_else(|| missing("host", name))?;
            Ok(layout::wrap(ctx, name, &host::page(ctx, found, history)))
        }
    }
}
