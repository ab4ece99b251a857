//! Invariant I35: a client learns nothing about repositories that it may not pull. Two registries differ only in such
//! repositories, and must give the same responses. Routes and parameters are read from the OpenAPI document and from the
//! source code, so new ones are covered at once.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, Method, Reply, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::{Image, OCI_INDEX, OCI_MANIFEST, descriptor, sha256};
use chaos_tests::wait::until_ok;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::token;
use crate::fixture::{ROOT, SOON, add, block_on};
use crate::surface::read;

/// Every hidden name, tag and annotation contains this.
const MARK: &str = "covert";

const HIDDEN: &str = "covert/app";
const VISIBLE: &str = "ci/app";

const DOCUMENTS: &str = "kind: access
delegations:
  - {name: ci, path: ci, owners: ['robot:owner']}
  - {name: covert, path: covert, owners: ['group:covert']}
rules:
  - {who: [anonymous], may: pull, repositories: ['ci/**']}
---
kind: retention
name: covert
rules: [{repositories: 'covert/**', keep_newest: 1}]
---
kind: settings
missing_content: [{repositories: 'ci/**', mode: all}]
";

/// Headers with revisions, times and ids.
const UNSTEADY_HEADERS: [&str; 6] =
    ["date", "x-request-id", "flotilla-revision", "flotilla-cluster", "docker-upload-uuid", "content-length"];

/// What precedes a revision, a time or an id, and the characters that may end it.
const UNSTEADY: [(&str, &str); 22] = [
    ("\"mark\":", ",}"),
    ("\"deletes_from\":", ",}"),
    ("\"restorable_until\":", ",}"),
    ("\"deleted_at\":", ",}"),
    ("\"unchanged_since\":", ",}"),
    ("\"revision\":", ",}"),
    ("\"time\":", ",}"),
    ("\"pushed\":", ",}"),
    ("\"last_pulled\":\"", "\""),
    ("\"id\":", ",}"),
    ("\"next\":", ",}"),
    ("\"request_id\":", ",}"),
    ("\"token\":", ",}"),
    ("\"access_token\":", ",}"),
    ("\"issued_at\":", ",}"),
    ("<time ", "/"),
    ("data-since=", " >"),
    ("--to ", " "),
    ("service=", ",\n"),
    ("/blobs/uploads/", "\n\""),
    ("127.0.0.1:", "/\" <"),
    ("revision=", "&"),
];

/// Files in `src/registry/oci` whose parameters only the routes with one of these texts in their path read.
const HANDLERS: [(&str, &[&str]); 5] = [
    ("blobs.rs", &["/blobs/"]),
    ("manifests.rs", &["/manifests/"]),
    ("referrers.rs", &["/referrers/"]),
    ("tags.rs", &["/tags/", "/_catalog"]),
    ("uploads.rs", &["/uploads/"]),
];

/// The images of both registries.
struct Images {
    own: Image,
    /// In a visible and in a hidden repository, and blocked by its hidden name.
    shared: Image,
    /// Only in hidden repositories. Visible manifests name it and its blobs.
    hidden: Image,
    /// Only in a hidden repository, and blocked together with `shared`.
    blocked: Image,
}

impl Images {
    fn new() -> Self {
        let image = || Image::random(&mut rand::rng(), &[20_000]);
        let config = json!({"os": MARK, "architecture": "amd64", "config": {"Env": [MARK]}}).to_string();
        let hidden = Image::of(config.into(), image().blobs.split_off(1)).variant(MARK);
        Self { own: image(), shared: image(), hidden, blocked: image() }
    }

