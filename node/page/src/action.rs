//! A button with its dialog. The dialog shows a command and sends a request; each field adds to both, in `assets/form.js`.

use maud::{Markup, html};
use pollux_api::UserRole;
use serde_json::{Value, json};

use crate::{overview::Scene, parts::prose};

/// The rule for names of VMs, volumes, pools and snapshots, as browsers check it and as people read it.
const NAME_PATTERN: &str = r"[a-z][a-z0-9\-]{0,39}";
const NAME_RULE: &str = "Up to 40 of a-z, 0-9 and -, beginning with a letter.";

/// A change that a user can ask for.
#[derive(Debug, Clone)]
pub(crate) struct Action {
    label: &'static str,
    /// The label of the dialog's own button.
    submit: &'static str,
    title: String,
    about: String,
    /// The method and the path.
    pub(crate) request: String,
    body: Value,
    /// Without `pollux`, and without the words of the fields.
    command: String,
    fields: Vec<Field>,
    pub(crate) least: UserRole,
    style: &'static str,
    /// The function in `assets/` that carries it out, if one request is not all.
    flow: Option<&'static str>,
}

/// One input of a dialog.
#[derive(Debug, Clone)]
pub(crate) struct Field {
    label: String,
    /// Its place in the request's body, with dots between the levels; empty: it is not sent.
    name: &'static str,
    /// The text before its value in the command.
    flag: &'static str,
    hint: &'static str,
    input: Input,
}

/// The kinds of input. An empty one adds nothing to the command and to the request.
#[derive(Debug, Clone)]
pub(crate) enum Input {
    /// The name of something new, with a proposal.
    Name(String),
    Text {
        required: bool,
    },
    /// A whole number from 1, with a proposal.
    Count(Option<u64>),
    /// An amount that people give in GiB, and the API takes in units of `unit` bytes; with a proposal in those.
    Size {
        unit: u64,
        value: Option<u64>,
    },
    Check,
    /// Values with their labels. The first is chosen.
    Choice(Vec<(String, String)>),
    /// The first is chosen.
    Preset(Vec<Preset>),
    /// A file of the user's machine, with the endings that it may have.
    File(&'static str),
    /// This name has to be typed.
    Confirm(String),
}

/// A choice that is more than one value.
#[derive(Debug, Clone)]
pub(crate) struct Preset {
    label: &'static str,
    /// Its part of the command, and of the request.
    words: String,
    body: Value,
    /// Values for other fields, by their names, unless the user has typed some.
    proposes: Value,
}

impl Preset {
    pub(crate) fn new(label: &'static str, words: impl Into<String>, body: Value) -> Self {
        Self { label, words: words.into(), body, proposes: json!({}) }
    }

    pub(crate) fn proposing(self, proposes: Value) -> Self {
        Self { proposes, ..self }
    }
}

impl Action {
    /// One for operators, with an empty body and no fields.
    pub(crate) fn new(label: &'static str, title: String, request: String, command: String) -> Self {
        let (about, body, fields) = (String::new(), json!({}), Vec::new());
        Self {
            label,
            submit: label,
            title,
            about,
            request,
            body,
            command,
            fields,
            least: UserRole::Operator,
            style: "",
            flow: None,
        }
    }

    pub(crate) fn about(self, about: impl Into<String>) -> Self {
        Self { about: about.into(), ..self }
    }

    pub(crate) fn submit(self, submit: &'static str) -> Self {
        Self { submit, ..self }
    }

    pub(crate) fn body(self, body: Value) -> Self {
        Self { body, ..self }
    }

    pub(crate) fn field(self, label: &str, name: &'static str, flag: &'static str, input: Input) -> Self {
        self.explained(label, "", name, flag, input)
    }

    pub(crate) fn explained(
        mut self,
        label: &str,
        hint: &'static str,
        name: &'static str,
        flag: &'static str,
        input: Input,
    ) -> Self {
        self.fields.push(Field { label: label.to_owned(), name, flag, hint, input });
        self
    }

