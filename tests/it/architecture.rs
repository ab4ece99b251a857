//! Arrows point down: `src → raft → storage`, and `chaos-tests` sees none of them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use regex_lite::Regex;
use toml::{Table, Value};

use crate::fixture::ROOT;

const OURS: [&str; 4] = ["flotilla", "flotilla-raft", "flotilla-storage", "chaos-tests"];

const SOURCES: [&str; 8] =
    ["src", "gate/src", "raft/src", "storage/src", "client/src", "chaos-tests/src", "simulation/src", "benches/src"];

/// The folders of `src/`. Each only uses those that follow it.
const FOLDERS: [&str; 22] = [
    "cli",
    "tools",
    "client",
    "terminal",
    "server",
    "pages",
    "api",
    "node",
    "admission",
    "cache",
    "trust",
    "second_site",
    "events",
    "registry",
    "http",
    "blobs",
    "access",
    "kubernetes",
    "peers",
    "documents",
    "process",
    "values",
];

/// The modules of `src/` that answer the requests of clients.
const HANDLERS: [&str; 5] = ["api", "cache/pull", "pages", "registry/oci", "server/ports"];

fn root() -> &'static Path {
    Path::new(ROOT)
}

/// Every package that a manifest names, in any of its dependency tables.
fn dependencies(folder: &str) -> Result<BTreeSet<String>> {
    let path = root().join(folder).join("Cargo.toml");
    let manifest: Table = fs::read_to_string(&path).with_context(|| path.display().to_string())?.parse()?;
    let mut found = names(&manifest);
    for target in manifest.get("target").and_then(Value::as_table).into_iter().flat_map(Table::values) {
        found.extend(target.as_table().map(names).unwrap_or_default());
    }
    Ok(found)
}

fn names(table: &Table) -> BTreeSet<String> {
    ["dependencies", "dev-dependencies", "build-dependencies"]
        .iter()
        .filter_map(|kind| table.get(*kind)?.as_table())
        .flatten()
        .map(|(key, value)| value.get("package").and_then(Value::as_str).unwrap_or(key).to_owned())
        .collect()
}

fn without(folder: &str, forbidden: &[&str]) -> Result<()> {
    let found = dependencies(folder)?;
    let broken: Vec<_> = forbidden.iter().filter(|name| found.contains(**name)).collect();
    ensure!(broken.is_empty(), "{folder}/Cargo.toml depends on {broken:?}");
    Ok(())
}

#[test]
fn storage_knows_neither_raft_nor_http() -> Result<()> {
    without(
        "storage",
        &["flotilla", "flotilla-raft", "chaos-tests", "registry-client", "openraft", "actix-web", "reqwest", "kube"],
    )
}

#[test]
fn raft_knows_neither_http_servers_nor_kubernetes_nor_the_store_behind_storage() -> Result<()> {
    without("raft", &["flotilla", "chaos-tests", "registry-client", "sled", "actix-web", "kube"])
}

#[test]
fn the_node_reaches_consensus_and_rows_only_through_our_crates() -> Result<()> {
    without(".", &["sled", "openraft"])
}

#[test]
fn chaos_tests_sees_only_what_clients_and_operators_see() -> Result<()> {
    without("chaos-tests", &OURS)?;
    without("chaos-tests", &["sled", "openraft", "actix-web", "kube"])
}

#[test]
fn the_client_and_the_benchmarks_see_a_registry_from_outside() -> Result<()> {
    without("client", &OURS)?;
    without("benches", &["flotilla", "flotilla-raft", "flotilla-storage"])
}

#[test]
fn each_engine_is_where_the_layout_says() -> Result<()> {
    ensure!(dependencies("storage")?.contains("sled"), "sled belongs in storage");
    ensure!(dependencies("raft")?.contains("openraft"), "openraft belongs in raft");
    ensure!(dependencies(".")?.contains("actix-web"), "actix-web belongs in the root");
    Ok(())
}

/// The path of a module within its crate.
type Module = Vec<String>;

/// The code of each module of a crate, without its tests.
pub(crate) fn modules(folder: &str) -> Result<BTreeMap<Module, String>> {
    let src = root().join(folder);
    let mut found = BTreeMap::new();
    for file in sources(&src)? {
        let path = file.strip_prefix(&src)?.with_extension("");
        let module: Module = path.iter().map(|part| part.display().to_string()).filter(|part| part != "mod").collect();
        if !module.iter().any(|part| part.ends_with("tests")) {
            let text = fs::read_to_string(&file)?;
            found.insert(module, text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default().to_owned());
        }
    }
    Ok(found)
}

