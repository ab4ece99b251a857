//! What releases have offered to users and scripts must still work. `tests/surface` lists it. Commands, settings and
//! documents are compared beside the command line (`src/cli/surface_tests.rs`), the payloads of hooks beside their formats,
//! and everything else here.

mod scripts;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use actix_web::{App, HttpResponse, HttpServer, web};
use anyhow::{Context, Result, ensure};
use chaos_tests::client::{Client, Way, trusting_http};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::Image;
use chaos_tests::offered::still_offered;
use chaos_tests::wait::until_ok;
use chaos_tests::webhooks::{Hook, pod};
use serde_json::Value;

use crate::fixture::{ROOT, SOON, block_on};

pub(crate) fn read(file: &str) -> Result<String> {
    fs::read_to_string(Path::new(ROOT).join(file)).context(file.to_owned())
}

/// The members of an object, or nothing.
fn members(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

#[test]
fn routes_and_fields_that_a_release_offered_still_work() -> Result<()> {
    let api: Value = serde_json::from_str(&read("docs/openapi.json")?)?;
    let mut lines = BTreeSet::new();
    for (path, methods) in members(&api["paths"]) {
        for (method, operation) in members(methods) {
            let route = format!("{} {path}", method.to_uppercase());
            let parameters = operation["parameters"].as_array().into_iter().flatten();
            for parameter in parameters.filter(|parameter| parameter["in"] != "path") {
                let place = parameter["in"].as_str();
                let name = parameter["name"].as_str();
                let required = if parameter["required"] == true { " (required)" } else { "" };
                lines.insert(format!("{route}: {} {}{required}", place.context("in")?, name.context("name")?));
            }
            for (_, body) in members(&operation["requestBody"]["content"]) {
                add_fields(&api, &body["schema"], &format!("{route}: body"), &mut lines);
            }
            for (_, answer) in members(&operation["responses"]["200"]["content"]) {
                add_fields(&api, &answer["schema"], &format!("{route} answers"), &mut lines);
            }
            lines.insert(route);
        }
    }
    still_offered("routes.txt", lines)
}

/// Adds the fields of a JSON document with their types.
fn add_fields(api: &Value, schema: &Value, path: &str, lines: &mut BTreeSet<String>) {
    if let Some(name) = schema["$ref"].as_str().and_then(|name| name.rsplit('/').next()) {
        return add_fields(api, &api["components"]["schemas"][name], path, lines);
    }
    for part in ["oneOf", "allOf", "anyOf"].into_iter().filter_map(|all| schema[all].as_array()).flatten() {
        add_fields(api, part, path, lines);
    }
    if schema["items"].is_object() {
        add_fields(api, &schema["items"], &format!("{path}[]"), lines);
    }
    for (name, field) in members(&schema["properties"]) {
        add_fields(api, field, &format!("{path}.{name}"), lines);
    }
    // One that may be null has a list of types.
    let types = schema["type"].as_array().map_or_else(|| vec![&schema["type"]], |types| types.iter().collect());
    let plain = types.into_iter().filter_map(Value::as_str).filter(|name| !["array", "null"].contains(name));
    lines.extend(plain.filter(|_| schema["properties"].is_null()).map(|name| format!("{path} {name}")));
}

#[test]
fn problems_keep_the_names_that_a_release_gave_them() -> Result<()> {
    // A test beside `ProblemKind` compares these rows with the code.
    let page = read("docs/reference/problems.md")?;
    let (_, section) = page.split_once("\n## Problems\n").context("the section with the problems")?;
    let rows = section.lines().take_while(|line| !line.starts_with("## "));
    let names = rows.filter_map(|row| row.strip_prefix("| `")?.split('`').next());
    still_offered("problems.txt", names.map(str::to_owned))
}

#[test]
fn alerts_keep_the_names_that_a_release_gave_them() -> Result<()> {
    let rules = read("deploy/chart/templates/alerts.yaml")?;
    let names = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: "));
    still_offered("alerts.txt", names.map(str::to_owned))
}

#[test]
fn chart_values_that_a_release_offered_still_work() -> Result<()> {
    let schema: Value = serde_json::from_str(&read("deploy/chart/values.schema.json")?)?;
    let values: Value = serde_saphyr::from_str(&read("deploy/chart/values.yaml")?)?;
    let mut lines = BTreeSet::new();
    add_values(&schema, &values, "", &mut lines);
    still_offered("chart.txt", lines)
}

/// Adds all values below one, with their defaults.
fn add_values(schema: &Value, default: &Value, path: &str, lines: &mut BTreeSet<String>) {
    // Some values may have names that the schema does not know.
    let mut inner: BTreeMap<_, _> = members(default).map(|(name, _)| (name, &Value::Null)).collect();
    inner.extend(members(&schema["properties"]).chain(members(&schema["items"]["properties"])));
    let separator = if schema["items"].is_object() { "[]." } else { "." };
    for (name, schema) in inner {
        let path = format!("{path}{separator}{name}");
        let default = &default[name];
        if members(default).next().is_none() && schema["properties"].is_null() {
            let is_empty = ["null", "\"\"", "[]", "{}"].contains(&default.to_string().as_str());
            let shown = if is_empty { String::new() } else { format!(" = {default}") };
            lines.insert(format!("{}{shown}", path.trim_start_matches('.')));
        }
        add_values(schema, default, &path, lines);
    }
}

#[test]
fn metrics_and_labels_that_a_release_offered_are_still_there() -> Result<()> {
    let options =
        Options { nodes: 1, webhooks: true, extra_args: vec!["--tls-enabled=true".to_owned()], ..Options::default() };
    let page = block_on(async {
        let cluster = Cluster::launch(&options)?;
        let page = metrics_after_use(&cluster).await;
        cluster.judged(page)
    })?;
    let mut lines = BTreeSet::new();
    for line in page.lines().filter(|line| !line.starts_with('#')) {
        let (name, labels) = line.split_once([' ', '{']).context("a value")?;
        lines.insert(name.to_owned());
        let labels = labels.split_once('}').map_or("", |(labels, _)| labels);
        lines.extend(
            labels.split("\",").filter_map(|one| one.split_once('=')).map(|(label, _)| format!("{name} {label}")),
        );
    }
    crate::reference::metrics::compare(&page)?;
    still_offered("metrics.txt", lines)
}

/// Uses everything that is counted with labels. Returns the metrics.
async fn metrics_after_use(cluster: &Cluster) -> Result<String> {
    let url = cluster.node(0).url.replace("http://", "https://");
    let client = Client::over(trusting_http(), vec![url]);
    until_ok(SOON, "the node is ready", async || Ok(client.get("/readyz").await?.expect(&[200])?)).await?;
    client.push("team/app", "v1", &Image::random(&mut rand::rng(), &[2_000]), Way::Put).await?;

    // Another registry, which has nothing and limits its clients.
    let nothing = || async { HttpResponse::NotFound().insert_header(("ratelimit-remaining", "76;w=21600")).finish() };
    let other = HttpServer::new(move || App::new().default_service(web::to(nothing)));
    let other = other.workers(1).disable_signals().bind(("127.0.0.1", 0))?;
    let address = *other.addrs().first().context("an address")?;
    let other = other.run();
    let handle = other.handle();
    tokio::spawn(other);
    let upstream = format!("{{images: 'hub.example/**', repositories: 'hub/**', url: 'http://{address}'}}");
    client.apply(&format!("kind: settings\nupstreams: [{upstream}]\n")).await?;
    client.manifest("hub/app", "v1").await?.expect(&[404])?;
    handle.stop(false).await;

    client.apply("{kind: hook, name: a, url_file: a}").await?;
    client.apply(&format!("{{kind: follow, name: a, repositories: [followed], urls: {:?}}}", cluster.urls())).await?;
    cluster.api_server()?.call(Hook::Validate, &pod("default", &["hub.example/app:v1"])).await?;
    let page = client.get("/metrics").await?.expect(&[200])?.text();
    ensure!(page.contains("flotilla_upstream_rate_limit_remaining{"), "{page}");
    Ok(page)
}
