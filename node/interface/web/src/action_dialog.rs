//! A button with its dialog. The dialog shows a command and sends a request; each field adds to both, in
//! `assets/form.js`.

use maud::{Markup, html};
use pollux_api::UserRole;
use serde_json::{Value, json};

use crate::{cluster_view_model::PageRenderContext, widgets::prose};

/// The name rule for VMs, volumes, pools and snapshots, as a hint. The daemon enforces it.
const NAME_RULE: &str = "Up to 40 of a-z, 0-9 and -, beginning with a letter.";

const MIB: u64 = 1 << 20;

/// A change that a user can ask for.
#[derive(Debug, Clone)]
pub(crate) struct WebUiAction {
    label: &'static str,
    /// The label of the dialog's own button.
    submit: &'static str,
    title: String,
    about: String,
    /// The method and the path.
    pub(crate) request: String,
    body: Value,
    /// Without `pollux` and the fields' arguments.
    command: String,
    fields: Vec<FormField>,
    pub(crate) min_role: UserRole,
    style: &'static str,
    /// The function in `assets/` that runs it, if it takes more than one request.
    flow: Option<&'static str>,
}

/// One input of a dialog.
#[derive(Debug, Clone)]
pub(crate) struct FormField {
    label: String,
    /// Its dotted path in the request body; empty: it is not sent.
    name: &'static str,
    /// The text before its value in the command.
    flag: &'static str,
    hint: &'static str,
    input: FormInputKind,
}

/// The kinds of input. An empty one adds nothing to the command and to the request.
#[derive(Debug, Clone)]
pub(crate) enum FormInputKind {
    /// The name of a new object, with a default.
    Name(String),
    Text {
        required: bool,
    },
    /// A list of words, with a default. The command repeats the flag for each.
    Words(String),
    /// Several lines of text, with a default.
    Lines(String),
    /// A positive integer, with a default.
    Count(Option<u64>),
    /// A size entered in GiB, or in MiB if the default is no round number of them. The API and the default use units
    /// of `unit` bytes.
    Size {
        unit: u64,
        value: Option<u64>,
    },
    Check,
    /// Values with their labels. The first is preselected.
    Choice(Vec<(String, String)>),
    /// The first is preselected.
    Preset(Vec<FormPreset>),
    /// A local file, with its allowed extensions.
    File(&'static str),
    /// This name has to be typed.
    Confirm(String),
}

/// A choice that sets several values.
#[derive(Debug, Clone)]
pub(crate) struct FormPreset {
    label: String,
    /// Its part of the command, and of the request.
    args: String,
    body: Value,
    /// Values for other fields, by their names, unless the user has typed some.
    defaults: Value,
}

impl FormPreset {
    pub(crate) fn new(label: &str, args: impl Into<String>, body: Value) -> Self {
        Self { label: label.to_owned(), args: args.into(), body, defaults: json!({}) }
    }

    pub(crate) fn with_defaults(self, defaults: Value) -> Self {
        Self { defaults, ..self }
    }
}

impl WebUiAction {
    /// An operator action with an empty body and no fields.
    pub(crate) fn new(label: &'static str, title: String, request: String, command: String) -> Self {
        Self {
            label,
            submit: label,
            title,
            about: String::new(),
            request,
            body: json!({}),
            command,
            fields: Vec::new(),
            min_role: UserRole::Operator,
            style: "",
            flow: None,
        }
    }

    pub(crate) fn about(self, about: impl Into<String>) -> Self {
        Self { about: about.into(), ..self }
    }

    /// Adds a word to the command that may need quoting.
    pub(crate) fn argument(self, word: &str) -> Self {
        let is_plain = word.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_.@".contains(letter));
        let word = if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) };
        Self { command: format!("{} {word}", self.command), ..self }
    }

    pub(crate) fn submit(self, submit: &'static str) -> Self {
        Self { submit, ..self }
    }

    pub(crate) fn body(self, body: Value) -> Self {
        Self { body, ..self }
    }

    pub(crate) fn field(self, label: &str, name: &'static str, flag: &'static str, input: FormInputKind) -> Self {
        self.field_with_hint(label, "", name, flag, input)
    }

    pub(crate) fn field_with_hint(
        mut self,
        label: &str,
        hint: &'static str,
        name: &'static str,
        flag: &'static str,
        input: FormInputKind,
    ) -> Self {
        self.fields.push(FormField { label: label.to_owned(), name, flag, hint, input });
        self
    }

    pub(crate) fn flow(self, flow: &'static str) -> Self {
        Self { flow: Some(flow), ..self }
    }

    pub(crate) fn primary(self) -> Self {
        Self { style: "primary", ..self }
    }

    pub(crate) fn for_admins(self) -> Self {
        Self { min_role: UserRole::Admin, ..self }
    }

    /// Marks an action that loses data: only admins may run it, after typing the object's name.
    pub(crate) fn destructive(self, name: &str) -> Self {
        let confirmation = FormInputKind::Confirm(name.to_owned());
        let action = self.for_admins().field(&format!("Type {name} to confirm"), "", "", confirmation);
        Self { style: "danger", ..action }
    }

    /// Nothing for a user without the role.
    pub(crate) fn button(&self, ctx: PageRenderContext<'_>) -> Markup {
        let id =
            format!("do-{}-{}", self.command, self.label).replace(|letter: char| !letter.is_ascii_alphanumeric(), "-");
        html! {
            @if self.is_offered_to(ctx) {
                span.action id=(id) {
                    button.(self.style) type="button" aria-haspopup="dialog" title={ "pollux " (self.command) }
                        disabled[!ctx.cluster.quorum]
                    {
                        (self.label)
                    }
                    template { (self.form()) }
                }
            }
        }
    }

    /// For display only: the server enforces access.
    fn is_offered_to(&self, ctx: PageRenderContext<'_>) -> bool {
        let is_open = self
            .request
            .split_once(' ')
            .is_some_and(|(method, path)| pollux_http::is_open_to_limited_users(method, path));
        ctx.has_role(self.min_role) && (is_open || !ctx.user.is_limited())
    }

    fn form(&self) -> Markup {
        let style = if self.style.is_empty() { "primary" } else { self.style };
        html! {
            form data-request=(self.request) data-body=(self.body) data-command={ "pollux " (self.command) }
                data-flow=[self.flow]
            {
                h2 { (self.title) }
                @if !self.about.is_empty() { p { (prose(&self.about)) } }
                fieldset { @for field in &self.fields { (field.html()) } }
                .outlook role="status" {}
                .command { code aria-label="Equivalent command" {} button.quiet type="button" data-copy { "Copy" } }
                p.failure role="alert" {}
                .buttons { button type="button" data-close { "Close" } button.(style) { (self.submit) } }
            }
        }
    }
}

