//! `pollux apply`: makes the cluster match files.

mod site_file;

use std::{fmt::Write as _, path::PathBuf};

use clap::Args;
use pollux_provision::{Action, PlanOptions, Step, execute, plan};

use crate::{
    CliContext,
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
    #[arg(long)]
    merge: bool,
    /// Stop and delete the VMs, images and backup jobs that this site has created, and no longer has.
    #[arg(long)]
    prune: bool,
    /// Delete such volumes too, including the disks of those VMs.
    #[arg(long, requires = "prune")]
    prune_volumes: bool,
}

pub(crate) async fn run(context: &CliContext, verb: ApplyArgs) -> Result<(), CliError> {
    let site = site_file::load(&verb.files, verb.merge)?;
    if verb.prune && site.name.is_empty() {
        return Err(CliError::usage("--prune deletes what a site has created, but the files name no site")
            .todo("add `site = \"NAME\"`"));
    }
    let options = PlanOptions { prune: verb.prune, prune_volumes: verb.prune_volumes };
    let mut steps = Box::pin(plan(&context.client, &site, options)).await?;
    let refused = steps.iter().find_map(|step| step.error.clone());
    if verb.dry_run || refused.is_some() || steps.is_empty() {
        show(context.format, &steps, |steps| {
            describe(steps) + if verb.dry_run && !steps.is_empty() { "Dry run: nothing was changed.\n" } else { "" }
        })?;
        return refused.map_or(Ok(()), |error| {
            Err(CliError::from(error).context("nothing was changed, because a step is refused"))
        });
    }
    if context.format == OutputFormat::Table {
        emit(&describe(&steps))?;
    }
    let report = |step: &Step| match &step.error {
        _ if context.format != OutputFormat::Table => {}
        None => note(&format!("{} {} is {}", step.kind.noun(), step.name, words(step.action).2)),
        Some(error) => note(&format!("{} {} FAILED: {}", step.kind.noun(), step.name, error.message)),
    };
    Box::pin(execute(&context.client, &site, &mut steps, report)).await;
    let done = steps.iter().filter(|step| step.done).count();
    show(context.format, &steps, |steps| {
        let pending: Vec<_> =
            steps.iter().filter(|step| step.done && step.restart_required).map(|step| step.name.as_str()).collect();
        let pending = if pending.is_empty() {
            String::new()
        } else {
            format!("These VMs need `pollux vm restart`: {}\n", pending.join(", "))
        };
        format!("{done} of {} steps are done.\n{pending}", steps.len())
    })?;
    let Some((step, error)) = steps.iter().find_map(|step| Some((step, step.error.clone()?))) else { return Ok(()) };
    let failure = CliError::wrap(CliExit::Failed, format!("{} {}", step.kind.noun(), step.name), error);
    let todo = format!(
        "{}; the same command then does the remaining steps",
        if failure.todo.is_empty() { "correct that" } else { &failure.todo }
    );
    Err(failure.todo(todo))
}

/// The sign, the verb and the participle of an action.
const fn words(action: Action) -> (char, &'static str, &'static str) {
    match action {
        Action::Create => ('+', "create", "created"),
        Action::Update => ('~', "change", "changed"),
        Action::Delete => ('-', "delete", "deleted"),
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
            None => (words(step.action).0, if step.restart_required { " (needs a restart)" } else { "" }.to_owned()),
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
        .map(|action| format!("{} to {}", count(action), words(action).1));
    text + &format!("Plan: {}.\n", counts.join(", "))
}
