//! Decodes JSON as Docker's daemon does: struct keys match case-insensitively, `null` counts as
//! absent, and unknown keys are ignored.
//!
//! Map keys, such as labels, are left as they are. Errors include the path of the field.

use std::fmt::{self, Display, Formatter};

use serde::de::value::SeqDeserializer;
use serde::de::{
    self, DeserializeOwned, DeserializeSeed, Expected, IntoDeserializer, MapAccess, Unexpected,
    Visitor,
};
use serde::{Deserializer, forward_to_deserialize_any};
use serde_json::{Map, Value};
use types::Fault;

/// An error in a JSON body, with the path to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JsonError {
    /// Such as `TaskTemplate.Resources`. Empty for the whole body.
    pub path: String,
    pub problem: String,
}

/// Decodes a body. An empty body or `null` gives the default value.
///
/// # Errors
/// It is no JSON, has something behind it, or a value is not what its field wants.
pub fn decode_json<T: DeserializeOwned + Default>(body: &[u8]) -> Result<T, JsonError> {
    parse_document(body).and_then(decode_value)
}

/// Like [`decode_json`], from an already parsed value.
///
/// # Errors
/// A value is not what its field wants.
pub fn decode_value<T: DeserializeOwned + Default>(value: Value) -> Result<T, JsonError> {
    match value {
        Value::Null => Ok(T::default()),
        value => T::deserialize(CaseInsensitive(value)),
    }
}

/// Parses a body. An empty one is `null`.
pub(crate) fn parse_document(body: &[u8]) -> Result<Value, JsonError> {
    let body = base::decode_verbatim(body);
    let body =
        body.map_err(|_| <JsonError as de::Error>::custom("invalid JSON: it is not UTF-8"))?;
    if body.trim_ascii().is_empty() {
        return Ok(Value::Null);
    }
    let mut parser = serde_json::Deserializer::from_str(&body);
    let invalid = |error| <JsonError as de::Error>::custom(format!("invalid JSON: {error}"));
    let value = serde::Deserialize::deserialize(&mut parser).map_err(invalid)?;
    parser.end().map(|()| value).map_err(|_| de::Error::custom("unexpected content after JSON"))
}

impl JsonError {
    fn under(mut self, key: &str) -> Self {
        let below = std::mem::take(&mut self.path);
        self.path = if below.is_empty() { key.to_owned() } else { format!("{key}.{below}") };
        self
    }
}

impl Display for JsonError {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self.path.as_str() {
            "" => f.write_str(&self.problem),
            path => write!(f, "{path}: {}", self.problem),
        }
    }
}

impl std::error::Error for JsonError {}

impl From<JsonError> for Fault {
    fn from(error: JsonError) -> Self {
        Self::invalid(error.path, error.problem)
    }
}

impl de::Error for JsonError {
    fn custom<T: Display>(problem: T) -> Self {
        Self { path: String::new(), problem: problem.to_string() }
    }

    // `serde_json` words these for JSON: `null` instead of `unit value`.
    fn invalid_type(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::custom(<serde_json::Error as de::Error>::invalid_type(found, expected))
    }

    fn invalid_value(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::custom(<serde_json::Error as de::Error>::invalid_value(found, expected))
    }
}

/// A JSON value that matches the keys of structs case-insensitively.
///
/// Every visitor method that is called here is compiled once per API type. To keep the code small,
/// structs, lists and field names each call only the one method they need, and visitors are not
/// handed on to `serde_json`'s own deserializer.
struct CaseInsensitive(Value);

