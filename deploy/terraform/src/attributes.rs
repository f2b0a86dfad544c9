//! The attributes of a resource, and their values.

use std::collections::BTreeMap;

use pollux_api::ApiError;
use rmpv::Value;
use serde::de::DeserializeOwned;

use crate::messages::{Attribute, Block, DynamicValue, NESTING_LIST, NestedType, Schema};

/// The values of a resource's attributes, by name.
pub(crate) type Values = BTreeMap<String, Value>;

/// The behaviour of an attribute.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Usage {
    /// It is required, and changed in place.
    Required,
    /// It is changed in place. While it is not set, it is not managed.
    Optional,
    /// It is required, and a change replaces the object.
    Identity,
    /// It is optional, and a change replaces the object.
    AtCreation,
    /// The cluster reports it.
    Computed,
}

pub(crate) enum Type {
    Bool,
    Number,
    Text,
    TextList,
    TextSet,
    ObjectList(Vec<AttributeSpec>),
}

impl Type {
    /// Gives each object of a list the fields that an earlier version did not store.
    pub(crate) fn add_missing_fields(&self, value: &mut Value) {
        let (Self::ObjectList(specs), Value::Array(objects)) = (self, value) else { return };
        for object in objects {
            let Value::Map(fields) = object else { continue };
            for AttributeSpec(name, ..) in specs {
                if fields.iter().all(|(key, _)| key.as_str() != Some(name)) {
                    fields.push(((*name).into(), Value::Nil));
                }
            }
        }
    }
}

/// An attribute: its name, type, usage and description.
pub(crate) struct AttributeSpec(pub &'static str, pub Type, pub Usage, pub &'static str);

impl From<AttributeSpec> for Attribute {
    fn from(AttributeSpec(name, value_type, usage, about): AttributeSpec) -> Self {
        let (type_json, nested) = match value_type {
            Type::Bool => (r#""bool""#, None),
            Type::Number => (r#""number""#, None),
            Type::Text => (r#""string""#, None),
            Type::TextList => (r#"["list","string"]"#, None),
            Type::TextSet => (r#"["set","string"]"#, None),
            Type::ObjectList(fields) => ("", Some(fields.into_iter().map(Self::from).collect())),
        };
        Self {
            name: name.into(),
            type_json: type_json.into(),
            description: about.into(),
            required: matches!(usage, Usage::Required | Usage::Identity),
            optional: matches!(usage, Usage::Optional | Usage::AtCreation),
            computed: usage == Usage::Computed,
            sensitive: ["key", "user_data"].contains(&name),
            nested_type: nested.map(|attributes| NestedType { attributes, nesting: NESTING_LIST }),
        }
    }
}

pub(crate) fn schema(about: &str, attributes: Vec<AttributeSpec>) -> Schema {
    let attributes = attributes.into_iter().map(Attribute::from).collect();
    Schema { block: Some(Block { attributes, description: about.into() }) }
}

/// The placeholder for a value that is known only after the change.
pub(crate) fn unknown() -> Value {
    Value::Ext(0, vec![0])
}

/// True if the value, or a part of it, is known only after the change.
pub(crate) fn has_unknown(value: &Value) -> bool {
    if let Some(items) = value.as_array() {
        return items.iter().any(has_unknown);
    }
    if let Some(fields) = value.as_map() {
        return fields.iter().any(|(_, field)| has_unknown(field));
    }
    value.is_ext()
}

/// True for null, an empty list and an empty text, which all mean the same for a new object.
pub(crate) fn is_empty(value: &Value) -> bool {
    value.is_nil() || value.as_array().is_some_and(Vec::is_empty) || value.as_str() == Some("")
}

/// `None`: the object does not exist.
pub(crate) fn decode(value: Option<DynamicValue>) -> Result<Option<Values>, rmpv::decode::Error> {
    let Some(DynamicValue { msgpack }) = value else { return Ok(None) };
    let Value::Map(fields) = rmpv::decode::read_value(&mut &msgpack[..])? else { return Ok(None) };
    Ok(fields.into_iter().map(|(name, value)| Some((name.as_str()?.to_owned(), value))).collect())
}

pub(crate) fn encode(values: Option<Values>) -> Result<Option<DynamicValue>, rmpv::encode::Error> {
    let object = match values {
        Some(values) => Value::Map(values.into_iter().map(|(name, value)| (name.into(), value)).collect()),
        None => Value::Nil,
    };
    let mut msgpack = Vec::new();
    rmpv::encode::write_value(&mut msgpack, &object)?;
    Ok(Some(DynamicValue { msgpack }))
}

/// Reads the values that are set and known. When a change is applied, only computed ones are still unknown.
pub(crate) fn parse<T: DeserializeOwned>(values: &Values) -> Result<T, ApiError> {
    let set: BTreeMap<_, _> = values.iter().filter(|(_, value)| !value.is_nil() && !has_unknown(value)).collect();
    serde_json::to_value(set).and_then(serde_json::from_value).map_err(|error| ApiError::invalid(error.to_string()))
}

pub(crate) fn from_json(object: serde_json::Value) -> Result<Values, ApiError> {
    serde_json::from_value(object).map_err(|error| ApiError::internal(error.to_string()))
}

/// The actual value, without what the configuration leaves open.
pub(crate) fn refreshed(prior: &Value, mut actual: Value) -> Value {
    if prior.is_nil() {
        return Value::Nil;
    }
    if let (Value::Array(prior), Value::Array(actual)) = (prior, &mut actual) {
        for (prior, item) in prior.iter().zip(actual) {
            let Value::Map(fields) = item else { continue };
            // A NIC keeps these unless they are set. Without a VLAN, it has none.
            let is_open =
                |name: &str| ["mac", "mtu", "model", "guard", "allow", "ips"].contains(&name) && prior[name].is_nil();
            for (name, value) in fields {
                if name.as_str().is_some_and(is_open) {
                    *value = Value::Nil;
                }
            }
        }
    }
    actual
}