    /// Manifests that name hidden content in every possible way.
    fn borrowing(&self) -> [(&'static str, Bytes); 3] {
        let hidden = descriptor(OCI_MANIFEST, &self.hidden.manifest);
        let mut attached: Value = serde_json::from_slice(&self.own.manifest).unwrap_or_default();
        attached["subject"] = hidden.clone();
        let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [hidden]});
        [
            (OCI_MANIFEST, self.hidden.variant("borrowed").manifest),
            (OCI_MANIFEST, attached.to_string().into()),
            (OCI_INDEX, index.to_string().into()),
        ]
    }

    /// Everything that names something hidden.
    fn probes(&self) -> Vec<String> {
        let digest = &self.hidden.digest;
        let names = ["", ":", "@", ":covert-tag", &format!("@{digest}")].map(|end| format!("{HIDDEN}{end}"));
        let others = [MARK, "covert-tag", "covert/**", "**", "0", "repository:covert/app:pull"].map(str::to_owned);
        names.into_iter().chain(others).chain(self.digests()).collect()
    }

    fn digests(&self) -> Vec<String> {
        [self.hidden.digest.clone()].into_iter().chain(self.hidden.blobs.iter().map(|blob| sha256(blob))).collect()
    }
}

/// Fills a registry. Returns its administrator, and two clients that see only a part of it: an anonymous one, and the
/// owner of a team.
async fn fill(cluster: &Cluster, images: &Images, has_hidden: bool) -> Result<(Client, [Client; 2])> {
    let root = cluster.client().logged_in("root", &add(cluster, &["robot", "add", "root", "--group", "admins"]).await?);
    let owner = cluster.client().logged_in("owner", &add(cluster, &["robot", "add", "owner"]).await?);
    root.apply(DOCUMENTS).await?;
    if has_hidden {
        // Before, between and after the visible ones.
        for repository in ["a-covert", "ci-covert/app", HIDDEN] {
            root.push(repository, "covert-tag", &images.hidden, Way::Put).await?;
        }
        root.push(HIDDEN, "covert-gone", &images.blocked, Way::Put).await?;
        root.push(HIDDEN, "v1", &images.shared, Way::Put).await?;
        root.delete(&format!("/v2/{HIDDEN}/manifests/covert-gone")).await?.expect(&[202])?;
        let mut attached: Value = serde_json::from_slice(&images.hidden.manifest)?;
        attached["subject"] = descriptor(OCI_MANIFEST, &images.hidden.manifest);
        root.put_manifest(HIDDEN, "covert-sbom", OCI_MANIFEST, attached.to_string().into()).await?.expect(&[201])?;
    }
    root.push(VISIBLE, "v1", &images.own, Way::Put).await?;
    root.push("ci/shared", "v1", &images.shared, Way::Put).await?;
    for (media_type, manifest) in images.borrowing() {
        root.put_manifest(VISIBLE, &sha256(&manifest), media_type, manifest).await?.expect(&[201])?;
    }
    root.manifest("ci/shared", "v1").await?.expect(&[200])?;
    if has_hidden {
        for tag in ["v1", "v1", "covert-tag"] {
            root.manifest(HIDDEN, tag).await?.expect(&[200])?;
        }
    }
    // This makes the node report its counts of pulls. Otherwise, the two registries would do so at different times.
    root.get("/api/v1/unused-images").await?.expect(&[200])?;
    let digests = [&images.shared.digest, &images.blocked.digest];
    root.apply(&format!("{{kind: block, name: b, image: '{HIDDEN}:v1', reason: CVE-1, digests: {digests:?}}}")).await?;
    let anonymous = cluster.client();
    let bearer = token(&anonymous, &["registry:catalog:*", "repository:ci/app:pull", "repository:covert/app:pull"]);
    let bearer = anonymous.authorized(&format!("Bearer {}", bearer.await?));
    Ok((root, [bearer, owner]))
}

/// A method and a path with placeholders.
pub(super) struct Route {
    pub(super) method: Method,
    pub(super) path: String,
    pub(super) queries: BTreeSet<String>,
    headers: Vec<String>,
    bodies: Vec<Bytes>,
}

#[derive(Clone, Debug)]
pub(super) struct Request {
    method: Method,
    pub(super) path: String,
    header: Option<(String, String)>,
    body: Bytes,
}

/// The string literals that directly follow `before` in the code of a file or folder, without its tests.
fn literals(path: &Path, before: &'static str) -> Result<BTreeSet<String>> {
    /// Hundreds of routes ask about the same files.
    static KNOWN: Mutex<BTreeMap<(PathBuf, &str), BTreeSet<String>>> = Mutex::new(BTreeMap::new());
    let key = (path.to_owned(), before);
    if let Some(known) = KNOWN.lock().get(&key) {
        return Ok(known.clone());
    }
    let found = read_literals(path, before)?;
    KNOWN.lock().insert(key, found.clone());
    Ok(found)
}