impl CaseInsensitive {
    fn into_fields(
        self,
        known: &'static [&'static str],
        expected: &dyn Expected,
    ) -> Result<Fields, JsonError> {
        let mut fields = match self.0 {
            Value::Object(fields) => fields,
            Value::Null => Map::new(),
            // Some clients, such as those in PHP, write an empty object as `[]`. As usual with
            // serde, any items are the fields in order.
            Value::Array(items) if items.len() <= known.len() => {
                known.iter().map(|key| (*key).to_owned()).zip(items).collect()
            }
            _ => return Err(self.mismatch(expected)),
        };
        normalize_keys(&mut fields, known);
        Ok(Fields::new(fields))
    }

    fn mismatch(&self, expected: &dyn Expected) -> JsonError {
        let found = match &self.0 {
            Value::Null => Unexpected::Unit,
            Value::Bool(value) => Unexpected::Bool(*value),
            Value::Number(number) => match (number.as_u64(), number.as_i64()) {
                (Some(number), _) => Unexpected::Unsigned(number),
                (None, Some(number)) => Unexpected::Signed(number),
                (None, None) => Unexpected::Float(number.as_f64().unwrap_or(f64::NAN)),
            },
            Value::String(text) => Unexpected::Str(text),
            Value::Array(_) => Unexpected::Seq,
            Value::Object(_) => Unexpected::Map,
        };
        de::Error::invalid_type(found, expected)
    }
}

