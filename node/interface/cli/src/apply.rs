//! `pollux apply`: makes the cluster match files.

mod site_file;

use std::{fmt::Write as _, path::PathBuf};

use clap::Args;
use pollux_provision::{Action, PlanOptions, Step, execute, plan};

use crate::{
    CliContext,
    confirm::confirm,
    dry_run::setting_text,
    exit::{CliError, CliExit},
    output::{OutputFormat, emit, note, show},
};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux apply -f site.toml --dry-run
  pollux apply -f sites/shop/ --prune

A file:
  site = \"shop\"                 # marks what this file creates

  [image.debian-13]
  file = \"debian-13-genericcloud-amd64.qcow2\"

  [volume.db-data]
  size = \"100G\"

  [vm.db]                       # the keys of `vm create --file`, and:
  from = \"debian-13\"
  disk-size = \"20G\"
  ssh-keys = [\"admin.pub\"]
  ip = [\"192.0.2.20/24,gw=192.0.2.1\"]
  volumes = [\"db-data\"]
  nic = [{ bridge = \"br0\" }]

  [vm.web]
  count = 3                     # web-1, web-2 and web-3
  from = \"debian-13\"

  [backup-job.nightly]
  vms = [\"db\", \"web\"]
  schedule = \"02:00\"

If the plan refuses a step, nothing is changed. Running VMs are not restarted.";

/// Arguments of `apply`.
#[derive(Debug, Args)]
pub(crate) struct ApplyArgs {
    /// A TOML file, a directory of them, or `-` for standard input; repeatable.
    #[arg(long = "file", short, value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Show the plan, but change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Leave the settings of existing VMs that the files omit, instead of resetting them to their defaults.
    /// Those that protect a VM or its backups stay in any case.
    #[arg(long)]
    merge: bool,
    /// Stop and delete the VMs, images and backup jobs that this site has created, and no longer has.
    #[arg(long)]
    prune: bool,
    /// Delete such volumes too, including the disks of those VMs.
    #[arg(long, requires = "prune")]
    prune_volumes: bool,
    /// Skip the confirmation of deletions, and of taking disks from running VMs.
    #[arg(long)]
    yes: bool,
}

pub(crate) async fn run(context: &CliContext, verb: ApplyArgs) -> Result<(), CliError> {
    let site = site_file::load(&verb.files, verb.merge)?;
    if verb.prune && site.name.is_empty() {
        return Err(CliError::usage("--prune deletes what a site has created, but the files name no site")
            .hint("add `site = \"NAME\"`"));
    }

    let options = PlanOptions { prune: verb.prune, prune_volumes: verb.prune_volumes };
    let mut steps = Box::pin(plan(&context.client, &site, options)).await?;
    let refused = steps.iter().find_map(|step| step.error.clone());
    if verb.dry_run || refused.is_some() || steps.is_empty() {
        let footer = if verb.dry_run && !steps.is_empty() { "Dry run: nothing was changed.\n" } else { "" };
        show(context.format, &steps, |steps| describe(steps) + footer)?;
        return match refused {
            Some(error) => Err(CliError::from(error).context("nothing was changed, because a step is refused")),
            None => Ok(()),
        };
    }

    if context.format == OutputFormat::Table {
        emit(&describe(&steps))?;
    }
    if !verb.yes {
        confirm_deletions(&site.name, &steps)?;
        // With --merge, only a file that lists the disks takes one away.
        if !verb.merge {
            steps.iter().try_for_each(confirm_unplugging)?;
        }
    }
    let report = |step: &Step| {
        if context.format == OutputFormat::Table {
            note(&step_result_text(step));
        }
    };
    Box::pin(execute(&context.client, &site, &mut steps, report)).await;
    show(context.format, &steps, |steps| result_text(steps))?;
    check_all_succeeded(&steps)
}

fn confirm_deletions(site: &str, steps: &[Step]) -> Result<(), CliError> {
    let deletions = steps.iter().filter(|step| step.action == Action::Delete);
    let objects: Vec<_> = deletions.map(|step| format!("{} {}", step.kind.noun(), step.name)).collect();
    if objects.is_empty() {
        return Ok(());
    }
    confirm(&format!("These will be deleted: {}.", objects.join(", ")), "site", site, "once you have read the plan")
}

fn confirm_unplugging(Step { name, unplugged_volumes, .. }: &Step) -> Result<(), CliError> {
    if unplugged_volumes.is_empty() {
        return Ok(());
    }
    let what = format!("VM {name} is running, and will lose these disks: {}.", unplugged_volumes.join(", "));
    confirm(&what, "VM", name, "once the guest has unmounted them")
}

fn step_result_text(step: &Step) -> String {
    let kind = step.kind.noun();
    match &step.error {
        None => format!("{kind} {} is {}", step.name, words(step.action).participle),
        Some(error) => format!("{kind} {} FAILED: {}", step.name, error.message),
    }
}

fn result_text(steps: &[Step]) -> String {
    let done = steps.iter().filter(|step| step.done).count();
    let mut text = format!("{done} of {} steps are done.\n", steps.len());
    let pending: Vec<_> =
        steps.iter().filter(|step| step.done && step.restart_required).map(|step| step.name.as_str()).collect();
    if !pending.is_empty() {
        text.push_str(&format!("These VMs need `pollux vm restart`: {}\n", pending.join(", ")));
    }
    text
}

/// Returns the error of the first step that has failed.
fn check_all_succeeded(steps: &[Step]) -> Result<(), CliError> {
    for step in steps {
        let Some(error) = &step.error else { continue };
        let failure = CliError::wrap(CliExit::Failed, format!("{} {}", step.kind.noun(), step.name), error.clone());
        let remedy = if failure.todo.is_empty() { "correct that" } else { &failure.todo };
        let hint = format!("{remedy}; the same command then does the remaining steps");
        return Err(failure.hint(hint));
    }
    Ok(())
}

struct ActionWords {
    sign: char,
    verb: &'static str,
    participle: &'static str,
}

const fn words(action: Action) -> ActionWords {
    match action {
        Action::Create => ActionWords { sign: '+', verb: "create", participle: "created" },
        Action::Update => ActionWords { sign: '~', verb: "change", participle: "changed" },
        Action::Delete => ActionWords { sign: '-', verb: "delete", participle: "deleted" },
    }
}

fn describe(steps: &[Step]) -> String {
    if steps.is_empty() {
        return "No changes: the cluster matches the files.\n".to_owned();
    }
    let mut text = String::new();
    for step in steps {
        let (sign, remark) = match &step.error {
            Some(error) => ('!', format!(" is refused: {}", error.message)),
            None if step.restart_required => (words(step.action).sign, " (needs a restart)".to_owned()),
            None => (words(step.action).sign, String::new()),
        };
        let _ = writeln!(text, "{sign} {} {}{remark}", step.kind.noun(), step.name);
        for change in &step.changes {
            let [from, to] = [&change.from, &change.to]
                .map(|value| value.as_deref().map_or_else(|| "(default)".into(), setting_text));
            let _ = writeln!(text, "    {}: {from} -> {to}", change.setting);
        }
    }

    let count = |action| steps.iter().filter(|step| step.action == action && step.error.is_none()).count();
    let counts = [Action::Create, Action::Update, Action::Delete]
        .map(|action| format!("{} to {}", count(action), words(action).verb));
    text + &format!("Plan: {}.\n", counts.join(", "))
}