fn read_literals(path: &Path, before: &'static str) -> Result<BTreeSet<String>> {
    if path.is_dir() {
        let mut found = BTreeSet::new();
        for entry in fs::read_dir(path)? {
            found.extend(literals(&entry?.path(), before)?);
        }
        return Ok(found);
    }
    let text = fs::read_to_string(path)?;
    let code = text.split("#[cfg(test)]\nmod tests").next().unwrap_or_default();
    let literal = |rest: &str| Some(rest.trim_start().strip_prefix('"')?.split('"').next()?.to_owned());
    Ok(code.split(before).skip(1).filter_map(literal).collect())
}

/// The parameters that the code of a page reads. Trying each page with those of all pages would take many minutes.
fn parameters_of_page(source: &Path, path: &str) -> Result<BTreeSet<String>> {
    let name = path.trim_start_matches("/ui").split('/').nth(1).unwrap_or_default();
    let own = [format!("pages/{name}"), format!("pages/{name}.rs")];
    let parts = match name {
        "" => vec!["pages/repositories", "api/repositories.rs"],
        "repositories" => vec!["pages/repository", "pages/image", "pages/mod.rs"],
        "attachments" => vec!["pages/image/attachments.rs"],
        "static" => vec!["pages/assets/mod.rs"],
        "ca.crt" => vec!["pages/personal_token.rs"],
        "audit" => vec!["pages/audit.rs", "api/audit"],
        _ => match own.iter().find(|part| source.join(part).exists()) {
            Some(part) => vec![part.as_str()],
            None => vec!["pages/administration"],
        },
    };
    let mut found = literals(&source.join("pages/addresses.rs"), "request,")?;
    for part in parts {
        for before in ["request,", "field("] {
            found.extend(literals(&source.join(part), before)?);
        }
    }
    Ok(found)
}

/// The parameters that a route of the Distribution API may read: all, except those of the handlers of other routes.
fn parameters_of_distribution(source: &Path, path: &str) -> Result<BTreeSet<String>> {
    let mut found = literals(&source.join("cache"), "request,")?;
    for entry in fs::read_dir(source.join("registry/oci"))? {
        let file = entry?.path();
        let handler = HANDLERS.iter().find(|(name, _)| file.ends_with(name));
        if handler.is_none_or(|(_, parts)| parts.iter().any(|part| path.contains(part))) {
            found.extend(literals(&file, "request,")?);
        }
    }
    Ok(found)
}

/// A JSON document of a schema that names the hidden image in a repository.
fn example(api: &Value, schema: &Value, field: &str, repository: &str, digest: &str) -> Value {
    let inner = |schema, field| example(api, schema, field, repository, digest);
    if let Some(name) = schema["$ref"].as_str().and_then(|name| name.rsplit('/').next()) {
        return inner(&api["components"]["schemas"][name], field);
    }
    if let Some(fields) = schema["properties"].as_object() {
        let fields = fields.iter().filter(|(name, _)| !name.starts_with("if_"));
        return fields.map(|(name, schema)| (name.clone(), inner(schema, name))).collect();
    }
    match (schema["type"].as_str(), field) {
        (Some("array"), _) => json!([inner(&schema["items"], field)]),
        (Some("integer"), _) => json!(0),
        (Some("boolean"), _) => json!(true),
        (_, "repository") => json!(repository),
        (_, "digest") => json!(digest),
        (_, "tag") => json!("covert-tag"),
        _ => json!(format!("{repository}@{digest}")),
    }
}

