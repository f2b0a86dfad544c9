//! Checks the fields of the VM log lines of a simulated cluster.

use std::{fs, sync::Arc, time::Duration};

use pollux_sim::cluster::{ClusterSimSettings, run};
use serde_json::Value;
use tracing_subscriber::EnvFilter;

/// Seeds to try until one has a successful migration.
const SEEDS: u64 = 8;

#[test]
fn vm_log_lines_carry_name_generation_and_operation() {
    let (file, path) = tempfile::NamedTempFile::new().unwrap().into_parts();
    // Lease messages cover all VMs of a node.
    let filter = EnvFilter::new("off,pollux_agent=debug,pollux_agent::lease_renewal=off");
    let subscriber = tracing_subscriber::fmt().json().with_env_filter(filter).with_writer(Arc::new(file)).finish();
    let settings = ClusterSimSettings { faults: Duration::from_secs(5), ..Default::default() };
    let migrations = tracing::subscriber::with_default(subscriber, || {
        (0..SEEDS)
            .map(|seed| run(seed, &settings).unwrap_or_else(|failure| panic!("{failure}")).migrations)
            .find(|migrations| *migrations > 0)
    });
    assert!(migrations.is_some(), "no seed has a migration");

    let text = fs::read_to_string(&path).unwrap();
    let lines: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let span_field = |line: &Value, field: &str| line["span"][field].clone();
    for line in &lines {
        assert!(
            span_field(line, "vm").is_string() && span_field(line, "generation").is_u64(),
            "the line names no VM: {line}"
        );
    }

    // Both sides of a migration log its operation; a VM's own activity has none.
    let roles: Vec<&Value> = lines.iter().filter(|line| line["fields"]["message"] == "role").collect();
    let entering = |role: &str| roles.iter().filter(|line| line["fields"]["now"] == *role).copied().collect::<Vec<_>>();
    for role in ["handing over", "handed over", "receiving", "loading"] {
        let found = entering(role);
        assert!(!found.is_empty(), "nobody is ever {role}");
        for line in found {
            assert!(span_field(line, "operation").as_str().is_some_and(|id| id.len() == 32), "in no operation: {line}");
        }
    }
    let starts = entering("starting");
    assert!(starts.iter().any(|line| span_field(line, "operation").is_null()), "a start is no operation: {starts:?}");

    // Each decision is logged with its index and the committed generation.
    let decided = |phase: &str| {
        lines.iter().find(|line| {
            line["fields"]["message"] == "decided"
                && line["fields"]["phase"].as_str().is_some_and(|logged| logged.starts_with(phase))
        })
    };
    let moving = decided("migrating from").unwrap();
    let arriving = decided("arriving on").unwrap();
    assert!(moving["fields"]["index"].is_u64() && span_field(moving, "operation").is_string(), "{moving}");
    assert!(span_field(arriving, "generation").as_u64() > Some(0), "{arriving}");
}
