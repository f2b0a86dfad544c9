//! A button with its dialog. The dialog shows a command and sends a request; each field adds to both, in
//! `assets/form.js`.

use maud::{Markup, html};
use pollux_api::UserRole;
use serde_json::{Value, json};

use crate::{
    cluster_view_model::PageRenderContext,
    form_field::{FormField, FormInputKind},
    widgets::prose,
};

/// A change that a user can ask for.
#[derive(Debug, Clone)]
pub(crate) struct WebUiAction {
    label: &'static str,
    /// The label of the dialog's own button.
    submit: &'static str,
    title: String,
    about: String,
    /// The method and the path, into which `{name}` moves a field of the body.
    pub(crate) request: String,
    /// The same with placeholders, for a route that limited users may call although they may not call its neighbours.
    route: Option<&'static str>,
    body: Value,
    /// Without `pollux` and the fields' arguments.
    command: String,
    fields: Vec<FormField>,
    pub(crate) min_role: UserRole,
    style: &'static str,
    /// The function in `assets/` that runs it, if it takes more than one request.
    flow: Option<&'static str>,
    /// True if fields that the user leaves as they are add nothing.
    sends_only_changes: bool,
    /// The page that opens afterwards, in which `{name}` stands for a field of the body.
    next_page: Option<&'static str>,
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
            route: None,
            body: json!({}),
            command,
            fields: Vec::new(),
            min_role: UserRole::Operator,
            style: "",
            flow: None,
            sends_only_changes: false,
            next_page: None,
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

    /// Adds a field. `name` is its dotted path in the body, and `flag` the text before its value in the command.
    pub(crate) fn field(self, label: &str, name: &str, flag: &str, input: FormInputKind) -> Self {
        self.with(FormField::new(label, name, flag, input))
    }

    pub(crate) fn field_with_hint(
        self,
        label: &str,
        hint: &'static str,
        name: &str,
        flag: &str,
        input: FormInputKind,
    ) -> Self {
        self.with(FormField::new(label, name, flag, input).hint(hint))
    }

    pub(crate) fn with(mut self, field: FormField) -> Self {
        self.fields.push(field);
        self
    }

    /// Adds text to the command, after the fields so far.
    pub(crate) fn fixed(self, text: &str) -> Self {
        self.field("", "", text, FormInputKind::Fixed)
    }

    /// For a dialog that shows present settings: it must not undo what somebody else changes meanwhile.
    pub(crate) fn only_changes(self) -> Self {
        Self { sends_only_changes: true, submit: "Save", ..self }
    }

    pub(crate) fn route(self, route: &'static str) -> Self {
        Self { route: Some(route), ..self }
    }

    pub(crate) fn then_open(self, page: &'static str) -> Self {
        Self { next_page: Some(page), ..self }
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
            .route
            .unwrap_or(&self.request)
            .split_once(' ')
            .is_some_and(|(method, path)| pollux_http::is_open_to_limited_users(method, path));
        ctx.has_role(self.min_role) && (is_open || !ctx.user.is_limited())
    }

    fn form(&self) -> Markup {
        let style = if self.style.is_empty() { "primary" } else { self.style };
        html! {
            form data-request=(self.request) data-body=(self.body) data-command={ "pollux " (self.command) }
                data-flow=[self.flow] data-only-changes[self.sends_only_changes] data-next-page=[self.next_page]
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

/// The buttons of several actions, side by side.
pub(crate) fn buttons(ctx: PageRenderContext<'_>, actions: impl IntoIterator<Item = WebUiAction>) -> Markup {
    html! { .buttons { @for action in actions { (action.button(ctx)) } } }
}