impl FormField {
    fn html(&self) -> Markup {
        let hint = if matches!(self.input, FormInputKind::Name(_)) { NAME_RULE } else { self.hint };
        let is_size = matches!(self.input, FormInputKind::Size { .. });
        let is_short = is_size || matches!(self.input, FormInputKind::Count(_)) || self.name.ends_with("bridge");
        html! {
            label.short[is_short] {
                span { (self.label) @if is_size { " in " (self.input.typed_unit().0) } }
                (self.input_html())
                @if !hint.is_empty() { small { (prose(hint)) } }
            }
        }
    }

    fn input_html(&self) -> Markup {
        let name = if self.name.is_empty() { None } else { Some(self.name) };
        let flag = self.flag;
        match &self.input {
            FormInputKind::Name(value) => {
                html! {
                    input name=[name] data-flag=(flag) value=(value) required autocapitalize="none" autocomplete="off";
                }
            }
            FormInputKind::Text { required } => {
                html! {
                    input name=[name] data-flag=(flag) required[*required] autocapitalize="none" autocomplete="off"
                        spellcheck="false";
                }
            }
            FormInputKind::Words(value) => {
                html! {
                    input name=[name] data-flag=(flag) data-words value=(value) autocapitalize="none" autocomplete="off"
                        spellcheck="false";
                }
            }
            FormInputKind::Lines(value) => html! { textarea name=[name] data-flag=(flag) rows="3" { (value) } },
            FormInputKind::Count(value) => {
                html! {
                    input type="number" name=[name] data-flag=(flag) value=[value] min="1" required[value.is_some()];
                }
            }
            FormInputKind::Size { unit, value } => {
                let mib = self.input.default_mib();
                let typed_mib = self.input.typed_unit().1;
                let typed = mib.map(|mib| mib as f64 / typed_mib as f64);
                html! {
                    input type="number" name=[name] data-flag=(flag) data-typed-mib=(typed_mib)
                        data-units-per-mib=(MIB / unit) value=[typed] min="0" step="any" required[value.is_some()];
                }
            }
            FormInputKind::Check => html! { input type="checkbox" name=[name] data-flag=(flag); },
            FormInputKind::Choice(choices) => {
                html! {
                    select name=[name] data-flag=(flag) {
                        @for (value, label) in choices { option value=(value) { (label) } }
                    }
                }
            }
            FormInputKind::Preset(presets) => {
                html! {
                    select data-preset {
                        @for preset in presets {
                            option data-flag=(preset.args) data-body=(preset.body) data-proposes=(preset.defaults) {
                                (preset.label)
                            }
                        }
                    }
                }
            }
            FormInputKind::File(extensions) => html! { input type="file" data-flag=(flag) accept=(extensions); },
            FormInputKind::Confirm(name) => {
                html! { input required pattern=(name) title=(name) autocapitalize="none" autocomplete="off"; }
            }
        }
    }
}

impl FormInputKind {
    /// The default of a size, rounded up.
    fn default_mib(&self) -> Option<u64> {
        let Self::Size { unit, value } = self else { return None };
        Some(value.as_ref()?.saturating_mul(*unit).div_ceil(MIB))
    }

    /// The unit in which a size is typed, with its number of MiB.
    fn typed_unit(&self) -> (&'static str, u64) {
        // Halves and quarters of a GiB read well.
        if self.default_mib().is_none_or(|mib| mib.is_multiple_of(256)) { ("GiB", 1024) } else { ("MiB", 1) }
    }

    /// A choice of names, preceded by an empty option if `none` labels one.
    pub(crate) fn names<'a>(none: Option<&str>, names: impl IntoIterator<Item = &'a String>) -> Self {
        let mut choices = Vec::new();
        if let Some(label) = none {
            choices.push((String::new(), label.to_owned()));
        }
        choices.extend(names.into_iter().map(|name| (name.clone(), name.clone())));
        Self::Choice(choices)
    }
}