/// All routes. Those that delete come last.
fn routes(images: &Images) -> Result<Vec<Route>> {
    let source = Path::new(ROOT).join("src");
    let api: Value = serde_json::from_str(&read("docs/openapi.json")?)?;
    let mut paths = BTreeSet::new();
    for before in ["Resource::new(", "oci(", "&str ="] {
        paths.extend(literals(&source.join("http/route.rs"), before)?);
    }
    let described = api["paths"].as_object().context("paths")?;
    ensure!(described.keys().all(|path| paths.contains(path)), "not all routes were found: {paths:?}");
    ensure!(["/ui/rules", "/v2/{repository}/manifests/{reference}"].iter().all(|path| paths.contains(*path)));
    let of_page = |path: &str| parameters_of_page(&source, path);
    let of_uploads = parameters_of_distribution(&source, "/v2/a/blobs/uploads/")?;
    ensure!(["from", "digest", "ns"].iter().all(|name| of_uploads.contains(*name)), "{of_uploads:?}");
    for (path, parameter) in [("/", "sort"), ("/ui/repositories/a", "with"), ("/ui/actions/promote", "target")] {
        ensure!(of_page(path)?.contains(parameter), "the parameter {parameter} of {path} was not found");
    }

    let mut routes = Vec::new();
    for method in [Method::GET, Method::POST, Method::PUT, Method::PATCH, Method::DELETE] {
        for path in &paths {
            let operation = &api["paths"][path][method.as_str().to_lowercase()];
            let named = |place: &'static str| {
                let all = operation["parameters"].as_array().into_iter().flatten();
                all.filter(move |one| one["in"] == place).filter_map(|one| Some(one["name"].as_str()?.to_owned()))
            };
            let mut bodies = Vec::new();
            let schema = &operation["requestBody"]["content"]["application/json"]["schema"];
            for repository in [HIDDEN, VISIBLE].into_iter().filter(|_| schema.is_object()) {
                bodies.push(example(&api, schema, "", repository, &images.hidden.digest).to_string().into());
            }
            let queries = if path.starts_with("/v2") {
                bodies.extend(images.borrowing().map(|(_, manifest)| manifest).into_iter().filter(|_| method == "PUT"));
                parameters_of_distribution(&source, path)?
            } else if described.contains_key(path) {
                named("query").collect()
            } else {
                of_page(path)?
            };
            let headers = named("header").filter(|name| name != "authorization").collect();
            routes.push(Route { method: method.clone(), path: path.clone(), queries, headers, bodies });
        }
    }
    Ok(routes)
}

/// All routes, with every method.
pub(super) fn all_routes() -> Result<Vec<Route>> {
    routes(&Images::new())
}

/// All routes, with the method `GET`.
pub(super) fn reading_routes() -> Result<Vec<Route>> {
    Ok(all_routes()?.into_iter().filter(|route| route.method == Method::GET).collect())
}

impl Route {
    /// Its path in a repository, with `value` in all other placeholders.
    pub(super) fn path_with(&self, repository: &str, value: &str) -> String {
        let segments = self.path.split('/').map(|segment| match segment {
            "{repository}" => repository,
            other if other.starts_with('{') => value,
            other => other,
        });
        segments.collect::<Vec<_>>().join("/")
    }

    /// Its paths, in a hidden and in a visible repository.
    fn paths(&self, images: &Images) -> BTreeSet<String> {
        let values: Vec<_> = images.digests().into_iter().chain(["covert-tag".into(), "v1".into()]).collect();
        [HIDDEN, VISIBLE].iter().flat_map(|name| values.iter().map(|value| self.path_with(name, value))).collect()
    }

    /// Those of its paths with which all parameters are tried.
    fn typical_paths(&self, images: &Images) -> BTreeSet<String> {
        let mut values = vec![images.hidden.digest.as_str()];
        if !self.path.contains("{digest}") && !self.path.contains("{id}") {
            values.push("v1");
        }
        [HIDDEN, VISIBLE].iter().flat_map(|name| values.iter().map(|value| self.path_with(name, value))).collect()
    }

    pub(super) fn request(&self, path: &str, query: &[(&str, &str)]) -> Request {
        // Only the first value of a parameter counts. Without one, a stream of changes would not end.
        let query =
            form_urlencoded::Serializer::new(String::new()).extend_pairs(query).append_pair("wait", "0").finish();
        Request { method: self.method.clone(), path: format!("{path}?{query}"), header: None, body: Bytes::new() }
    }

