//! The content of a repository. Reading it can take long, so these are parts that their pages load separately.

use std::collections::BTreeMap;

use maud::{Markup, html};
use pollux_api::{ApiError, BackupView, request_codec::segment};
use pollux_display::{natural_order::NaturalKey, units::bytes};

use crate::{
    action_dialog::buttons,
    actions::backups::{for_backup, name_today},
    cluster_view_model::PageRenderContext,
    widgets::{StatusSeverity, ago, badge, local_time, prose, table},
};

pub(crate) fn backups_link(vm: &str, text: &str) -> Markup {
    html! { a href={ "/backups/" (segment(vm)) } { (text) } }
}

fn failure(error: &ApiError) -> Markup {
    html! { p.banner.bad { (prose(&error.message)) @if !error.todo.is_empty() { ". To do: " (prose(&error.todo)) } } }
}

/// Says so if a backup in the list of `name` is of another VM, or was made under another name.
fn origin(ctx: PageRenderContext<'_>, name: &str, backup: &BackupView) -> Option<String> {
    match backup.current_vm.as_deref() {
        Some(current) if current != name => Some(format!("of the VM that is now {current}")),
        Some(_) => (backup.vm != name).then(|| format!("when its name was {}", backup.vm)),
        None => ctx.vm(name).map(|_| "of an earlier VM of this name, or one in another cluster".to_owned()),
    }
}

/// The backups of the VM `name`, and of others that had its name, the newest first.
pub(crate) fn of_vm(ctx: PageRenderContext<'_>, name: &str, backups: Result<Vec<BackupView>, ApiError>) -> Markup {
    let mut backups = match backups {
        Ok(backups) => backups,
        Err(error) => return failure(&error),
    };
    backups.retain(|backup| backup.vm == name || backup.current_vm.as_deref() == Some(name));
    backups.reverse();

    let row = |backup: &BackupView| {
        let state = match (backup.damaged, backup.proven) {
            (true, _) => badge(StatusSeverity::Bad, "damaged"),
            (false, true) => badge(StatusSeverity::Good, "tested"),
            (false, false) => badge(StatusSeverity::Off, "not tested"),
        };
        let cells = [
            html! {
                (local_time(backup.time)) small { (ago(ctx.now, backup.time)) }
                @if let Some(origin) = origin(ctx, name, backup) { small { (origin) } }
            },
            html! { (state) @if backup.quiesced { small { "file systems frozen" } } },
            html! { (backup.job.as_deref().unwrap_or("by hand")) },
            html! { (bytes(backup.disk_bytes)) small { (bytes(backup.added_bytes)) " added" } },
            buttons(ctx, for_backup(ctx, backup)),
        ];
        (format!("backup-{}", backup.id), cells)
    };
    let (shown, pager) = ctx.query.page_of(&backups);
    html! { (table(["Time", "State", "Job", "Size", ""], shown.iter().map(row), "None.")) (pager) }
}

/// The VMs that have backups in a repository, including deleted ones and those of other clusters.
pub(crate) fn by_vm(ctx: PageRenderContext<'_>, backups: Result<Vec<BackupView>, ApiError>) -> Markup {
    let backups = match backups {
        Ok(backups) => backups,
        Err(error) => return failure(&error),
    };
    let mut by_vm = BTreeMap::<NaturalKey<'_>, Vec<&BackupView>>::new();
    for backup in &backups {
        by_vm.entry(NaturalKey::of(name_today(backup))).or_default().push(backup);
    }

    let vms: Vec<_> = by_vm.into_values().collect();
    let (shown, pager) = ctx.query.page_of(&vms);
    let rows = shown.iter().filter_map(|backups| {
        let newest = backups.last()?;
        let vm = name_today(newest);
        let cells = [
            html! { (backups_link(vm, vm)) @if ctx.vm(vm).is_none() { small { "not in this cluster" } } },
            html! { (backups.len()) },
            ago(ctx.now, newest.time),
        ];
        Some((format!("backups-of-{vm}"), cells))
    });
    html! { (table(["VM", "Backups", "Newest"], rows, "None.")) (pager) }
}
