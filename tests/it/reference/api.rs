//! The reference of the HTTP API, from docs/openapi.json. Other tests compare that file with the handlers, and the
//! permissions in [`ROUTES`] with what real nodes demand.

use anyhow::{Context as _, Result};
use chaos_tests::generated::{self, link, prose, table};
use serde_json::Value;

use super::schema::{elements, members, text, type_of};
use crate::access::ROUTES;
use crate::surface::read;

const PAGE: &str = "docs/api-reference.md";

/// Headings, with the segments of paths that belong under them.
const GROUPS: [(&str, &[&str]); 9] = [
    (
        "Tags and repositories",
        &[
            "repositories",
            "transactions",
            "images",
            "watch",
            "tags",
            "inspection",
            "search",
            "space",
            "resolve",
            "promotions",
            "undo",
            "deletions",
            "deleted-repositories",
            "unused-images",
        ],
    ),
    ("Documents", &["documents", "hooks"]),
    ("Authentication and audit", &["token", "account", "robots", "revocations", "access", "audit"]),
    ("Admission and blocks", &["admission", "blocks", "running", "scanner", "clusters"]),
    ("Retention and garbage collection", &["retention", "gc"]),
    ("Cluster and nodes", &["cluster", "nodes", "scrub"]),
    ("Backups and restores", &["restore", "lineage", "cache-notes"]),
    ("Replication", &["follows", "follow-roles", "secret-files"]),
    ("Probes and metrics", &["startupz", "healthz", "readyz", "metrics"]),
];

#[test]
fn the_manual_describes_every_route() -> Result<()> {
    let api: Value = serde_json::from_str(&read("docs/openapi.json")?)?;
    let mut standard = Vec::new();
    let mut groups = GROUPS.map(|(heading, _)| format!("## {heading}\n\n"));
    for &(method, path, permission) in ROUTES {
        let permission = match permission {
            "open" => "none".to_owned(),
            "login" => "any login".to_owned(),
            named => format!("`{named}`"),
        };
        if path.starts_with("/v2/") {
            standard.push([format!("`{method} {path}`"), permission]);
            continue;
        }
        let segment = path.trim_start_matches("/api/v1").split('/').nth(1).unwrap_or_default();
        // Only sites speak this protocol.
        if segment == "source" {
            continue;
        }
        let group = GROUPS.iter().position(|(_, segments)| segments.contains(&segment)).context(path)?;
        let operation = &api["paths"][path][method.to_lowercase()];
        groups[group] += &format!("### `{method} {path}`\n\n{}", described(operation, &permission));
    }
    let index = GROUPS.map(|(heading, _)| format!("- {}\n", link(heading, heading)));
    generated::part(PAGE, "index", &index.concat())?;
    generated::part(PAGE, "routes", &groups.concat())?;
    generated::part(PAGE, "standard", &table(["Request", "Permission"], standard))
}

fn described(operation: &Value, permission: &str) -> String {
    let about = prose(&format!("{} {}", text(&operation["summary"]), text(&operation["description"])));
    let mut section = format!("{}\n\nPermission: {permission}\n\n", about.trim());
    let parameters = elements(&operation["parameters"]);
    let body = &operation["requestBody"];
    // The heading says enough about these.
    let parameters = parameters.filter(|it| it["in"] != "path" || it["description"].is_string()).map(|it| {
        let required = if it["required"] == true && it["in"] != "path" { ", required" } else { "" };
        let name = format!("`{}` ({}{required})", text(&it["name"]), text(&it["in"]));
        [name, type_of(&it["schema"], "object"), prose(text(&it["description"]))]
    });
    let body = body.is_object().then(|| ["Body".to_owned(), content(body), prose(text(&body["description"]))]);
    section += &table(["Input", "Type", "Meaning"], parameters.chain(body));
    // Every route has `4XX` and `5XX`, and all errors have the same body.
    let responses = members(&operation["responses"]).filter(|(status, _)| !status.ends_with("XX"));
    let responses = responses.map(|(status, response)| {
        let body = if status.starts_with('2') { content(response) } else { String::new() };
        let parts = [body, prose(text(&response["description"]))].into_iter().filter(|part| !part.is_empty());
        format!("- `{status}`: {}\n", Vec::from_iter(parts).join(". "))
    });
    section + String::from_iter(responses).as_str() + "\n"
}

/// The type of a body in JSON, or else its media type.
fn content(body: &Value) -> String {
    let types = members(&body["content"]).map(|(media_type, content)| match media_type.as_str() {
        "application/json" => type_of(&content["schema"], "object"),
        other => format!("`{other}`"),
    });
    Vec::from_iter(types).join(" or ")
}
