//! The pages about backups: of the cluster, of one repository, and of one VM.

use maud::{Markup, html};
use pollux_api::{
    BackupJobView, BackupTaskKind, BackupTaskState, BackupTaskView, RepositoryView, VmView, request_codec::segment,
};
use pollux_display::{
    backup,
    units::{age, bytes},
};

use crate::{
    action_dialog::buttons,
    actions,
    backup_lists::backups_link,
    cluster_view_model::PageRenderContext,
    paging::excerpt,
    widgets::{
        StatusSeverity, ago, badge, count, lazy_part, property_list, prose, recycle_bin_link, section, table, vm_link,
    },
};

pub(crate) fn page(ctx: PageRenderContext<'_>) -> Markup {
    let missing: Vec<_> = ctx.vms.iter().filter(|vm| vm.last_backup.is_none() && !vm.disks.is_empty()).collect();
    let (shown, more) = excerpt(&missing, "pollux backup list");
    let missing_title = format!("{} without a backup", count(missing.len(), "VM"));
    let missing_names = html! { p.names { @for vm in shown { (vm_link(&vm.name)) " " } } (more) };
    html! {
        header.title { h1 { "Backups" } .buttons { (recycle_bin_link(ctx.user)) } }
        (section("repositories", "Repositories", &actions::repositories::add().button(ctx), &repositories(ctx)))
        @if ctx.user.tags.is_empty() {
            (section("backups", "Backup jobs", &buttons(ctx, actions::backup_jobs::create(&ctx)), &jobs(ctx)))
        }
        (tasks(ctx, |_| true))
        @if !missing.is_empty() {
            (section("missing", &missing_title, &html! {}, &missing_names))
        }
    }
}

pub(crate) fn of_repository(ctx: PageRenderContext<'_>, repository: &RepositoryView) -> Markup {
    let name = &repository.name;
    let is_here = |task: &BackupTaskView| task.repository == *name;
    // A running job would have the whole repository read again for each of its VMs.
    let content = lazy_part(&format!("/parts/repositories/{name}"), 0);
    html! {
        header.title {
            h1 { small { "Repository " } (name) }
            (repository_state(repository))
            (buttons(ctx, actions::repositories::for_repository(repository)))
        }
        p { (repository.location) @if let Some(used) = repository.used_bytes { ", " (bytes(used)) " in use" } }
        (section("content", "Backups", &html! { code { "pollux backup list --from " (name) } }, &content))
        (tasks(ctx, is_here))
    }
}

/// The backups of a VM in each repository. It may have been deleted, or be of another cluster.
pub(crate) fn of_vm(ctx: PageRenderContext<'_>, name: &str) -> Markup {
    let vm = ctx.overview.vm(name);
    let is_of_vm = |task: &BackupTaskView| task.vm.as_deref() == Some(name);
    // The backups of a VM that was deleted are tested here too.
    let is_test_without_vm = |task: &BackupTaskView| task.vm.is_none() && task.kind == BackupTaskKind::Prove;
    let last_change = ctx.backup_tasks.iter().filter(|task| is_of_vm(task)).filter_map(|task| task.ended).max();
    html! {
        header.title {
            h1 { small { "Backups of " } @if vm.is_some() { (vm_link(name)) } @else { (name) } }
            (buttons(ctx, vm.and_then(|vm| actions::backups::back_up(&ctx, vm))))
        }
        @if ctx.repositories.is_empty() { p.banner { "There is no " a href="/backups" { "repository" } " yet." } }
        @for RepositoryView { name: repository, .. } in &ctx.repositories {
            @let list = lazy_part(&format!("/parts/repositories/{repository}/vms/{}", segment(name)), last_change.unwrap_or(0));
            (section(&format!("in-{repository}"), &format!("In {repository}"), &html! {}, &list))
        }
        (tasks(ctx, |task| is_of_vm(task) || is_test_without_vm(task)))
    }
}

/// The section on a VM's own page.
pub(crate) fn summary_of_vm(ctx: PageRenderContext<'_>, vm: &VmView) -> Markup {
    let covers = |job: &&BackupJobView| job.vms.all != job.vms.names.contains(&vm.name);
    let jobs: Vec<&str> = ctx.backup_jobs.iter().filter(covers).map(|job| job.name.as_str()).collect();
    let last_task =
        ctx.backup_tasks.iter().filter(|task| task.vm.as_ref() == Some(&vm.name)).max_by_key(|task| task.id);
    let content = html! {
        (property_list([
            ("Last backup", vm.last_backup.map_or("none".to_owned(), |time| format!("{} ago", age(ctx.now, time)))),
            ("Jobs", jobs.join(", ")),
        ]))
        @if let Some(task) = last_task.filter(|task| task.state != BackupTaskState::Succeeded) {
            p { (task.what) ": " (task_state(task)) }
        }
    };
    section("backups", "Backups", &backups_link(&vm.name, "List and restore"), &content)
}