impl<'de> Deserializer<'de> for CaseInsensitive {
    type Error = JsonError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, JsonError> {
        match self.0 {
            Value::Null => visitor.visit_unit(),
            Value::Bool(value) => visitor.visit_bool(value),
            Value::Number(number) => match (number.as_u64(), number.as_i64()) {
                (Some(number), _) => visitor.visit_u64(number),
                (None, Some(number)) => visitor.visit_i64(number),
                (None, None) => visitor.visit_f64(number.as_f64().unwrap_or(f64::NAN)),
            },
            Value::String(text) => visitor.visit_string(text),
            Value::Array(_) => self.deserialize_seq(visitor),
            Value::Object(fields) => visitor.visit_map(Fields::new(fields)),
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, JsonError> {
        let Value::Array(items) = self.0 else { return Err(self.mismatch(&visitor)) };
        let mut items = SeqDeserializer::new(items.into_iter().map(CaseInsensitive));
        let list = visitor.visit_seq(&mut items)?;
        items.end().map(|()| list)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        known: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, JsonError> {
        let fields = self.into_fields(known, &visitor)?;
        visitor.visit_map(fields)
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, JsonError> {
        match &self.0 {
            Value::String(name) => visitor.visit_str(name),
            _ => Err(self.mismatch(&visitor)),
        }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, JsonError> {
        visitor.visit_unit()
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, JsonError> {
        match self.0 {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, JsonError> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, JsonError> {
        self.0.deserialize_enum(name, variants, visitor).map_err(de::Error::custom)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf
        unit unit_struct tuple tuple_struct map
    }
}

impl IntoDeserializer<'_, JsonError> for CaseInsensitive {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// Respells each key as the field that it matches. An exact match wins.
fn normalize_keys(fields: &mut Map<String, Value>, known: &'static [&'static str]) {
    let folded = |key: &str| known.iter().copied().find(|item| item.eq_ignore_ascii_case(key));
    let is_exact = |key: &String| known.contains(&key.as_str());
    if fields.keys().all(is_exact) {
        return;
    }
    let (exact, other): (Vec<_>, Vec<_>) =
        std::mem::take(fields).into_iter().partition(|(key, _)| is_exact(key));
    for (key, value) in other {
        fields.extend(folded(&key).map(|key| (key.to_owned(), value)));
    }
    fields.extend(exact);
}

/// An object's non-null fields. Errors are prefixed with the field's name.
struct Fields {
    rest: serde_json::map::IntoIter,
    next: Option<(String, Value)>,
}

impl Fields {
    fn new(fields: Map<String, Value>) -> Self {
        Self { rest: fields.into_iter(), next: None }
    }

    /// Moves to the next field that is not `null`, and returns its key.
    fn advance(&mut self) -> Option<CaseInsensitive> {
        self.next = self.rest.find(|(_, value)| !value.is_null());
        self.next.as_ref().map(|(key, _)| CaseInsensitive(Value::String(key.clone())))
    }
}

impl<'de> MapAccess<'de> for Fields {
    type Error = JsonError;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, JsonError> {
        self.advance().map(|key| seed.deserialize(key)).transpose()
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, JsonError> {
        let (key, value) = self.next.take().unwrap_or_default();
        seed.deserialize(CaseInsensitive(value)).map_err(|error| error.under(&key))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use serde::Deserialize;
    use types::{NodeSpec, ServiceMode, ServiceSpec};

    use super::*;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(rename_all = "PascalCase", default)]
    struct Outer {
        name: String,
        inner: Option<Inner>,
        labels: BTreeMap<String, String>,
        list: Vec<Inner>,
    }

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(rename_all = "PascalCase", default)]
    struct Inner {
        count: u64,
    }

    fn outer(text: &str) -> Result<Outer, JsonError> {
        decode_json(text.as_bytes())
    }

    #[test]
    fn keys_match_without_case_and_labels_keep_theirs() {
        let read = outer(r#"{"name":"a","INNER":{"count":1},"Labels":{"Name":"b"},"x":[{}]}"#);
        let read = read.unwrap();
        assert_eq!((read.name.as_str(), read.inner), ("a", Some(Inner { count: 1 })));
        assert_eq!(read.labels["Name"], "b");
        assert_eq!(outer(r#"{"name":"a","Name":"b"}"#).unwrap().name, "b");
    }

    #[test]
    fn null_and_nothing_are_absent() {
        for text in ["", " \r\n", "null", "{}", r#"{"Name":null,"Inner":null,"Labels":null}"#] {
            assert_eq!(outer(text).unwrap(), Outer::default(), "{text}");
        }
        assert_eq!(outer("\u{feff}{\"Name\":\"a\"}").unwrap().name, "a");
        assert_eq!(outer(r#"{"List":[null]}"#).unwrap().list, [Inner::default()]);
    }

    #[test]
    fn an_error_names_its_field() {
        let error = |text: &str| outer(text).unwrap_err().to_string();
        let wrong = error(r#"{"inner":{"count":"many"}}"#);
        assert_eq!(wrong, "Inner.Count: invalid type: string \"many\", expected u64");
        assert_eq!(error("{} x"), "unexpected content after JSON");
        assert!(error("{").starts_with("invalid JSON: "));
    }

    #[test]
    fn type_errors_use_json_terms() {
        for (text, expected) in [
            (r#"{"Inner":"x"}"#, "Inner: invalid type: string \"x\", expected struct Inner"),
            (r#"{"List":{}}"#, "List: invalid type: map, expected a sequence"),
            (r#"{"List":1.5}"#, "List: invalid type: floating point `1.5`, expected a sequence"),
            (r#"{"Inner":{"Count":-1}}"#, "Inner.Count: invalid value: integer `-1`, expected u64"),
        ] {
            assert_eq!(outer(text).unwrap_err().to_string(), expected);
        }
        let error = decode_json::<Vec<String>>(b"[null]").unwrap_err();
        assert_eq!(error.to_string(), "invalid type: null, expected a string");
    }

    #[test]
    fn an_empty_list_counts_as_an_empty_struct() {
        assert_eq!(outer(r#"{"Inner":[]}"#).unwrap().inner, Some(Inner::default()));
        assert!(outer(r#"{"Inner":[1,2]}"#).is_err());
    }

    #[test]
    fn a_spec_as_python_writes_it_is_read() {
        let text = r#"{"Name":"a","Mode":{"replicated":{"Replicas":2}},"TaskTemplate":
            {"ContainerSpec":{"Image":"busybox","Command":["true"],"StopGracePeriod":null},
             "RestartPolicy":{"Condition":"none","Delay":5000000}}}"#;
        let spec: ServiceSpec = decode_json(text.as_bytes()).unwrap();
        assert_eq!(spec.mode, ServiceMode::Replicated(2));
        assert_eq!(spec.task.restart.delay, base::Nanos(5_000_000));
        let node: Result<NodeSpec, _> = decode_json(br#"{"Role":"boss"}"#);
        let expected = "Role: invalid role \"boss\", only worker and manager are supported";
        assert_eq!(node.unwrap_err().to_string(), expected);
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_or_refused(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            drop(decode_json::<ServiceSpec>(&bytes));
        }
    }
}