/// The modules that are part of a circle among those of one folder, or use such a module.
fn circles(modules: &BTreeMap<Module, String>) -> BTreeMap<Module, BTreeSet<Module>> {
    let mut uses: BTreeMap<Module, BTreeSet<Module>> = modules.keys().map(|key| (key.clone(), [].into())).collect();
    for (module, code) in modules {
        for (keyword, base) in [("crate::", &module[..0]), ("super::", &module[..module.len() - 1])] {
            for path in paths_after(keyword, code) {
                let used = origin(modules, base.iter().cloned().chain(path.split("::").map(str::to_owned)).collect());
                let Some(fork) = module.iter().zip(&used).position(|(one, other)| one != other) else { continue };
                if modules.contains_key(&used[..=fork]) {
                    uses.entry(module[..=fork].to_vec()).or_default().insert(used[..=fork].to_vec());
                }
            }
        }
    }
    // From below: whatever uses only what is taken away is taken away too, and circles remain.
    while let Some(lowest) = uses.iter().find_map(|(module, used)| used.is_empty().then(|| module.clone())) {
        uses.remove(&lowest);
        uses.values_mut().for_each(|used| used.retain(|name| *name != lowest));
    }
    uses
}

/// Follows a path to the file that defines its item, if a folder only passes that on with `pub use`.
fn origin(modules: &BTreeMap<Module, String>, path: Module) -> Module {
    let passed_on = path.split_last().and_then(|(item, folder)| {
        let exports =
            modules.get(folder)?.split("\npub").filter_map(|rest| rest.split(';').next()?.split_once(" use "));
        let (file, _) = exports
            .filter_map(|(_, export)| export.split_once("::"))
            .find(|(_, items)| items.split([' ', ',', '{', '}', '\n']).any(|name| name == item))?;
        Some([folder, &[file.to_owned()]].concat())
    });
    passed_on.unwrap_or(path)
}

/// Each file or folder can be understood with what lies below it: none uses a neighbour that uses it.
#[test]
fn modules_form_no_circle() -> Result<()> {
    for folder in SOURCES {
        let found = circles(&modules(folder)?);
        ensure!(found.is_empty(), "modules of {folder} that use each other: {found:?}");
    }
    Ok(())
}

#[test]
fn each_folder_only_uses_those_below_it() -> Result<()> {
    for (module, code) in modules("src")? {
        let folder = module[0].as_str();
        if ["lib", "main", "properties"].contains(&folder) {
            continue;
        }
        let position = FOLDERS.iter().position(|known| *known == folder);
        let position = position.with_context(|| format!("move src/{folder} into one of {FOLDERS:?}"))?;
        let mut paths = paths_after("crate::", &code);
        if module.len() == 1 {
            paths.extend(paths_after("super::", &code));
        }
        for path in paths {
            let used = path.split("::").next().unwrap_or_default();
            ensure!(FOLDERS[position..].contains(&used), "src/{} must not use {path}", module.join("/"));
        }
    }
    Ok(())
}

#[test]
fn tools_and_their_client_define_no_arguments() -> Result<()> {
    for (module, code) in modules("src")? {
        let is_below_cli = ["tools", "client", "terminal"].contains(&module[0].as_str());
        let has_arguments = code.contains("#[arg(") || code.contains("#[command(");
        ensure!(!is_below_cli || !has_arguments, "move the arguments of src/{} to src/cli", module.join("/"));
    }
    Ok(())
}

#[test]
fn export_and_import_neither_print_nor_ask() -> Result<()> {
    for (module, code) in modules("src")? {
        let name = module.join("/");
        ensure!(!name.starts_with("tools/backup") || !code.contains("terminal::"), "src/{name} must use its `Console`");
    }
    Ok(())
}

