//! Renders the report of a recorded or made-up run, to preview it without running anything:
//!
//! ```text
//!   cargo run -p pollux-chaos --example report -- node/chaos/runner/examples/fail.json target/fail.html
//! ```

use std::{env, fs};

use anyhow::{Context as _, Result, bail};
use pollux_chaos::{judge::record::ChaosRunRecord, output::html_report::render_html};

fn main() -> Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [from, to] = arguments.as_slice() else { bail!("specify a record and an output file for the report") };
    let text = fs::read_to_string(from).with_context(|| format!("cannot read {from}"))?;
    let record: ChaosRunRecord =
        serde_json::from_str(&text).with_context(|| format!("{from} is not a valid run record"))?;
    fs::write(to, render_html(&record)).with_context(|| format!("cannot write {to}"))
}
