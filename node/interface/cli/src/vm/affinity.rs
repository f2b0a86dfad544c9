//! `pollux vm place`: a VM's affinity rules.

use clap::Args;
use pollux_api::{NodeView, SetVm, SetVmAffinity, VmView};

use crate::{
    CliContext,
    exit::CliError,
    output::{note, show},
};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux vm place db2 --apart-from db1   # never both on one node
  pollux vm place web --label ssd        # see `pollux node set --label`
  pollux vm place web                    # anywhere again

The new rules replace all earlier ones, which `pollux vm show` lists. They apply to the next start or migration; a \
running VM stays where it is until then. `pollux vm why` lists the nodes that the rules allow.";

/// Affinity rules for a VM.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct AffinityArgs {
    /// Only on this node; repeatable, for a choice of nodes.
    #[arg(long = "only-on", value_name = "NODE")]
    only_on: Vec<String>,
    /// Only on nodes with this label; repeatable, and all labels must match.
    #[arg(long = "label", value_name = "LABEL")]
    labels: Vec<String>,
    /// Never on the same node as this VM; repeatable.
    #[arg(long, value_name = "VM")]
    apart_from: Vec<String>,
    /// Always on the same node as this VM; repeatable.
    #[arg(long, value_name = "VM")]
    together_with: Vec<String>,
}

impl From<AffinityArgs> for SetVmAffinity {
    fn from(rules: AffinityArgs) -> Self {
        let AffinityArgs { only_on: nodes, labels, apart_from, together_with } = rules;
        Self { nodes, labels, apart_from, together_with }
    }
}

/// Arguments of `vm place`.
#[derive(Debug, Args)]
pub(crate) struct SetVmAffinityArgs {
    /// Name of the VM.
    name: String,
    #[command(flatten)]
    rules: AffinityArgs,
    #[command(flatten)]
    options: crate::dry_run::DryRunAndRevisionArgs,
}

pub(crate) async fn run(context: &CliContext, verb: SetVmAffinityArgs) -> Result<(), CliError> {
    let rules = SetVmAffinity::from(verb.rules);
    let nodes = context.client.nodes().await.unwrap_or_default();

    let settings = SetVm { placement: Some(rules.clone()), ..SetVm::default() };
    let changed =
        verb.options.apply(context, &verb.name, &settings, context.client.place_vm(&verb.name, &rules)).await?;
    // The rules still apply: a node may get the label later.
    if let Some(label) = unknown_label(&rules.labels, &nodes) {
        note(&format!("no node has the label {label}; `pollux node set NODE --label {label}` gives it to one"));
    }
    let Some(vm) = changed else { return Ok(()) };
    show(context.format, &vm, |vm: &VmView| {
        format!("VM {0} has new affinity rules; see the allowed nodes with `pollux vm why {0}`\n", vm.name)
    })
}

/// The first label that none of the nodes has. `nodes` is empty if they could not be listed, which proves nothing.
fn unknown_label<'a>(labels: &'a [String], nodes: &[NodeView]) -> Option<&'a String> {
    labels.iter().find(|label| !nodes.is_empty() && !nodes.iter().any(|node| node.labels.contains(label)))
}