/// The test for circles lets a module use what its own folder defines. These modules lie below the rest of their folder.
#[test]
fn some_modules_do_not_use_their_own_folder() -> Result<()> {
    for (module, code) in modules("src")? {
        let [folder, part, ..] = &module[..] else { continue };
        if !["access/audit", "access/fairness", "cache/client", "node/cluster"].contains(&&*format!("{folder}/{part}"))
        {
            continue;
        }
        let mut paths = paths_after(&format!("crate::{folder}::"), &code);
        if module.len() == 2 {
            paths.extend(paths_after("super::", &code));
        }
        // Names of modules are in lower case.
        paths.retain(|path| path.starts_with(char::is_uppercase));
        ensure!(paths.is_empty(), "src/{} must not use {paths:?} of src/{folder}/mod.rs", module.join("/"));
    }
    Ok(())
}

#[test]
fn each_folder_says_what_it_never_does_and_the_manual_has_their_order() -> Result<()> {
    for folder in FOLDERS {
        let code = fs::read_to_string(root().join("src").join(folder).join("mod.rs"))?;
        let mut introduction = code.lines().take_while(|line| line.starts_with("//!"));
        ensure!(introduction.any(|line| line.contains("**never**")), "src/{folder}/mod.rs must say what it never does");
    }
    let manual = fs::read_to_string(root().join("docs/ARCHITECTURE.md"))?;
    let rows = manual.lines().filter_map(|line| line.strip_prefix("| `src/")?.split_once("/` |"));
    let listed = Vec::from_iter(rows.map(|(folder, _)| folder));
    ensure!(listed == FOLDERS, "docs/ARCHITECTURE.md lists {listed:?}");
    Ok(())
}

/// Invariant I35. Without the trait, a handler that reads repositories past the client's view does not compile.
#[test]
fn handlers_and_pages_cannot_read_the_whole_state() -> Result<()> {
    // These read documents, totals and rows that belong to no repository. Only the statuses for auditors name repositories.
    let accepted = [
        "api/cluster",
        "api/documents",
        "api/documents/applying",
        "api/documents/audit_notes",
        "api/documents/copies",
        "api/documents/declared",
        "api/documents/editing",
        "api/documents/listing",
        "api/documents/owners",
        "api/documents/sync",
        "api/metrics",
        "api/restore",
        "api/revocations",
        "registry/oci/shared_rows",
    ];
    let modules = modules("src")?;
    let names = modules.iter().filter(|(_, code)| code.contains("WholeState")).map(|(module, _)| module.join("/"));
    let found: Vec<_> = names.filter(|name| is_handler(name)).collect();
    ensure!(found == accepted, "read repositories through src/registry/view instead: {found:?}");
    Ok(())
}

/// Whether a module answers the requests of clients.
fn is_handler(module: &str) -> bool {
    HANDLERS.iter().any(|folder| module.starts_with(folder))
}

/// A handler that moves would otherwise leave the two checks of the view without anybody noticing.
#[test]
fn the_list_of_handlers_is_up_to_date() -> Result<()> {
    let modules = modules("src")?;
    let names = Vec::from_iter(modules.keys().map(|module| module.join("/")));
    for handler in HANDLERS {
        ensure!(names.iter().any(|name| name == handler), "src/{handler} has moved: correct HANDLERS");
    }
    let routes = modules.iter().filter(|(_, code)| code.contains("utoipa::path("));
    ensure!(routes.clone().count() > 0, "no route was found");
    let missed = Vec::from_iter(routes.map(|(module, _)| module.join("/")).filter(|name| !is_handler(name)));
    ensure!(missed.is_empty(), "add these to HANDLERS: {missed:?}");
    Ok(())
}

/// Invariant I42. These calls read bytes or deleted manifests without regard to blocks, deletions and the audit log.
#[test]
fn handlers_and_pages_only_get_content_from_the_view() -> Result<()> {
    let calls = [
        "manifests::bytes(",
        ".read_file(",
        "blobs.read(",
        "blobs().read(",
        "registry.body(",
        "registry().body(",
        ".inline_body(",
        ".body_for_summary(",
        "Content{digest",
        ".with_deleted()",
    ];
    let accepted = [
        // The plan of a block needs `admin`, and only contains digests.
        "api/blocks",
        "api/blocks/manifests",
        "api/blocks/places",
        "api/blocks/versions",
        // These implement the calls, or take the size of a blob.
        "registry/oci",
        "registry/oci/blobs",
        "registry/oci/content",
        "registry/oci/manifests",
        // It only asks whether an index has been pushed before.
        "registry/oci/nesting",
        // It only reads which platforms a deleted index had.
        "registry/oci/platforms",
        // It only reads annotations, which the list also has for a blocked referrer.
        "registry/oci/referrers",
        "registry/oci/shared_rows",
    ];
    let mut found = Vec::new();
    for (module, code) in modules("src")? {
        let code: String = code.split_whitespace().collect();
        if is_handler(&module.join("/")) && calls.iter().any(|call| code.contains(call)) {
            found.push(module.join("/"));
        }
    }
    ensure!(found == accepted, "use `Repository::content` instead: {found:?}");
    Ok(())
}

