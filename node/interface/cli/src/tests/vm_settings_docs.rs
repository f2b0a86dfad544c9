//! Generates the reference in `docs/vm-settings.md` from the schema of `VmSettings`, the VM file and the CLI
//! definition.

use std::{env, fs, path::PathBuf};

use clap::{Command, CommandFactory};
use pollux_api::CreateVm;
use serde_json::{Value, json};

use super::{
    command_reference_docs::{WRITE, list_item, syntax},
    compat::json_shape::JsonShape,
    vm_file_keys,
};
use crate::Cli;

/// Marker before the reference, which ends the page.
const BEGIN: &str = "<!-- settings: made from the program, see CONTRIBUTING.md -->\n";
/// The verbs of `pollux vm` whose flags are listed.
const VERBS: [&str; 3] = ["create", "set", "place"];

/// The sources of the reference.
struct Reference {
    /// The API's types, by name.
    schemas: Value,
    /// `pollux vm`.
    vm_command: Command,
    file_keys: Vec<String>,
    /// The settings that a clone gets from a template that has them all.
    inherited: Value,
}

impl Reference {
    fn new() -> Self {
        let template: CreateVm = serde_json::from_value(JsonShape::of::<CreateVm>().example()).unwrap();
        Self {
            schemas: pollux_http::openapi_document()["components"]["schemas"].clone(),
            vm_command: Cli::command().find_subcommand("vm").unwrap().clone(),
            file_keys: vm_file_keys(),
            inherited: json!(template.inherited_settings()),
        }
    }

    fn text(&self) -> String {
        let settings = self.schemas["SetVm"]["properties"].as_object().unwrap();
        let mut entries: Vec<String> = settings.iter().map(|(field, schema)| self.entry(field, schema)).collect();
        entries.sort();
        entries.concat()
    }

    fn entry(&self, field: &str, schema: &Value) -> String {
        let text = |key: &str| match schema[key].as_str() {
            Some(text) => text,
            None => panic!("`VmSettings::{field}` lacks its {key}"),
        };
        let key = schema["x-file-key"].as_str().map_or_else(|| field.replace('_', "-"), str::to_owned);
        let is_in_file = self.file_keys.contains(&key);
        assert!(is_in_file || schema["x-file-key"].is_null(), "a VM file has no key `{key}`");

        let mut entry = format!("\n### {key}\n\n{}\n\n", text("description"));
        if is_in_file {
            entry += &format!("- File key: `{key}`\n");
        }
        entry += &self.flags(&key, schema);
        entry += &format!("- JSON field: `{field}`\n");
        entry += &format!("- Type: {}\n", self.type_name(schema));
        let template = if self.inherited.get(field).is_some() { ". A clone has that of its template." } else { "" };
        entry += &format!("- Default: {}{template}\n", text("x-default"));
        entry += &format!("- A change applies: {}\n", text("x-applies"));
        entry
    }

    /// A list item for each verb that has flags for a setting.
    fn flags(&self, key: &str, schema: &Value) -> String {
        let listed: Option<Vec<String>> = serde_json::from_value(schema["x-flags"].clone()).unwrap();
        let names = listed.clone().unwrap_or_else(|| vec![key.to_owned(), format!("no-{key}")]);

        let mut items = String::new();
        for verb in VERBS {
            let mut words = vec![format!("`vm {verb}`:")];
            for flag in self.vm_command.find_subcommand(verb).unwrap().get_arguments() {
                let Some(long) = flag.get_long() else { continue };
                let selects_vms = verb == "set" && long == "tag";
                if names.iter().any(|name| name == long) && !selects_vms {
                    words.push(format!("`{}`", syntax(flag)));
                }
            }
            if words.len() > 1 {
                items += &list_item("-", &words);
            }
        }

        for name in listed.into_iter().flatten() {
            assert!(items.contains(&format!("`--{name}")), "no verb has the flag --{name}");
        }
        items
    }

    fn type_name(&self, schema: &Value) -> String {
        if let Some(path) = schema["$ref"].as_str() {
            let name = path.trim_start_matches("#/components/schemas/");
            return self.type_name(&self.schemas[name]);
        }
        // A field wraps its reference to another type, which comes first.
        if let Some(wrapped) = schema.get("anyOf").or(schema.get("allOf")) {
            return self.type_name(&wrapped[0]);
        }
        if let Some(variants) = schema["oneOf"].as_array() {
            let word = |variant: &Value| format!("`{}`", variant["enum"][0].as_str().unwrap());
            return variants.iter().map(word).collect::<Vec<_>>().join(" or ");
        }

        match schema["type"].as_str() {
            Some("array") => format!("list of {}", self.type_name(&schema["items"])),
            Some("object") => {
                let fields = schema["properties"].as_object().unwrap().keys();
                let fields: Vec<String> = fields.map(|field| format!("`{field}`")).collect();
                format!("object, in JSON with {}", fields.join(", "))
            }
            Some(simple) => simple.to_owned(),
            None => panic!("no name for the type of {schema}"),
        }
    }
}

#[test]
fn the_manual_has_every_vm_setting() {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../../docs/vm-settings.md");
    let page = fs::read_to_string(&path).unwrap();
    let (introduction, written) = page.split_once(BEGIN).expect("the page says where the reference begins");
    let generated = Reference::new().text();

    for key in vm_file_keys() {
        let has_entry = generated.contains(&format!("- File key: `{key}`\n"));
        assert!(has_entry || introduction.contains(&format!("| `{key}` |")), "the file key `{key}` has no entry");
    }

    if env::var_os(WRITE).is_some() {
        return fs::write(&path, [introduction, BEGIN, &generated].concat()).unwrap();
    }
    assert!(
        generated == written,
        "docs/vm-settings.md is out of date; regenerate it: {WRITE}=1 cargo test -p pollux-cli --lib the_manual"
    );
}

#[test]
fn an_entry_has_every_spelling_of_its_setting() {
    let expected = "
### protect

Protection against the loss of its host. Changing it resets the lockstep limits to their defaults.

- File key: `protect`
- `vm create`: `--protect none|lockstep|restart`
- `vm set`: `--protect none|lockstep|restart`
- JSON field: `protection`
- Type: `none` or `lockstep` or `restart`
- Default: `restart`, if the cluster can provide it
- A change applies: immediately
";
    let generated = Reference::new().text();
    assert!(generated.contains(expected), "{generated}");
}

#[test]
#[should_panic(expected = "`VmSettings::sound` lacks its x-default")]
fn a_setting_without_an_entry_is_reported() {
    Reference::new().entry("sound", &json!({ "description": "Add a sound card.", "type": "boolean" }));
}
