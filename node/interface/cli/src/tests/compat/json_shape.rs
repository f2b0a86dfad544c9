//! Derives the shape of a JSON value from a type, by tracing its deserialization, or from an example.

use serde::{
    Deserializer,
    de::{
        DeserializeOwned, DeserializeSeed, EnumAccess, Error as _, IntoDeserializer, MapAccess, SeqAccess,
        VariantAccess, Visitor, value::Error,
    },
    forward_to_deserialize_any,
};
use serde_json::Value;

use super::NULLABLE;

/// The structure of a JSON value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum JsonShape {
    /// Several types are accepted.
    Any,
    Boolean,
    Number,
    Text,
    /// One of these words.
    Choice(Vec<String>),
    /// An object with one of these keys. The shape is that of the first.
    OneOf(Vec<String>, Box<JsonShape>),
    List(Box<JsonShape>),
    /// An object with arbitrary keys.
    Map(Box<JsonShape>),
    Object(Vec<(String, JsonShape)>),
    /// Or `null`.
    Nullable(Box<JsonShape>),
}

impl JsonShape {
    /// The shape of what is read into a `T`.
    pub(crate) fn of<T: DeserializeOwned>() -> Self {
        let mut shape = Self::Any;
        if let Err(error) = T::deserialize(JsonShapeTracer(&mut shape)) {
            panic!("{} has something that is not traced yet: {error}", std::any::type_name::<T>());
        }
        shape
    }

    /// The shape of an example, whose lists must not be empty.
    pub(super) fn from_example(example: &Value) -> Self {
        match example {
            Value::Null => Self::Nullable(Box::new(Self::Any)),
            Value::Bool(_) => Self::Boolean,
            Value::Number(_) => Self::Number,
            Value::String(_) => Self::Text,
            Value::Array(items) => Self::List(Box::new(Self::from_example(&items[0]))),
            Value::Object(fields) => {
                Self::Object(fields.iter().map(|(name, value)| (name.clone(), Self::from_example(value))).collect())
            }
        }
    }

    /// An example value with every field set.
    pub(crate) fn example(&self) -> Value {
        match self {
            Self::Any | Self::Number => 1.into(),
            Self::Boolean => true.into(),
            Self::Text => "x".into(),
            Self::Choice(words) => words[0].as_str().into(),
            Self::OneOf(keys, first) => Value::Object([(keys[0].clone(), first.example())].into_iter().collect()),
            Self::List(inner) => Value::Array(vec![inner.example()]),
            Self::Map(inner) => Value::Object([("x".to_owned(), inner.example())].into_iter().collect()),
            Self::Object(fields) => fields.iter().map(|(name, shape)| (name.clone(), shape.example())).collect(),
            Self::Nullable(shape) => shape.example(),
        }
    }

    /// Calls `each` with the path of every part, starting at `name`, and a fact about it.
    pub(super) fn describe(&self, name: &str, each: &mut impl FnMut(&str, String)) {
        let mut kind = |kind: &str| each(name, kind.to_owned());
        match self {
            Self::Any => kind("several kinds"),
            Self::Boolean => kind("boolean"),
            Self::Number => kind("number"),
            Self::Text => kind("text"),
            Self::Choice(words) => {
                kind("text");
                words.iter().for_each(|word| each(name, format!("{word:?}")));
            }
            Self::OneOf(keys, _) => {
                kind("object");
                keys.iter().for_each(|key| each(&format!("{name}.{key}"), "object".into()));
            }
            Self::List(inner) => {
                kind("list");
                inner.describe(&format!("{name}[]"), each);
            }
            Self::Map(inner) => {
                kind("object by names");
                inner.describe(&format!("{name}.*"), each);
            }
            Self::Object(fields) => {
                kind("object");
                fields.iter().for_each(|(field, shape)| shape.describe(&format!("{name}.{field}"), each));
            }
            Self::Nullable(shape) => {
                kind(NULLABLE);
                shape.describe(name, each);
            }
        }
    }
}

/// A deserializer that supplies whatever is requested, and records the request.
struct JsonShapeTracer<'a>(&'a mut JsonShape);

macro_rules! numbers {
    ($($method:ident)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            *self.0 = JsonShape::Number;
            visitor.visit_u64(1)
        })*
    };
}

