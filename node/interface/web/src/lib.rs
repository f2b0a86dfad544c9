//! The web UI: renders cluster state as HTML, and holds its scripts and styles.
//!
//! ```text
//!   browser -- GET /vms/web, once a second --> read a ClusterOverview --> render --> HTML, merged by the script
//!           -- POST /v1/vms/web/migrate -----> the API, as for any program
//! ```
//!
//! The UI makes changes only through the API, so it shares the API's roles, checks and audit log. `actions` defines
//! each button's request, fields and command. The scripts in `assets/` know only the verbs that take several requests.
//!
//! **In:** API views. **Out:** responses. Only the binary depends on it, so that an edit here rebuilds nothing else.

mod action_dialog;
mod actions;
pub mod assets;
mod backup_lists;
mod backups_page;
mod cluster_view_model;
mod dashboard;
mod form_field;
mod health_summary;
mod host_pages;
mod overview_cache;
mod page_layout;
mod paging;
mod problem_list;
mod recycle_bin_page;
mod routes;
mod search;
mod storage_page;
mod tables;
#[cfg(test)]
mod tests;
mod usage_charts;
mod users_page;
mod vm_hardware;
mod vm_page;
mod vm_table;
mod vms_page;
mod volume_page;
mod widgets;

use pollux_api::{CreateVm, RecycleBinView, SingleSignOnView, UserView};

pub use cluster_view_model::ClusterOverview;
use cluster_view_model::PageRenderContext;
pub use page_layout::sign_in;
pub use routes::{WEB_UI, page_routes};

/// One of the pages, with what it needs beyond the overview.
#[derive(Debug, Clone)]
enum WebUiPage {
    /// The whole cluster.
    Home,
    /// All VMs.
    Vms,
    /// The events that the cluster keeps.
    Events,
    /// Pools, images and volumes.
    Storage,
    /// Repositories, jobs and tasks.
    Backups,
    /// The backups of a VM, which may no longer exist.
    VmBackups(String),
    /// A repository, by its name.
    Repository(String),
    /// Deleted VMs and volumes. `None`: the user may not see them.
    RecycleBin(Option<RecycleBinView>),
    /// Users and single sign-on. `None`: the user may not see them.
    Users(Option<Box<(Vec<UserView>, SingleSignOnView)>>),
    /// A VM, by its name, with the settings of its next start.
    Vm(String, Option<Box<CreateVm>>),
    /// A host, by its name.
    Host(String),
    /// A volume, by its name.
    Volume(String),
}

/// The HTML of the page for a missing object.
#[derive(Debug)]
struct NotFoundPage(String);

/// Renders a complete page. Fails if its object does not exist.
fn render(page: &WebUiPage, ctx: PageRenderContext<'_>) -> Result<String, NotFoundPage> {
    let missing =
        |kind, name: &str| NotFoundPage(page_layout::wrap(ctx, "Not found", &page_layout::missing(kind, name)));
    let (title, main) = match page {
        WebUiPage::Home => ("Cluster", dashboard::home(ctx)),
        WebUiPage::Vms => ("VMs", vms_page::page(ctx)),
        WebUiPage::Events => ("Events", dashboard::events(ctx)),
        WebUiPage::Storage => ("Storage", storage_page::page(ctx)),
        WebUiPage::Backups => ("Backups", backups_page::page(ctx)),
        WebUiPage::VmBackups(name) => ("Backups", backups_page::of_vm(ctx, name)),
        WebUiPage::RecycleBin(deleted) => ("Recycle bin", recycle_bin_page::page(ctx, deleted.as_ref())),
        WebUiPage::Users(accounts) => ("Users", users_page::page(ctx, accounts.as_deref())),
        WebUiPage::Repository(name) => {
            let found = ctx.overview.repositories.iter().find(|repository| repository.name == *name);
            (name.as_str(), backups_page::of_repository(ctx, found.ok_or_else(|| missing("repository", name))?))
        }
        WebUiPage::Vm(name, next) => {
            let found = ctx.overview.vm(name).ok_or_else(|| missing("VM", name))?;
            (name.as_str(), vm_page::page(ctx, found, next.as_deref()))
        }
        WebUiPage::Host(name) => {
            let found = ctx.overview.node(name).ok_or_else(|| missing("host", name))?;
            (name.as_str(), host_pages::page(ctx, found))
        }
        WebUiPage::Volume(name) => {
            let found = ctx.overview.volume(name).ok_or_else(|| missing("volume", name))?;
            (name.as_str(), volume_page::page(ctx, found))
        }
    };
    Ok(page_layout::wrap(ctx, title, &main))
}
