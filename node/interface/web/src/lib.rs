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

mod action_dialog;
mod actions;
pub mod assets;
mod backups_page;
mod cluster_view_model;
mod dashboard;
mod health_summary;
mod host_pages;
mod page_layout;
mod paging;
mod problem_list;
mod routes;
mod storage_page;
mod tables;
#[cfg(test)]
mod tests;
mod usage_charts;
mod users_page;
mod vm_page;
mod vm_table;
mod widgets;

use pollux_api::{ResourceUsageSample, SingleSignOnView, UserView};

pub use cluster_view_model::ClusterOverview;
use cluster_view_model::PageRenderContext;
pub use page_layout::sign_in;
pub use routes::WEB_UI;

/// The usage of a VM or a host in the last hour.
type History = std::sync::Arc<[ResourceUsageSample]>;

/// One of the pages. Those of a VM and of a host come with its usage in the last hour.
#[derive(Debug, Clone)]
enum WebUiPage {
    /// The whole cluster.
    Home,
    /// The events that the cluster keeps.
    Events,
    /// Pools, images and volumes.
    Storage,
    /// Repositories, jobs and tasks.
    Backups,
    /// Users and single sign-on. `None`: the user may not see them.
    Users(Option<Box<(Vec<UserView>, SingleSignOnView)>>),
    /// A VM, by its name.
    Vm(String, History),
    /// A host, by its name.
    Host(String, History),
}

/// The HTML of the page for a missing object.
#[derive(Debug)]
struct NotFoundPage(String);

/// Renders a complete page. Fails if no VM or host has that name.
fn render(page: &WebUiPage, ctx: PageRenderContext<'_>) -> Result<String, NotFoundPage> {
    let missing =
        |kind, name: &str| NotFoundPage(page_layout::wrap(ctx, "Not found", &page_layout::missing(kind, name)));
    match page {
        WebUiPage::Home => Ok(page_layout::wrap(ctx, "Cluster", &dashboard::home(ctx))),
        WebUiPage::Events => Ok(page_layout::wrap(ctx, "Events", &dashboard::events(ctx))),
        WebUiPage::Storage => Ok(page_layout::wrap(ctx, "Storage", &storage_page::page(ctx))),
        WebUiPage::Backups => Ok(page_layout::wrap(ctx, "Backups", &backups_page::page(ctx))),
        WebUiPage::Users(accounts) => Ok(page_layout::wrap(ctx, "Users", &users_page::page(ctx, accounts.as_deref()))),
        WebUiPage::Vm(name, history) => {
            let found = ctx.overview.vm(name).ok_or_else(|| missing("VM", name))?;
            Ok(page_layout::wrap(ctx, name, &vm_page::page(ctx, found, history)))
        }
        WebUiPage::Host(name, history) => {
            let found = ctx.overview.node(name).ok_or_else(|| missing("host", name))?;
            Ok(page_layout::wrap(ctx, name, &host_pages::page(ctx, found, history)))
        }
    }
}