/// ADR 0018. Otherwise, each feature has its own idea of what belongs to an image.
#[test]
fn only_the_image_module_and_the_strict_parser_read_the_fields_of_manifests() -> Result<()> {
    let fields = ["manifests", "layers", "subject", "mediaType", "artifactType", "platform", "schemaVersion"];
    let reads_fields = |code: &str| {
        let code: String = code.split_whitespace().collect();
        fields
            .iter()
            .any(|field| code.contains(&format!("[\"{field}\"]")) || code.contains(&format!(".fields([\"{field}\"")))
    };
    let modules = modules("src")?;
    let readers = modules.iter().filter(|(_, code)| reads_fields(code) || code.contains(".indexes_with("));
    let found: Vec<_> = readers.map(|(module, _)| module.join("/")).collect();
    let accepted = ["registry/image/graph", "registry/image/manifest", "registry/oci/manifest_document"];
    ensure!(found == accepted, "use src/registry/image instead: {found:?}");
    Ok(())
}

/// Otherwise, a new command could print the control characters of a pod or an upstream.
#[test]
fn commands_only_print_through_the_functions_that_escape() -> Result<()> {
    // The records of the audit log, the output of the drill's own command, the mode of a secret's file, one fixed
    // sentence, and the log.
    let accepted = [
        "access/audit/writer",
        "cli/secret",
        "lib",
        "process/log",
        "terminal/output",
        "terminal/table",
        "tools/drill/run",
    ];
    let prints = |code: &str| {
        let code = code.replace("().is_terminal()", "");
        ["print!(", "println!(", "io::stdout()", "io::stderr()", "(stdout()", "(stderr()", "comfy_table"]
            .iter()
            .any(|way| code.contains(way))
    };
    let modules = modules("src")?;
    let found: Vec<_> = modules.iter().filter(|(_, code)| prints(code)).map(|(module, _)| module.join("/")).collect();
    ensure!(found == accepted, "print with src/terminal/output.rs instead: {found:?}");
    let is_cut = |line: &&str| (line.contains("say(") || line.contains("complain(")) && line.contains("\\n");
    let cut: Vec<_> = modules.values().flat_map(|code| code.lines()).filter(is_cut).collect();
    ensure!(cut.is_empty(), "these functions print one line, and would escape the line end: {cut:?}");
    Ok(())
}

/// Otherwise, a new client would fail on a machine without certificate authorities.
#[test]
fn one_module_builds_the_clients_for_other_servers() -> Result<()> {
    // Nodes trust each other by the cluster secret, and never read the authorities of the system.
    let accepted = ["peers/secret", "process/outgoing"];
    let builds = |code: &str| {
        let imports_client = paths_after("reqwest::", code).iter().any(|path| path == "Client");
        let client = if imports_client { "Client" } else { "reqwest::Client" };
        let is_called =
            |name: String| code.match_indices(&name).any(|(start, _)| !code[..start].ends_with(char::is_alphanumeric));
        ["builder", "new", "default"].iter().any(|function| is_called(format!("{client}::{function}")))
            || ["reqwest::get", "registry_client::http"].iter().any(|way| code.contains(way))
            // Only kube's builder has `try_from`.
            || code.replace("ClientBuilder::try_from", "").contains("ClientBuilder::")
    };
    let modules = modules("src")?;
    let found: Vec<_> = modules.iter().filter(|(_, code)| builds(code)).map(|(module, _)| module.join("/")).collect();
    ensure!(found == accepted, "use src/process/outgoing.rs instead: {found:?}");
    Ok(())
}

#[test]
fn a_circle_inside_a_folder_is_found() {
    let file = |name: &str, code: &str| (vec!["oci".to_owned(), name.to_owned()], code.to_owned());
    let files = [file("a", "use super::{b, c};"), file("b", "use crate::oci::a::A;"), file("c", "use super::Oci;")];
    assert_eq!(circles(&files.into()).len(), 2);
    let folder = (vec!["oci".to_owned()], "mod a;\npub(crate) use a::{A, B};".to_owned());
    assert_eq!(circles(&[folder, file("a", "use super::b;"), file("b", "use super::B;")].into()).len(), 2);
}

