//! The reference of the documents, and their schema as an editor uses it.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use chaos_tests::generated::{self, link, table};
use chaos_tests::tools;
use serde_json::Value;

use super::schema::{elements, fields, members, text, type_of};
use crate::surface::read;

#[test]
fn the_manual_describes_every_field_of_every_kind() -> Result<()> {
    let schema: Value = serde_json::from_str(&read("docs/schemas/document.json")?)?;
    let mut index = Vec::new();
    for (kind, object) in members(&schema["definitions"]) {
        let name = if object["properties"]["name"].is_null() { "default" } else { "NAME" };
        let about = text(&object["description"]).split_inclusive(". ").next().unwrap_or_default().trim();
        index.push([link(&format!("`{kind}`"), kind), format!("`{kind}/{name}`"), about.to_owned()]);
        generated::part("docs/document-reference.md", kind, &tables(&format!("{kind}: "), object)?)?;
    }
    generated::part("docs/document-reference.md", "index", &table(["Kind", "Full name", "What it is"], index))
}

#[test]
#[ignore = "needs test tools"]
fn the_schema_accepts_the_examples_of_the_manual_and_refuses_mistakes() -> Result<()> {
    let [python] = tools::find(["python/bin/python3"])?;
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/it/reference/check_schema.py");
    let output = Command::new(python).arg(script).output().context(script)?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// A table with the fields of an object, and a section for each object in them. Their headings begin with `prefix`.
fn tables(prefix: &str, object: &Value) -> Result<String> {
    let mut rows = Vec::new();
    let mut sections = String::new();
    for (name, field, is_required) in fields(object).into_iter().filter(|(name, ..)| *name != "kind") {
        let mut heading = format!("{prefix}{name}");
        let mut inner = field.get("items").unwrap_or(field);
        let mut label = if field["items"].is_null() { "object" } else { "objects" }.to_owned();
        // A variant with fields of its own.
        if let Some((variant, object)) = elements(&field["oneOf"]).find_map(|it| members(&it["properties"]).next()) {
            (heading, inner, label) = (format!("{heading}.{variant}"), object, format!("`{{{variant}: …}}`"));
        }
        if inner["properties"].is_object() {
            sections += &format!("### {heading}\n\n{}", tables(&format!("{heading}."), inner)?);
        }
        let default = match &field["default"] {
            _ if is_required => "required".to_owned(),
            Value::Null => "none".to_owned(),
            Value::String(default) => format!("`{default}`"),
            default if ["[]", "{}"].contains(&default.to_string().as_str()) => "none".to_owned(),
            default => format!("`{default}`"),
        };
        let meaning = field["description"].as_str().with_context(|| format!("{prefix}{name} has no comment"))?;
        rows.push([format!("`{name}`"), type_of(field, &link(&label, &heading)), default, meaning.to_owned()]);
    }
    Ok(table(["Field", "Type", "Default", "Meaning"], rows) + sections.as_str())
}