    /// Requests for the other tabs of an image, if this is the route of its page.
    pub(super) fn image_tabs(&self, path: &str, image: &str) -> Vec<Request> {
        if self.path != "/ui/repositories/{repository}" {
            return Vec::new();
        }
        let tabs =
            ["tags", "values", "findings", "packages", "layers", "configuration", "attachments", "history", "manifest"];
        tabs.map(|tab| self.request(path, &[("image", image), ("tab", tab)])).into()
    }

    /// Requests with all parameters at once, and with each body.
    fn coarse(&self, path: &str, images: &Images) -> Vec<Request> {
        let all = |value: &str| {
            let query: Vec<_> = self.queries.iter().map(|name| (name.as_str(), value)).collect();
            self.request(path, &query)
        };
        let with_body = |body: &Bytes| Request { body: body.clone(), ..self.request(path, &[]) };
        [all(HIDDEN), all(&images.hidden.digest)].into_iter().chain(self.bodies.iter().map(with_body)).collect()
    }

    /// Requests with each parameter set to each hidden value. If the path has room for nothing but a repository, also with
    /// each pair of parameters.
    fn fine(&self, path: &str, images: &Images) -> Vec<Request> {
        let mut requests = Vec::new();
        let borrowing = images.borrowing().map(|(_, manifest)| sha256(&manifest));
        for image in &borrowing {
            requests.extend(self.image_tabs(path, image));
        }
        for value in images.probes().iter().chain(&borrowing) {
            requests.extend(self.queries.iter().map(|name| self.request(path, &[(name, value)])));
            for name in &self.headers {
                let values = [value.clone(), format!("\"{value}\"")];
                let header = |value| Request { header: Some((name.clone(), value)), ..self.request(path, &[]) };
                requests.extend(values.map(header));
            }
        }
        // An action has too many fields for all pairs. `coarse` sets them together.
        if self.path.replace("{repository}", "").contains('{') || self.path.starts_with("/ui/actions/") {
            return requests;
        }
        let layer = images.digests().pop().unwrap_or_default();
        for one in &self.queries {
            for other in self.queries.iter().filter(|other| *other != one) {
                requests.push(self.request(path, &[(one, &layer), (other, HIDDEN)]));
                requests.push(self.request(path, &[(one, &borrowing[2]), (other, &borrowing[0])]));
            }
        }
        requests
    }
}

/// A response as text, without the headers that always differ.
fn text_of(reply: &Reply) -> String {
    let headers: BTreeMap<_, _> = reply.headers.iter().map(|(name, value)| (name.as_str(), value.as_bytes())).collect();
    let mut text = format!("{}\n", reply.status);
    for (name, value) in headers.into_iter().filter(|(name, _)| !UNSTEADY_HEADERS.contains(name)) {
        text += &format!("{name}: {}\n", String::from_utf8_lossy(value));
    }
    text += &reply.text();
    text
}

/// The text of a response without revisions, times and ids.
fn steady(mut text: String) -> String {
    for (before, ends) in UNSTEADY {
        let mut parts = text.split(before);
        let first = parts.next().unwrap_or_default();
        let rest = parts.map(|part| part.trim_start_matches(|letter| !ends.contains(letter)));
        text = [first].into_iter().chain(rest).collect::<Vec<_>>().join(before);
    }
    text
}

/// Sends a request to both registries. Returns the status.
async fn compare([full, bare]: [&Client; 2], request: &Request, images: &Images) -> Result<u16> {
    let Request { method, path, header, body } = request;
    let headers: Vec<_> = header.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let send = async |client: &Client| client.send(method.clone(), path, &headers, body.clone()).await;
    let (reply, other) = tokio::try_join!(send(full), send(bare))?;
    let text = text_of(&reply);
    let other = text_of(&other);
    // Metrics have totals of all repositories, as docs/security.md says.
    if text != other && !path.starts_with("/metrics?") {
        let text = steady(text.clone());
        let other = steady(other);
        ensure!(text == other, "{request:?} got\n{text}\ninstead of\n{other}");
    }
    // The comparison misses a name that both registries leak, such as one in the document of the block.
    let is_echo = format!("{request:?}").contains(MARK);
    ensure!(is_echo || !text.contains(MARK), "{request:?} got a hidden name:\n{text}");
    ensure!(!text.contains(&images.blocked.digest), "{request:?} got a hidden digest:\n{text}");
    Ok(reply.status)
}

