//! `pollux vm place`: placement rules for a VM.

use clap::Args;
use pollux_api::{NodeView, PlaceVm, VmView};

use super::super::{
    Context,
    exit::Failure,
    output::{note, show},
    suggest,
};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux vm place db2 --apart-from db1   # never both on one node
  pollux vm place web --label ssd        # see `pollux node set --label`
  pollux vm place web                    # anywhere again

The new rules replace all earlier ones, which `pollux vm show` lists. They apply to the next start or move; a running VM stays where it is until then.
`pollux vm why` lists the nodes that the rules allow.";

/// Placement rules for a VM.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct Wishes {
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

impl From<Wishes> for PlaceVm {
    fn from(wishes: Wishes) -> Self {
        let Wishes { only_on: nodes, labels, apart_from, together_with } = wishes;
        Self { nodes, labels, apart_from, together_with }
    }
}

/// Arguments of `vm place`.
#[derive(Debug, Args)]
pub(crate) struct Place {
    /// Name of the VM.
    name: String,
    #[command(flatten)]
    wishes: Wishes,
}

pub(crate) async fn run(context: &Context, verb: Place) -> Result<(), Failure> {
    let rules = PlaceVm::from(verb.wishes);
    let nodes = context.client.nodes().await.unwrap_or_default();
    let is_allowed = |node: &&NodeView| {
        let is_named = rules.nodes.is_empty() || rules.nodes.contains(&node.name);
        !node.witness && is_named && rules.labels.iter().all(|label| node.labels.contains(label))
    };
    if nodes.iter().filter(is_allowed).count() < 2
        && context.client.vm(&verb.name).await.is_ok_and(|vm| vm.protection != pollux_api::Protection::None)
    {
        note(&format!("warning: these rules allow VM {} fewer than two nodes, which its protection needs", verb.name));
    }
    match context.client.place_vm(&verb.name, &rules).await {
        Ok(vm) => {
            // The rules hold all the same: a node may get the label later.
            if let Some(label) = unknown(&rules.labels, &nodes) {
                note(&format!("no node has the label {label}; `pollux node set NODE --label {label}` gives it to one"));
            }
            show(context.format, &vm, |vm: &VmView| {
                format!("VM {0} has new placement rules; see the allowed nodes with `pollux vm why {0}`\n", vm.name)
            })
        }
        Err(error) => Err(suggest::for_vm(&context.client, &verb.name, error).await),
    }
}

/// The first label that none of the nodes has.
fn unknown<'a>(labels: &'a [String], nodes: &[NodeView]) -> Option<&'a String> {
    labels.iter().find(|label| !nodes.is_empty() && !nodes.iter().any(|node| node.labels.contains(label)))
}
