//! A bounded XML tree without namespaces and letter case, in both of which exporters differ. Entities of a DTD are not
//! expanded.

use quick_xml::{
    Reader,
    escape::{resolve_predefined_entity, unescape},
    events::{BytesStart, Event},
};

/// Maximum nesting. VirtualBox nests its snapshots.
const DEPTH_MAX: usize = 128;
/// Maximum number of elements and attributes together. Each takes many times its length in memory.
const NODES_MAX: usize = 200_000;

/// The text is not well-formed, or is over a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("is not well-formed XML (line {line})")]
pub struct MalformedXml {
    /// The line at which parsing stopped, from 1.
    pub line: usize,
}

/// An element, with all that is inside it.
#[derive(Debug, Default)]
pub struct Element {
    /// In lower case, without its prefix.
    pub name: String,
    /// Names and values. The names are written like the element's.
    pub attributes: Vec<(String, String)>,
    text: String,
    /// In the order of the document.
    pub children: Vec<Element>,
}

impl Element {
    fn new(start: &BytesStart<'_>) -> Option<Self> {
        let mut attributes = Vec::new();
        for attribute in start.attributes().with_checks(false).take(NODES_MAX) {
            let attribute = attribute.ok()?;
            // Some exporters leave an ampersand in a URL as it is.
            let value = unescape(&attribute.value).map_or_else(|_| attribute.value.to_string(), Into::into);
            if attribute.key.as_namespace_binding().is_none() {
                attributes.push((attribute.key.local_name().as_ref().to_ascii_lowercase(), value));
            }
        }
        Some(Self { name: start.local_name().as_ref().to_ascii_lowercase(), attributes, ..Self::default() })
    }

    /// The value of an attribute; empty if it has none.
    #[must_use]
    pub fn attribute(&self, name: &str) -> &str {
        self.attributes.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value.trim())
    }

    /// The text directly inside it, trimmed.
    #[must_use]
    pub fn text(&self) -> &str {
        self.text.trim()
    }

    /// The children of this name.
    pub fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Self> {
        self.children.iter().filter(move |child| child.name == name)
    }

    /// The first child of this name, or an empty element.
    #[must_use]
    pub fn child(&self, name: &str) -> &Self {
        static NONE: Element =
            Element { name: String::new(), attributes: Vec::new(), text: String::new(), children: Vec::new() };
        self.children.iter().find(|child| child.name == name).unwrap_or(&NONE)
    }

    /// False for the empty element that [`Self::child`] returns for a missing child.
    #[must_use]
    pub fn exists(&self) -> bool {
        !self.name.is_empty()
    }

    /// The outermost descendants that match, in order.
    pub fn find(&self, matches: &impl Fn(&Self) -> bool) -> Vec<&Self> {
        let mut found = Vec::new();
        for child in &self.children {
            if matches(child) {
                found.push(child);
            } else {
                found.extend(child.find(matches));
            }
        }
        found
    }

    /// The outermost descendants of this name.
    #[must_use]
    pub fn named(&self, name: &str) -> Vec<&Self> {
        self.find(&|element| element.name == name)
    }
}

/// Returns the root element.
///
/// # Errors
/// See [`MalformedXml`].
pub fn parse(text: &str) -> Result<Element, MalformedXml> {
    let mut reader = Reader::from_str(text);
    let config = reader.config_mut();
    config.expand_empty_elements = true;
    config.allow_dangling_amp = true;

    // The elements whose end tag is still to come, the root first.
    let mut open: Vec<Element> = Vec::new();
    let mut nodes = 0;
    loop {
        let offset = usize::try_from(reader.buffer_position()).unwrap_or(usize::MAX);
        let malformed = || MalformedXml { line: 1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count() };
        let content = match reader.read_event().map_err(|_| malformed())? {
            Event::Start(start) if open.len() < DEPTH_MAX => {
                let element = Element::new(&start).ok_or_else(malformed)?;
                nodes += 1 + element.attributes.len();
                if nodes > NODES_MAX {
                    return Err(malformed());
                }
                open.push(element);
                continue;
            }
            Event::End(_) => {
                let element = open.pop().ok_or_else(malformed)?;
                let Some(parent) = open.last_mut() else { return Ok(element) };
                parent.children.push(element);
                continue;
            }
            Event::Text(text) => text.to_string(),
            Event::CData(text) => text.to_string(),
            Event::GeneralRef(reference) => match reference.resolve_char_ref() {
                Ok(Some(letter)) => letter.to_string(),
                _ => resolve_predefined_entity(&reference).unwrap_or_default().to_owned(),
            },
            // The nesting is too deep, or the text ends before the root does.
            Event::Start(_) | Event::Eof => return Err(malformed()),
            Event::Empty(_) | Event::Comment(_) | Event::Decl(_) | Event::PI(_) | Event::DocType(_) => continue,
        };
        if let Some(element) = open.last_mut() {
            element.text += &content;
        }
    }
}