fn is_audit_log(route: &Route) -> bool {
    route.path.ends_with("/audit")
}

/// The records of two registries differ in their times and their order, so they are only searched for hidden names. This
/// must come before the owner has sent any.
async fn search_audit_log(owner: &Client, routes: &[Route], images: &Images) -> Result<()> {
    until_ok(SOON, "the owner sees the last push to its path", async || {
        let found = owner.get("/api/v1/audit").await?.expect(&[200])?.text();
        ensure!(found.contains(&sha256(&images.borrowing()[2].1)), "{found}");
        Ok(())
    })
    .await?;
    let shared = images.shared.digest.as_str();
    for route in routes.iter().filter(|route| is_audit_log(route) && route.method == Method::GET) {
        for parameter in [("who", "robot:root"), ("repository", "**"), ("digest", shared), ("format", "csv")] {
            let path = route.request(&route.path, &[parameter]).path;
            let text = owner.get(&path).await?.expect(&[200])?.text();
            ensure!(!text.contains(MARK) && !text.contains(&images.blocked.digest), "{path} got\n{text}");
        }
    }
    Ok(())
}

async fn compare_all(twins: [&Client; 2], routes: &[Route], images: &Images) -> Result<usize> {
    let mut count = 0;
    for route in routes {
        let typical_paths = route.typical_paths(images);
        for path in route.paths(images) {
            let status = compare(twins, &route.request(&path, &[]), images).await?;
            if status == 405 {
                break;
            }
            let mut requests = route.coarse(&path, images);
            // After a refusal, no handler reads the parameters.
            if typical_paths.contains(&path) && ![401, 403].contains(&status) {
                requests.extend(route.fine(&path, images));
            }
            count += requests.len();
            // Changes must reach both registries in the same order.
            let at_once = if route.method == Method::GET { 8 } else { 1 };
            let compared = stream::iter(&requests).map(|request| compare(twins, request, images));
            compared.buffered(at_once).try_collect::<Vec<_>>().await?;
        }
    }
    Ok(count)
}

#[test]
fn no_response_depends_on_repositories_that_the_client_may_not_see() -> Result<()> {
    compare_registries(Viewer::Anonymous)
}

#[test]
#[ignore = "slow"]
fn no_response_to_an_owner_depends_on_repositories_of_others() -> Result<()> {
    compare_registries(Viewer::Owner)
}

/// A client that sees only a part of a registry, by its place in the result of [`fill`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Viewer {
    Anonymous,
    Owner,
}

fn compare_registries(viewer: Viewer) -> Result<()> {
    block_on(async {
        let start = || Cluster::start(Options { nodes: 1, auth: true, ..Options::default() });
        let (full, bare) = tokio::try_join!(start(), start())?;
        let result = async {
            let images = Images::new();
            let mut routes = routes(&images)?;
            let ((root, clients), (other_root, others)) =
                tokio::try_join!(fill(&full, &images, true), fill(&bare, &images, false))?;
            for path in ["/", "/v2/_catalog", "/api/v1/images", "/api/v1/watch?since=0&wait=0"] {
                let one = text_of(&root.get(path).await?);
                let other = text_of(&other_root.get(path).await?);
                ensure!(steady(one) != steady(other), "an administrator sees no difference at {path}");
            }
            let twins = [&clients[viewer as usize], &others[viewer as usize]];
            let tags = root.get("/api/v1/tags/ci/shared").await?.expect(&[200])?.json();
            ensure!(tags["tags"][0]["pulls"] == 1, "{tags}");
            if viewer == Viewer::Owner {
                search_audit_log(twins[0], &routes, &images).await?;
                routes.retain(|route| !is_audit_log(route));
            }
            println!("{} requests got the same responses", compare_all(twins, &routes, &images).await?);
            Ok(())
        };
        let result = result.await;
        full.judged(bare.judged(result))
    })
}
