//! The inputs of a dialog. `assets/form.js` reads the attributes that are written here.

use maud::{Markup, html};
use serde_json::{Value, json};

use crate::widgets::prose;

/// The name rule for VMs, volumes, pools and snapshots, as a hint. The daemon enforces it.
const NAME_RULE: &str = "Up to 40 of a-z, 0-9 and -, beginning with a letter.";

const MIB: u64 = 1 << 20;

/// One input of a dialog.
#[derive(Debug, Clone)]
pub(crate) struct FormField {
    label: String,
    /// Its dotted path in the request body; empty: it is not sent. After `[]`, its value is appended to a list.
    name: String,
    /// The text before its value in the command.
    flag: String,
    hint: &'static str,
    /// A valid value, which is shown while it is empty.
    example: Option<&'static str>,
    /// The text in the command if the user empties it. If that is empty, the request omits the field, too.
    if_emptied: Option<&'static str>,
    /// In a dialog that sends only changes, the text fields of one group are sent together.
    group: Option<&'static str>,
    input: FormInputKind,
}

/// The kinds of input. An empty one adds nothing to the command and to the request, unless it has had a value.
#[derive(Debug, Clone)]
pub(crate) enum FormInputKind {
    /// The name of a new object, with a default.
    Name(String),
    Text {
        required: bool,
    },
    /// A text with its present value.
    Setting(String),
    /// A time zone; if empty, that of the browser.
    TimeZone(String),
    /// A text that the command does not show: its flag names a file instead.
    Secret {
        required: bool,
    },
    /// A list of words, with a default. The command repeats the flag for each.
    Words(String),
    /// Several lines of text, with a default.
    Lines(String),
    /// A positive integer, with a default.
    Count(Option<u64>),
    /// A number that may be emptied, which sends 0. It is typed in units of `scale`, which `unit` names in the command.
    Limit {
        value: Option<u64>,
        scale: u64,
        unit: &'static str,
    },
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
    /// Only its flag, which the user does not see.
    Fixed,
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

impl FormField {
    pub(crate) fn new(label: &str, name: &str, flag: &str, input: FormInputKind) -> Self {
        let hint = if matches!(input, FormInputKind::Name(_)) { NAME_RULE } else { "" };
        Self {
            label: label.into(),
            name: name.into(),
            flag: flag.into(),
            hint,
            example: None,
            if_emptied: None,
            group: None,
            input,
        }
    }

    /// A setting that is on or off, for a flag that takes `yes` or `no`.
    pub(crate) fn yes_or_no(label: &str, name: &str, flag: &str, is_on: bool) -> Self {
        let preset = |is_on: bool| {
            let word = if is_on { "yes" } else { "no" };
            let body = name.rsplit('.').fold(json!(is_on), |inner, key| json!({ key: inner }));
            FormPreset::new(word, format!("{flag}{word}"), body)
        };
        Self::new(label, "", "", FormInputKind::Preset(vec![preset(is_on), preset(!is_on)]))
    }

    pub(crate) fn hint(self, hint: &'static str) -> Self {
        Self { hint, ..self }
    }

    pub(crate) fn example(self, example: &'static str) -> Self {
        Self { example: Some(example), ..self }
    }

    /// For a request that replaces the whole object: emptying the field leaves it out.
    pub(crate) fn optional(self) -> Self {
        self.if_emptied("")
    }

    pub(crate) fn if_emptied(self, args: &'static str) -> Self {
        Self { if_emptied: Some(args), ..self }
    }

    pub(crate) fn group(self, group: &'static str) -> Self {
        Self { group: Some(group), ..self }
    }

    pub(crate) fn html(&self) -> Markup {
        if matches!(self.input, FormInputKind::Fixed) {
            return self.input_html();
        }
        let is_size = matches!(self.input, FormInputKind::Size { .. });
        html! {
            label.short[self.is_short()] {
                span { (self.label) @if is_size { " in " (self.input.typed_unit().0) } }
                (self.input_html())
                @if !self.hint.is_empty() { small { (prose(self.hint)) } }
            }
        }
    }

    /// True if it shares a line with its neighbours.
    fn is_short(&self) -> bool {
        let is_number =
            matches!(self.input, FormInputKind::Size { .. } | FormInputKind::Count(_) | FormInputKind::Limit { .. });
        let is_switch = matches!(&self.input, FormInputKind::Preset(presets) if presets.iter().all(|preset| preset.label.len() <= 3));
        is_number || is_switch || self.name.ends_with("bridge") || self.name.ends_with("[]")
    }