#[test]
fn no_name_stands_for_five_types() -> Result<()> {
    let mut types = BTreeMap::<String, Vec<String>>::new();
    for folder in SOURCES {
        for (module, code) in modules(folder)? {
            for line in code.lines() {
                // Enums with names are indented, because a macro declares them.
                let line = if line.contains("enum ") { line.trim_start() } else { line };
                let mut words = line.split(' ').skip_while(|word| word.starts_with("pub"));
                if let (Some("struct" | "enum" | "type" | "trait"), Some(name)) =
                    (words.next(), words.next().and_then(first_path))
                {
                    types.entry(name).or_default().push(format!("{folder}/{}", module.join("/")));
                }
            }
        }
    }
    ensure!(types.contains_key("Consensus"), "no types were found");
    types.retain(|_, places| places.len() >= 5);
    ensure!(types.is_empty(), "name these types for what they are: {types:?}");
    Ok(())
}

/// rustfmt and clippy accept these ways to save a line, but they cost every reader some time.
#[test]
fn conditions_and_values_are_written_out() -> Result<()> {
    let patterns = [
        (r"(?m)^ *let \([^;=]*,[^;=]*\) =\s+\([^;]*,[^;]*\);", "write one `let` for each value"),
        (r"\.filter\(\|_\|", "write an `if`"),
        (r"\.extend\([^;{}|]*\.then(_some)?\(", "write an `if` with `push`"),
    ];
    // Matching several values at once with `let … else` is fine.
    let has_else = Regex::new(r"\)\s+else \{")?;
    for (pattern, advice) in patterns {
        let pattern = Regex::new(pattern)?;
        for folder in ["src", "raft/src", "storage/src"] {
            for (module, code) in modules(folder)? {
                let mut found = Vec::from_iter(pattern.find_iter(&code).map(|found| found.as_str()));
                found.retain(|text| !has_else.is_match(text));
                ensure!(found.is_empty(), "{folder}/{}: {advice} instead of {found:?}", module.join("/"));
            }
        }
    }
    Ok(())
}

fn sources(folder: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(sources(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
    Ok(found)
}

/// What stands behind each `keyword` outside comments, one entry per item of a group.
fn paths_after(keyword: &str, text: &str) -> Vec<String> {
    let code: Vec<&str> = text.lines().map(|line| line.split("//").next().unwrap_or_default()).collect();
    let code = code.join("\n");
    let mut found = Vec::new();
    for (start, _) in code.match_indices(keyword) {
        let before = code[..start].chars().next_back();
        if before.is_some_and(|letter| letter.is_alphanumeric() || letter == '_') {
            continue;
        }
        let rest = &code[start + keyword.len()..];
        match rest.strip_prefix('{') {
            Some(group) => found.extend(group_items(group)),
            None => found.extend(first_path(rest)),
        }
    }
    found
}

/// The beginnings of a group's items, up to its closing brace.
fn group_items(group: &str) -> Vec<String> {
    let mut depth = 1;
    let mut items = vec![String::new()];
    for letter in group.chars() {
        match letter {
            '{' => depth += 1,
            '}' => depth -= 1,
            ',' if depth == 1 => items.push(String::new()),
            _ if depth == 1 => items.last_mut().expect("it starts with one").push(letter),
            _ => {}
        }
        if depth == 0 {
            break;
        }
    }
    items.iter().filter_map(|item| first_path(item.trim())).collect()
}

fn first_path(text: &str) -> Option<String> {
    let end =
        text.find(|letter: char| !letter.is_alphanumeric() && letter != '_' && letter != ':').unwrap_or(text.len());
    (end > 0).then(|| text[..end].trim_end_matches(':').to_owned())
}

#[test]
fn paths_are_found_alone_in_groups_and_inline_but_not_in_comments() {
    let text =
        "use crate::oci::x; // crate::no::no\nuse crate::{auth::A, cluster::{b, c}, node};\nlet x = crate::ui::y();";
    assert_eq!(paths_after("crate::", text), ["oci::x", "auth::A", "cluster", "node", "ui::y"]);
}
