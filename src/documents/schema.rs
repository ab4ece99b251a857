//! Generates the JSON Schema for editors from the types that read the documents. The reference in the manual is generated
//! from the schema (`tests/it/reference`).

use serde_json::{Map, Value, json};
use utoipa::ToSchema;

use super::spelling::MAY_BE_EMPTY;
use super::{access, account, block, cluster, follow, hook, issuer, policy, retention, revocations, settings, signer};

/// The schema of each kind.
pub(crate) fn kinds() -> Map<String, Value> {
    Map::from_iter([
        kind::<settings::Settings>("settings"),
        kind::<retention::Written>("retention"),
        kind::<access::Written>("access"),
        kind::<account::User>("user"),
        kind::<account::Robot>("robot"),
        kind::<issuer::Written>("issuer"),
        kind::<revocations::RevokedUsers>("revocations"),
        kind::<policy::ImagePolicy>("policy"),
        kind::<signer::WrittenSigner>("signer"),
        kind::<block::Block>("block"),
        kind::<hook::WrittenHook>("hook"),
        kind::<cluster::ExpectedCluster>("cluster"),
        kind::<follow::WrittenFollow>("follow"),
        kind::<super::scanner::ScannerDocument>("scanner"),
    ])
}

fn kind<T: ToSchema>(name: &str) -> (String, Value) {
    let mut types = Vec::new();
    T::schemas(&mut types);
    let types = types.into_iter().map(|(name, schema)| (name, json!(schema))).collect();
    let mut schema = adapted(json!(T::schema()), &types, "");
    schema["properties"]["kind"] = json!({ "const": name });
    (name.to_owned(), schema)
}

/// Replaces references with their types, and allows a field to have no value only where the parser does. `place` is the path
/// of the field.
fn adapted(mut schema: Value, types: &Map<String, Value>, place: &str) -> Value {
    // An `Option` of another type.
    if let Some(choices) = schema["oneOf"].as_array().filter(|choices| choices.iter().any(|it| it["type"] == "null")) {
        let some = choices.iter().find(|choice| choice["type"] != "null").expect("a type").clone();
        schema = replaced(schema, "oneOf", some);
    }
    if let Some(name) = schema["$ref"].as_str().and_then(|path| path.rsplit('/').next()) {
        let mut named = types[name].clone();
        // The comment of a type is for programmers.
        named.as_object_mut().expect("a schema").shift_remove("description");
        schema = replaced(schema, "$ref", named);
    }
    if schema["type"].is_array() {
        schema["type"] = schema["type"][0].clone();
    }
    if schema["title"] == "size" {
        schema["type"] = json!(["string", "integer"]);
    }
    let keywords = schema.as_object_mut().expect("a schema");
    keywords.retain(|keyword, value| !value.is_null() && keyword != "propertyNames");
    for (keyword, value) in keywords {
        match (keyword.as_str(), value) {
            ("description", Value::String(text)) => *text = text.replace('\n', " "),
            ("items", items) => *items = adapted(items.take(), types, place),
            ("oneOf", Value::Array(choices)) => {
                choices.iter_mut().for_each(|choice| *choice = adapted(choice.take(), types, place));
            }
            ("properties", Value::Object(fields)) => {
                for (name, field) in fields {
                    let place = if place.is_empty() { name.clone() } else { format!("{place}.{name}") };
                    *field = adapted(field.take(), types, &place);
                    if MAY_BE_EMPTY.contains(&place.as_str()) {
                        field["type"] = json!([field["type"], "null"]);
                    }
                }
            }
            _ => {}
        }
    }
    // The derive does not say this for stand-ins, nor for the variants of an enum.
    if schema["properties"].is_object() {
        schema["additionalProperties"] = json!(false);
    }
    schema
}

/// `inner`, with all keywords of `outer` except the one that it replaces.
fn replaced(outer: Value, keyword: &str, mut inner: Value) -> Value {
    for (name, value) in outer.as_object().into_iter().flatten().filter(|(name, _)| *name != keyword) {
        inner[name] = value.clone();
    }
    inner
}

#[test]
fn the_published_schema_is_that_of_the_documents() -> anyhow::Result<()> {
    let kinds = kinds();
    let choices = kinds.keys().map(|kind| {
        json!({
            "if": { "required": ["kind"], "properties": { "kind": { "const": kind } } },
            "then": { "$ref": format!("#/definitions/{kind}") },
        })
    });
    // This draft is the one that all editors understand.
    let schema = json!({
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": "Flotilla document",
        "type": "object",
        "required": ["kind"],
        "properties": { "kind": { "description": "The kind of document.", "enum": Vec::from_iter(kinds.keys()) } },
        "allOf": Vec::from_iter(choices),
        "definitions": kinds,
    });
    chaos_tests::generated::file("docs/schemas/document.json", &format!("{schema:#}\n"))
}
