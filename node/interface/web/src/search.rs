//! The search at the top of every page. `assets/finder.js` shows its results, and opens one with Enter.

use maud::{Markup, html};
use pollux_api::{VmView, request_codec::segment};
use pollux_display::natural_order::NaturalKey;

use crate::{cluster_view_model::PageRenderContext, host_pages, vm_table};

const RESULTS_MAX: usize = 8;

/// In the order in which equally good matches are listed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ResultKind {
    Vm,
    Host,
    Volume,
    Pool,
    Image,
    Repository,
    BackupJob,
}

impl ResultKind {
    fn label_and_link(self, name: &str) -> (&'static str, String) {
        let name = segment(name);
        match self {
            Self::Vm => ("VM", format!("/vms/{name}")),
            Self::Host => ("host", format!("/hosts/{name}")),
            Self::Volume => ("volume", format!("/volumes/{name}")),
            Self::Pool => ("pool", format!("/storage#pool-{name}")),
            Self::Image => ("image", format!("/storage#image-{name}")),
            Self::Repository => ("repository", format!("/repositories/{name}")),
            Self::BackupJob => ("backup job", format!("/backups#backup-job-{name}")),
        }
    }
}

pub(crate) fn finder() -> Markup {
    html! {
        search #finder data-keep {
            input type="search" role="combobox" aria-controls="found" aria-expanded="false" autocomplete="off"
                autocapitalize="none" spellcheck="false" aria-label="Search" placeholder="Search: name, IP or MAC";
            #found role="listbox" aria-label="Results" {}
        }
    }
}

/// The best matches: those whose name is the text, then those whose name begins with it, then all others.
fn best_matches<'a>(ctx: PageRenderContext<'a>) -> Vec<(ResultKind, &'a str)> {
    let overview = ctx.overview;
    let words = ctx.query.words();
    let mut found = Vec::new();
    let mut consider = |kind, name: &'a str, text: &dyn Fn() -> String| {
        if words.matches(text) {
            found.push((kind, name));
        }
    };
    for vm in &overview.vms {
        consider(ResultKind::Vm, &vm.name, &|| vm_table::identifying_text(vm));
    }
    for node in &overview.cluster.nodes {
        consider(ResultKind::Host, &node.name, &|| host_pages::search_text(node));
    }
    for volume in overview.volumes.iter().filter(|volume| volume.image.is_none()) {
        consider(ResultKind::Volume, &volume.name, &|| format!("{} {}", volume.name, volume.serial));
    }
    for pool in &overview.pools {
        consider(ResultKind::Pool, &pool.place, &|| pool.place.clone());
    }
    for image in &overview.images {
        consider(ResultKind::Image, &image.name, &|| format!("{} {}", image.name, image.notes));
    }
    for repository in &overview.repositories {
        consider(ResultKind::Repository, &repository.name, &|| repository.name.clone());
    }
    for job in &overview.backup_jobs {
        consider(ResultKind::BackupJob, &job.name, &|| job.name.clone());
    }

    let typed = ctx.query.search_text();
    // `192.0.2.1` must find its VM before that of `192.0.2.10`.
    let has_address = |vm: &&VmView| vm.addresses.iter().flatten().any(|address| *address == typed);
    let addressed = overview.vms.iter().find(has_address).map(|vm| (ResultKind::Vm, vm.name.as_str()));
    found.sort_by_cached_key(|&(kind, name)| {
        let is_exact = name == typed || addressed == Some((kind, name));
        (!is_exact, !name.starts_with(&typed), kind, NaturalKey::of(name))
    });
    found
}

pub(crate) fn results(ctx: PageRenderContext<'_>) -> Markup {
    let found = best_matches(ctx);
    let vms = found.iter().filter(|(kind, _)| *kind == ResultKind::Vm).count();
    html! {
        @if found.is_empty() { p.none { "Nothing matches." } }
        @for (index, (kind, name)) in found.iter().take(RESULTS_MAX).enumerate() {
            @let (label, link) = kind.label_and_link(name);
            a role="option" id={ "found-" (index) } href=(link) tabindex="-1" { (name) " " small { (label) } }
        }
        @if found.len() > RESULTS_MAX && vms > 1 {
            a #found-all role="option" href={ "/vms?q=" (segment(&ctx.query.q)) } tabindex="-1" { "All " (vms) " VMs" }
        }
    }
}