    fn input_html(&self) -> Markup {
        let name = Some(self.name.as_str()).filter(|name| !name.is_empty());
        let flag = &self.flag;
        match &self.input {
            FormInputKind::Name(value) => self.text_html("text", value, true),
            FormInputKind::Text { required } => self.text_html("text", "", *required),
            FormInputKind::Setting(value) => self.text_html("text", value, false),
            FormInputKind::TimeZone(value) => self.text_html("zone", value, true),
            FormInputKind::Secret { required } => self.text_html("secret", "", *required),
            FormInputKind::Words(value) => self.text_html("words", value, false),
            FormInputKind::Lines(value) => html! { textarea name=[name] data-flag=(flag) rows="3" { (value) } },
            FormInputKind::Count(value) => html! {
                input type="number" name=[name] data-flag=(flag) value=[value] min="1" required[value.is_some()];
            },
            FormInputKind::Limit { value, scale, unit } => html! {
                input type="number" name=[name] data-flag=(flag) data-kind="limit" data-scale=(scale) data-unit=(unit)
                    data-if-emptied=[self.if_emptied] value=[value.map(|value| value as f64 / *scale as f64)] min="0"
                    step=(if *scale == 1 { "1" } else { "any" });
            },
            FormInputKind::Size { unit, value } => {
                let typed_mib = self.input.typed_unit().1;
                let typed = self.input.default_mib().map(|mib| mib as f64 / typed_mib as f64);
                html! {
                    input type="number" name=[name] data-flag=(flag) data-typed-mib=(typed_mib)
                        data-units-per-mib=(MIB / unit) value=[typed] min="0" step="any" required[value.is_some()];
                }
            }
            FormInputKind::Check => html! { input type="checkbox" name=[name] data-flag=(flag); },
            FormInputKind::Choice(choices) => html! {
                select name=[name] data-flag=(flag) { @for (value, label) in choices { option value=(value) { (label) } } }
            },
            FormInputKind::Preset(presets) => html! {
                select data-preset {
                    @for preset in presets {
                        option data-flag=(preset.args) data-body=(preset.body) data-proposes=(preset.defaults) {
                            (preset.label)
                        }
                    }
                }
            },
            FormInputKind::File(extensions) => html! { input type="file" data-flag=(flag) accept=(extensions); },
            FormInputKind::Confirm(name) => {
                html! { input required pattern=(name) title=(name) autocapitalize="none" autocomplete="off"; }
            }
            FormInputKind::Fixed => html! { input type="hidden" data-flag=(flag); },
        }
    }

    fn text_html(&self, kind: &str, value: &str, required: bool) -> Markup {
        let name = Some(self.name.as_str()).filter(|name| !name.is_empty());
        let is_secret = kind == "secret";
        html! {
            // `new-password` keeps a browser from filling in the user's own key.
            input type=(if is_secret { "password" } else { "text" }) name=[name] data-flag=(self.flag) data-kind=(kind)
                data-if-emptied=[self.if_emptied] data-group=[self.group]
                value=(value) placeholder=[self.example] required[required]
                autocapitalize="none" autocomplete=(if is_secret { "new-password" } else { "off" }) spellcheck="false";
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

    /// A choice of words, of which `present` is preselected.
    pub(crate) fn one_of(words: &[&str], present: &str) -> Self {
        let choices = words.iter().map(|word| ((*word).to_owned(), (*word).to_owned())).collect();
        Self::Choice(choices).preselect(present)
    }

    /// A choice with this value first. One that it lacks is added, so that a dialog never changes it unasked.
    pub(crate) fn preselect(self, present: &str) -> Self {
        let Self::Choice(mut choices) = self else { return self };
        match choices.iter().position(|(value, _)| value == present) {
            Some(index) => choices[..=index].rotate_right(1),
            None => choices.insert(0, (present.to_owned(), present.to_owned())),
        }
        Self::Choice(choices)
    }

    pub(crate) fn count_limit(value: Option<u64>) -> Self {
        Self::Limit { value, scale: 1, unit: "" }
    }

    /// A rate in bytes per second, which is typed in MB/s.
    pub(crate) fn rate_limit(value: Option<u64>) -> Self {
        Self::Limit { value, scale: 1_000_000, unit: "MB" }
    }
}