impl<'de> Deserializer<'de> for JsonShapeTracer<'_> {
    type Error = Error;

    numbers! {
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_u8 deserialize_u16 deserialize_u32
        deserialize_u64 deserialize_f32 deserialize_f64
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        *self.0 = JsonShape::Any;
        visitor.visit_u64(1)
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        *self.0 = JsonShape::Boolean;
        visitor.visit_bool(true)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        *self.0 = JsonShape::Text;
        visitor.visit_str("x")
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(JsonShapeTracer(wrap(self.0, JsonShape::Nullable)))
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(ShapeTracerSingleEntry(Some(wrap(self.0, JsonShape::List))))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(ShapeTracerSingleEntry(Some(wrap(self.0, JsonShape::Map))))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let mut found = Vec::new();
        let names = names.iter();
        let read = visitor.visit_map(ShapeTracerStructFields { names, found: &mut found });
        *self.0 = JsonShape::Object(found);
        read
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        words: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_enum(ShapeTracerFirstVariant(self.0, words.iter().map(|word| (*word).to_owned()).collect()))
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, name: &'static str, visitor: V) -> Result<V::Value, Error> {
        // A `PartialVm` first reads any object, which reveals nothing, and then checks it as a `CreateVm`.
        if name != "UnparsedCreateVm" {
            return self.deserialize_any(visitor);
        }
        *self.0 = JsonShape::of::<pollux_api::CreateVm>();
        visitor.visit_newtype_struct(self.0.example()).map_err(Error::custom)
    }

    forward_to_deserialize_any! {
        char bytes byte_buf unit unit_struct tuple tuple_struct identifier ignored_any
    }
}

/// Turns `shape` into a container of this `kind`, and returns its inner shape.
fn wrap(shape: &mut JsonShape, kind: fn(Box<JsonShape>) -> JsonShape) -> &mut JsonShape {
    *shape = kind(Box::new(JsonShape::Any));
    let (JsonShape::Nullable(inner) | JsonShape::List(inner) | JsonShape::Map(inner)) = shape else {
        unreachable!("it was made so")
    };
    inner
}

/// The first variant of an enum with these names.
struct ShapeTracerFirstVariant<'a>(&'a mut JsonShape, Vec<String>);

impl<'de> EnumAccess<'de> for ShapeTracerFirstVariant<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<(T::Value, Self), Error> {
        Ok((seed.deserialize(IntoDeserializer::<Error>::into_deserializer(self.1[0].as_str()))?, self))
    }
}

impl<'de> VariantAccess<'de> for ShapeTracerFirstVariant<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        *self.0 = JsonShape::Choice(self.1);
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        let mut first = JsonShape::Any;
        let value = seed.deserialize(JsonShapeTracer(&mut first));
        *self.0 = JsonShape::OneOf(self.1, Box::new(first));
        value
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, _: V) -> Result<V::Value, Error> {
        Err(Error::custom("a tuple variant"))
    }

    fn struct_variant<V: Visitor<'de>>(self, _: &'static [&'static str], _: V) -> Result<V::Value, Error> {
        Err(Error::custom("a struct variant"))
    }
}

/// A list of one item, or a map of one entry.
struct ShapeTracerSingleEntry<'a>(Option<&'a mut JsonShape>);

impl<'de> SeqAccess<'de> for ShapeTracerSingleEntry<'_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Error> {
        self.0.take().map(|shape| seed.deserialize(JsonShapeTracer(shape))).transpose()
    }
}

impl<'de> MapAccess<'de> for ShapeTracerSingleEntry<'_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Error> {
        self.0.is_some().then(|| seed.deserialize("x".into_deserializer())).transpose()
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        seed.deserialize(JsonShapeTracer(self.0.take().expect("there was a key")))
    }
}

/// All fields of an object.
struct ShapeTracerStructFields<'a> {
    names: std::slice::Iter<'static, &'static str>,
    found: &'a mut Vec<(String, JsonShape)>,
}

impl<'de> MapAccess<'de> for ShapeTracerStructFields<'_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Error> {
        let Some(name) = self.names.next() else { return Ok(None) };
        self.found.push(((*name).to_owned(), JsonShape::Any));
        seed.deserialize((*name).into_deserializer()).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        seed.deserialize(JsonShapeTracer(&mut self.found.last_mut().expect("there was a key").1))
    }
}