    pub(crate) fn flow(self, flow: &'static str) -> Self {
        Self { flow: Some(flow), ..self }
    }

    pub(crate) fn primary(self) -> Self {
        Self { style: "primary", ..self }
    }

    pub(crate) fn for_admins(self) -> Self {
        Self { least: UserRole::Admin, ..self }
    }

    /// It loses data: it is for admins, who type the name of the object.
    pub(crate) fn destroys(self, name: &str) -> Self {
        let typed =
            self.for_admins().field(&format!("Type {name} to confirm"), "", "", Input::Confirm(name.to_owned()));
        Self { style: "danger", ..typed }
    }

    /// Nothing for a user without the role.
    pub(crate) fn button(&self, scene: Scene<'_>) -> Markup {
        let id = format!("do-{}", self.command.replace(|letter: char| !letter.is_ascii_alphanumeric(), "-"));
        html! { @if scene.may(self.least) { span.action id=(id) {
            button.(self.style) type="button" aria-haspopup="dialog" title={ "pollux " (self.command) } disabled[!scene.cluster.quorum] { (self.label) }
            template { (self.form()) }
        } } }
    }

    fn form(&self) -> Markup {
        let style = if self.style.is_empty() { "primary" } else { self.style };
        html! {
            form data-request=(self.request) data-body=(self.body) data-command={ "pollux " (self.command) } data-flow=[self.flow] {
                h2 { (self.title) }
                @if !self.about.is_empty() { p { (prose(&self.about)) } }
                fieldset { @for field in &self.fields { (field.html()) } }
                .outlook role="status" {}
                .command { code aria-label="The same as a command" {} button.quiet type="button" data-copy { "Copy" } }
                p.failure role="alert" {}
                .buttons { button type="button" data-close { "Close" } button.(style) { (self.submit) } }
            }
        }
    }
}

impl Field {
    fn html(&self) -> Markup {
        let (name, flag) = (Some(self.name).filter(|name| !name.is_empty()), self.flag);
        let hint = if matches!(self.input, Input::Name(_)) { NAME_RULE } else { self.hint };
        let input = html! { @match &self.input {
            Input::Name(value) => input name=[name] data-flag=(flag) value=(value) required pattern=(NAME_PATTERN) title=(NAME_RULE) autocapitalize="none" autocomplete="off";,
            Input::Text { required } => input name=[name] data-flag=(flag) required[*required] autocapitalize="none" autocomplete="off" spellcheck="false";,
            Input::Count(value) => input type="number" name=[name] data-flag=(flag) value=[value] min="1" required[value.is_some()];,
            Input::Size { unit, value } => {
                @let scale = (1_u64 << 30) / unit;
                input type="number" name=[name] data-flag=(flag) data-scale=(scale) value=[value.map(|it| it as f64 / scale as f64)] min="0" step="any" required[value.is_some()];
            },
            Input::Check => input type="checkbox" name=[name] data-flag=(flag);,
            Input::Choice(all) => select name=[name] data-flag=(flag) { @for (value, label) in all { option value=(value) { (label) } } },
            Input::Preset(all) => select data-preset { @for it in all { option data-flag=(it.words) data-body=(it.body) data-proposes=(it.proposes) { (it.label) } } },
            Input::File(endings) => input type="file" data-flag=(flag) accept=(endings);,
            Input::Confirm(name) => input required pattern=(name) title=(name) autocapitalize="none" autocomplete="off";,
        } };
        let is_short = matches!(self.input, Input::Count(_) | Input::Size { .. }) || self.name.ends_with("bridge");
        html! { label.short[is_short] { span { (self.label) } (input) @if !hint.is_empty() { small { (prose(hint)) } } } }
    }
}

impl Input {
    /// A choice of names, after one for none of them if that has a label.
    pub(crate) fn names<'a>(none: Option<&str>, names: impl IntoIterator<Item = &'a String>) -> Self {
        let none = none.map(|label| (String::new(), label.to_owned()));
        Self::Choice(none.into_iter().chain(names.into_iter().map(|name| (name.clone(), name.clone()))).collect())
    }
}