fn repository_state(repository: &RepositoryView) -> Markup {
    match (repository.read_only, repository.key_confirmed) {
        (true, _) => badge(StatusSeverity::Off, "read-only"),
        (false, true) => badge(StatusSeverity::Good, "in use"),
        (false, false) => badge(StatusSeverity::Warning, "recovery key not confirmed"),
    }
}

fn repositories(ctx: PageRenderContext<'_>) -> Markup {
    let row = |repository: &RepositoryView| {
        let name = &repository.name;
        let cells = [
            html! { a href={ "/repositories/" (name) } { (name) } small { (repository.location) } },
            repository_state(repository),
            html! { (repository.used_bytes.map(bytes).unwrap_or_default()) },
            buttons(ctx, actions::repositories::confirm_key(repository)),
        ];
        (format!("repository-{name}"), cells)
    };
    let none = "None. A repository is a directory or an S3 bucket that stores backups.";
    table(["Name", "State", "Size", ""], ctx.repositories.iter().map(row), none)
}

fn jobs(ctx: PageRenderContext<'_>) -> Markup {
    let row = |job: &BackupJobView| {
        let severity = if !job.failed.is_empty() || !job.overdue.is_empty() {
            StatusSeverity::Bad
        } else if job.paused {
            StatusSeverity::Off
        } else if job.pending > 0 {
            StatusSeverity::Busy
        } else {
            StatusSeverity::Good
        };
        let cells = [
            html! { (job.name) small { (backup::job_vms(job)) " to " (job.repository) } },
            badge(severity, &backup::job_state(job)),
            html! { (backup::job_schedule(job)) small { "keep " (job.keep) } },
            html! { @if let Some(time) = job.last_success { (age(ctx.now, time)) " ago" } @else { "never" } },
            html! { @if let Some(time) = job.next_run { "in " (age(time, ctx.now)) } },
            buttons(ctx, actions::backup_jobs::for_job(&ctx, job)),
        ];
        (format!("backup-job-{}", job.name), cells)
    };
    let none = "None. A job backs VMs up to a repository on a schedule.";
    table(["Name", "State", "Schedule", "Last success", "Next run", ""], ctx.backup_jobs.iter().map(row), none)
}

fn task_state(task: &BackupTaskView) -> Markup {
    let state = match task.state {
        BackupTaskState::Queued => badge(StatusSeverity::Off, "queued"),
        BackupTaskState::Running => badge(StatusSeverity::Busy, "running"),
        BackupTaskState::Succeeded => badge(StatusSeverity::Good, "succeeded"),
        BackupTaskState::Cancelled => badge(StatusSeverity::Off, "cancelled"),
        BackupTaskState::Failed => badge(StatusSeverity::Bad, "failed"),
        BackupTaskState::Unknown => badge(StatusSeverity::Warning, "unknown"),
    };
    let why = task.error.as_ref().map(|error| &error.message).or(task.waits_for.as_ref());
    html! { (state) @if let Some(why) = why { " " small { (prose(why)) } } }
}

fn tasks(ctx: PageRenderContext<'_>, filter: impl Fn(&BackupTaskView) -> bool) -> Markup {
    let row = |task: &BackupTaskView| {
        let cells = [
            html! { (task.what) },
            task_state(task),
            ago(ctx.now, task.ended.unwrap_or(task.queued)),
            html! { @if task.ended.is_none() { (actions::backups::cancel_task(task).button(ctx)) } },
        ];
        (format!("task-{}", task.id), cells)
    };

    // Running tasks come first, then failed ones, then the rest; the newest first in each group.
    let mut tasks: Vec<_> = ctx.backup_tasks.iter().filter(|task| filter(task)).collect();
    tasks.sort_by_key(|task| {
        (task.state != BackupTaskState::Running, task.state != BackupTaskState::Failed, std::cmp::Reverse(task.id))
    });
    let (shown, more) = excerpt(&tasks, "pollux backup tasks");
    let content = html! { (table(["Task", "State", "When", ""], shown.iter().copied().map(row), "None.")) (more) };
    section("tasks", "Latest tasks", &html! { code { "pollux backup tasks" } }, &content)
}
