//! Reads the parts of JSON Schema that the documents and the API use.

use serde_json::Value;

/// The members of an object, or nothing.
pub(super) fn members(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

/// The elements of an array, or nothing.
pub(super) fn elements(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// A string, or an empty one.
pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// The fields of an object, with whether they are required. Those come first, in the order of their declaration.
pub(super) fn fields(object: &Value) -> Vec<(&String, &Value, bool)> {
    let position = |name: &String| elements(&object["required"]).position(|required| required == name);
    let mut fields = Vec::from_iter(members(&object["properties"]));
    fields.sort_by_key(|(name, _)| position(name).unwrap_or(usize::MAX));
    fields.into_iter().map(|(name, field)| (name, field, position(name).is_some())).collect()
}

/// A type in words, without null. `object` names an object that is described in place.
pub(super) fn type_of(schema: &Value, object: &str) -> String {
    let types = std::iter::once(&schema["type"]).chain(elements(&schema["type"]));
    let plain = types.map(text).find(|name| !["", "null"].contains(name)).unwrap_or_default();
    let values = elements(&schema["enum"]).map(|value| format!("`{}`", text(value)));
    let choices = values.chain(elements(&schema["oneOf"]).map(|choice| type_of(choice, object)));
    let choices = Vec::from_iter(choices.filter(|choice| !choice.is_empty()));
    if let Some((_, name)) = text(&schema["$ref"]).rsplit_once('/') {
        return format!("`{name}`");
    }
    match (plain, choices.as_slice()) {
        (_, [only]) => only.clone(),
        (_, [others @ .., last]) => format!("{} or {last}", others.join(", ")),
        ("array", _) => format!("list of {}", plural(type_of(&schema["items"], object))),
        ("object", _) if schema["additionalProperties"].is_object() => {
            format!("map of {}", plural(type_of(&schema["additionalProperties"], object)))
        }
        ("object", _) => object.to_owned(),
        _ => schema["title"].as_str().unwrap_or(plain).to_owned(),
    }
}

fn plural(name: String) -> String {
    if name.chars().all(char::is_alphabetic) { name + "s" } else { name }
}
