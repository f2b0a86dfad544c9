//! `--stale`: a node's last known state, and its age.

use pollux_http::client::ResponseStaleness;
use serde::Serialize;
use serde_json::Value;

use super::{CliCommand, cluster, exit::CliError, image, node, op, output::format_ms, pool, snapshot, vm, volume};

/// Only read-only commands accept stale state.
pub(super) fn check(noun: &CliCommand) -> Result<(), CliError> {
    let reads = matches!(
        noun,
        CliCommand::Cluster(cluster::ClusterSubcommand::Status(_) | cluster::ClusterSubcommand::Show)
            | CliCommand::Status(_)
            | CliCommand::Node(node::NodeSubcommand::List | node::NodeSubcommand::Show { .. })
            | CliCommand::Vm(vm::VmSubcommand::List(_) | vm::VmSubcommand::Show { .. } | vm::VmSubcommand::Why { .. })
            | CliCommand::Pool(pool::PoolSubcommand::List)
            | CliCommand::Volume(volume::VolumeSubcommand::List(_) | volume::VolumeSubcommand::Show { .. })
            | CliCommand::Snapshot(snapshot::SnapshotSubcommand::List { .. })
            | CliCommand::Image(image::ImageSubcommand::List | image::ImageSubcommand::Show { .. })
            | CliCommand::Op(op::OperationSubcommand::List | op::OperationSubcommand::Show { .. })
    );
    if reads {
        return Ok(());
    }
    Err(CliError::usage(
        "--stale only works with `cluster status`, `cluster show`, `vm why`, and with `list` and `show` of nodes, VMs, \
         pools, volumes, snapshots, images and operations",
    )
    .hint("run the command without --stale; changes and waits need the current state"))
}

/// Line above a table.
pub(super) fn headline(age: ResponseStaleness) -> String {
    match age {
        ResponseStaleness::Ms(ms) => {
            format!("as of {} ago (--stale): the state when this node last had contact with a leader", format_ms(ms))
        }
        ResponseStaleness::Unknown => {
            "of unknown age (--stale): this node has had no contact with a leader since its daemon started".into()
        }
    }
}

/// The same value with `age_ms` in each of its objects; `null`: not known.
pub(super) fn with_age<T: Serialize>(value: &T, age: ResponseStaleness) -> Result<Value, CliError> {
    let mut value = serde_json::to_value(value).map_err(|error| CliError::cannot("encode the result", error))?;
    let items = if let Value::Array(items) = &mut value { &mut items[..] } else { std::slice::from_mut(&mut value) };
    for fields in items.iter_mut().filter_map(Value::as_object_mut) {
        fields.insert("age_ms".into(), number(age));
    }
    Ok(value)
}

/// The age as a separate object, for an empty list.
pub(super) fn age_json(age: ResponseStaleness) -> String {
    serde_json::json!({ "age_ms": number(age) }).to_string()
}

fn number(age: ResponseStaleness) -> Value {
    match age {
        ResponseStaleness::Ms(ms) => Value::from(ms),
        ResponseStaleness::Unknown => Value::Null,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_object_says_how_old_it_may_be() {
        let list = serde_json::json!([{ "name": "n1" }, { "name": "n2" }]);
        let aged = with_age(&list, ResponseStaleness::Ms(14_000)).unwrap();
        assert_eq!(aged, serde_json::json!([{ "name": "n1", "age_ms": 14_000 }, { "name": "n2", "age_ms": 14_000 }]));
        let one = with_age(&serde_json::json!({ "name": "n1" }), ResponseStaleness::Unknown).unwrap();
        assert_eq!(one, serde_json::json!({ "name": "n1", "age_ms": null }));
        assert_eq!(age_json(ResponseStaleness::Ms(14_000)), r#"{"age_ms":14000}"#);
        assert!(headline(ResponseStaleness::Ms(14_000)).starts_with("as of 14s ago"));
    }
}
