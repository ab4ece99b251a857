//! The references in the manual, which are generated from the code. `UPDATE_DOCS=1` rewrites them. The commands and the
//! schema of the documents are generated beside their code.

mod alerts;
mod api;
mod documents;
pub(crate) mod metrics;
mod schema;

use anyhow::{Context as _, Result};
use chaos_tests::generated::{self, prose};

use crate::access::ROUTES;
use crate::surface::read;

/// Commands, with a request that needs the same permission.
const COMMANDS: &[(&str, &str)] = &[
    ("docker pull", "GET /v2/{repository}/manifests/{reference}"),
    ("docker push, import", "PUT /v2/{repository}/manifests/{reference}"),
    ("tag list", "GET /v2/{repository}/tags/list"),
    ("tag delete", "DELETE /v2/{repository}/manifests/{reference}"),
    ("tag history", "GET /api/v1/repositories/{repository}/tags/{tag}/history"),
    ("tag rollback", "POST /api/v1/repositories/{repository}/tags/{tag}/rollback"),
    ("tag move", "POST /api/v1/transactions"),
    ("search", "GET /api/v1/search"),
    ("inspect", "GET /api/v1/inspection"),
    ("promote", "POST /api/v1/promotions"),
    ("export", "GET /api/v1/images"),
    ("watch", "GET /api/v1/watch"),
    ("repository list", "GET /api/v1/repositories"),
    ("repository list --unused", "GET /api/v1/unused-images"),
    ("repository delete", "DELETE /api/v1/repositories/{repository}"),
    ("status, node list", "GET /api/v1/cluster"),
    ("audit", "GET /api/v1/audit"),
    ("access can", "GET /api/v1/access/explain"),
    ("policy explain", "GET /api/v1/admission/explain"),
    ("running", "GET /api/v1/running"),
    ("running --fetch", "POST /api/v1/running/fetch"),
    ("block", "GET /api/v1/blocks/plan"),
    ("get, history", "GET /api/v1/documents"),
    ("apply, edit, user, robot, import --everything", "PUT /api/v1/documents"),
    ("delete, unblock", "DELETE /api/v1/documents/{kind}/{name}"),
    ("rollback", "POST /api/v1/documents/{kind}/{name}/rollback"),
    ("cluster abandon-restore", "DELETE /api/v1/restore"),
    ("cluster mark-gap", "POST /api/v1/restore/gap"),
    ("gc plan", "GET /api/v1/gc/plan"),
    ("gc explain", "GET /api/v1/gc/blobs/{digest}"),
    ("gc run", "POST /api/v1/gc/run"),
    ("retention plan", "GET /api/v1/retention/plan"),
    ("retention plan -f", "POST /api/v1/retention/preview"),
    ("retention confirm", "POST /api/v1/retention/confirm/{team}"),
    ("retention run", "POST /api/v1/retention/run"),
    ("repository restore", "POST /api/v1/deleted-repositories/{repository}/restore"),
    ("undo, repository delete --erase", "POST /api/v1/undo"),
    ("reporter run", "PUT /api/v1/clusters/{name}/report"),
    ("reporter list", "GET /api/v1/clusters"),
    ("follow hand-over, follow take-over, follow resume", "POST /api/v1/follows/{name}/resume"),
    ("hook list", "GET /api/v1/hooks"),
    ("hook test, hook skip", "POST /api/v1/hooks/{name}/test"),
    ("scrub status", "GET /api/v1/scrub"),
    ("scrub run", "POST /api/v1/scrub"),
    ("node", "DELETE /api/v1/nodes/{node}"),
    ("cluster reset-time", "POST /api/v1/cluster/reset-time"),
    ("cluster upgrade", "POST /api/v1/cluster/upgrade"),
];

/// Limits, with the file and the constant that set them.
const LIMITS: &[(&str, &str, &str)] = &[
    ("Users, policies, hooks and other documents together", "raft/src/state_machine/document_room.rs", "DOCUMENTS_MAX"),
    ("Blocks, in addition to those", "raft/src/state_machine/document_room.rs", "BLOCKS_MAX"),
    (
        "Robots and named access and retention documents, in addition",
        "raft/src/state_machine/document_room.rs",
        "DELEGABLE_MAX",
    ),
    ("Those among them that owners can fill", "raft/src/state_machine/document_room.rs", "OWNED_MAX"),
    ("Robots of a team that its owners can create", "src/documents/ownership.rs", "TEAM_ROBOTS_MAX"),
    ("Size of an owner's document", "src/documents/ownership.rs", "OWNED_TEXT_MAX"),
    ("Patterns for repositories in an owner's document", "src/documents/ownership.rs", "OWNED_PATTERNS_MAX"),
    ("Versions of a document that are kept", "raft/src/state_machine/documents.rs", "VERSIONS_MAX"),
    ("Size of a document", "src/documents/mod.rs", "DOCUMENT_MAX"),
    ("Size of all documents in one `apply`", "src/documents/mod.rs", "CHANGE_MAX"),
    (
        "Estimated memory of users, policies, hooks and other documents",
        "src/documents/footprint.rs",
        "GENERAL_MEMORY_MAX",
    ),
    ("Estimated memory of blocks", "src/documents/footprint.rs", "BLOCKS_MEMORY_MAX"),
    (
        "Estimated memory of robots and named access and retention documents",
        "src/documents/footprint.rs",
        "DELEGABLE_MEMORY_MAX",
    ),
    ("The part of that memory that owners can fill", "src/documents/footprint.rs", "OWNED_MEMORY_MAX"),
    (
        "Estimated memory of the new documents with anchors in one `apply`",
        "src/documents/footprint.rs",
        "EXPANDED_MEMORY_MAX",
    ),
    ("Digests in a block", "src/documents/block.rs", "DIGESTS_MAX"),
    ("Characters in the reason of a block", "src/documents/block.rs", "REASON_MAX"),
    ("Rules or namespaces of a policy; patterns in one rule", "src/documents/policy.rs", "LIST_MAX"),
    ("Containers of a pod that is checked", "src/admission/review.rs", "IMAGES_MAX"),
    ("Size of an admission review", "src/admission/serve.rs", "BODY_MAX"),
    (
        "Signatures and attestations that are read for one requirement of an image",
        "src/trust/signatures/formats.rs",
        "COUNT_MAX",
    ),
    ("Size of a signature or attestation that counts", "src/trust/signatures/formats.rs", "SIZE_MAX"),
    ("Access rules in one document", "src/documents/access.rs", "RULES_MAX"),
    ("Names or patterns in one access rule", "src/documents/access.rs", "LIST_MAX"),
    ("Repositories in one access token", "src/access/token.rs", "REPOSITORIES_MAX"),
    ("Groups of an issuer; conditions for one of them", "src/documents/issuer.rs", "LIST_MAX"),
    ("Patterns for repositories, or for tags, of a hook", "src/documents/hook.rs", "LIST_MAX"),
    ("Groups of an account", "src/documents/account.rs", "GROUPS_MAX"),
    ("Tokens of a robot", "src/documents/account.rs", "TOKENS_MAX"),
    ("Quotas", "src/documents/retention.rs", "QUOTAS_MAX"),
    ("Retention rules in one document", "src/documents/retention.rs", "LIST_MAX"),
    ("`keep_newest` of a retention rule", "src/documents/retention.rs", "NEWEST_MAX"),
    ("Entries in each list of the settings", "src/documents/settings.rs", "RULES_MAX"),
    ("`registry_names`", "src/documents/settings.rs", "REGISTRY_NAMES_MAX"),
    ("Segments before `/**` in the `repositories` of a quota", "raft/src/rules/quota.rs", "QUOTA_DEPTH"),
    ("Voters", "src/process/config.rs", "MAX_VOTERS"),
    ("Copies of a blob", "src/documents/settings.rs", "REPLICAS_MAX"),
    (
        "Connections to a node, if it can open four times as many files",
        "src/access/fairness/connections.rs",
        "CONNECTIONS_MAX",
    ),
    ("Clients that watch a node", "src/access/fairness/watchers.rs", "WATCHERS_MAX"),
    ("Characters in the pattern of a watcher", "src/api/watch.rs", "PATTERN_MAX"),
    ("Lists and pages that wait for their turn on a node", "src/access/fairness/turns.rs", "WAITING_MAX"),
    ("Characters in the name of a repository", "raft/src/names.rs", "REPOSITORY_NAME_MAX"),
    ("Characters in a tag", "raft/src/names.rs", "TAG_MAX"),
    ("Layers of an image; entries of an index", "src/registry/oci/manifest_document.rs", "DESCRIPTORS_MAX"),
    (
        "Indexes inside each other, unless they are already stored or come from a backup",
        "src/registry/oci/nesting.rs",
        "NESTING_MAX",
    ),
    ("Referrers of one manifest that count as part of its image", "src/registry/image/graph.rs", "REFERRERS_MAX"),
    ("Changes in a transaction", "src/api/transaction.rs", "CHANGES_MAX"),
    ("Size of a transaction", "src/api/transaction.rs", "BODY_MAX"),
    ("Tags in one `PUT`", "src/registry/oci/manifests.rs", "TAG_PARAMETERS_MAX"),
    ("Tags in one page of a list", "src/registry/oci/tags.rs", "PAGE_MAX"),
    ("Ranges in one request", "src/registry/oci/content/ranges.rs", "RANGES_MAX"),
    ("Blobs that a node fetches from upstreams at a time", "src/cache/blobs/mod.rs", "ARRIVALS_MAX"),
    ("Tags of a repository that are listed from an upstream", "src/cache/lists.rs", "TAGS_MAX"),
    ("Referrers of a manifest that are listed from an upstream", "src/cache/lists.rs", "REFERRERS_MAX"),
    ("Bytes of a path or a user agent in an audit record", "src/http/record.rs", "TEXT_MAX"),
    ("Tags in the audit record of a refused transaction", "src/http/record.rs", "REFUSED_NAMES_MAX"),
    ("Tags in the audit record of a request for a manifest", "src/http/route.rs", "AUDITED_TAGS_MAX"),
    ("Records that a search of the audit log returns", "src/access/audit/search.rs", "FOUND_MAX"),
];

/// Compares a table in a page.
fn table<const N: usize>(page: &str, name: &str, head: [&str; N], rows: &[[String; N]]) -> Result<()> {
    generated::part(page, name, &generated::table(head, rows.iter().cloned()))
}

/// The example file is generated from the settings of a node.
#[test]
fn the_manual_lists_all_settings_with_their_defaults() -> Result<()> {
    let mut sections = vec![("", Vec::new())];
    let example = read("deploy/flotilla.toml")?;
    for block in example.split("\n\n").skip(1) {
        let Some((help, setting)) = block.trim_end().rsplit_once("\n#") else {
            sections.push((block.trim_matches(['[', ']']), Vec::new()));
            continue;
        };
        let (section, rows) = sections.last_mut().context("a section")?;
        let (name, value) = setting.split_once(" = ").context("a setting")?;
        let name = format!("{section}.{name}");
        let help = prose(&help[2..].replace("\n# - ", "\n").replace("\n#", "")).replace('\n', "<br>");
        let value = value.trim_matches(['[', ']', '"']);
        // A placeholder stands for a default that the help explains.
        let is_shown = !value.is_empty() && !value.starts_with(char::is_uppercase);
        let default = if is_shown { format!("`{value}`") } else { String::new() };
        rows.push([format!("`{}`", name.trim_start_matches('.')), default, help]);
    }
    for (section, rows) in sections {
        let name = if section.is_empty() { "general" } else { section };
        table("docs/configuration.md", name, ["Setting", "Default", "Meaning"], &rows)?;
    }
    Ok(())
}

/// Another test asks real nodes for each of [`ROUTES`], with every permission.
#[test]
fn the_manual_lists_the_permission_of_each_command() -> Result<()> {
    let mut needed = Vec::new();
    for (commands, request) in COMMANDS {
        let route = ROUTES.iter().find(|(method, path, _)| *request == format!("{method} {path}")).context(*request)?;
        needed.extend(commands.split(", ").map(|command| (route.2, format!("`{command}`"))));
    }
    let rows = ["pull", "push", "manage", "report", "audit", "admin"].map(|permission| {
        let commands = needed.iter().filter(|(needs, _)| *needs == permission).map(|(_, command)| command.as_str());
        [format!("`{permission}`"), commands.collect::<Vec<_>>().join(", ")]
    });
    table("docs/commands.md", "permissions", ["Permission", "Commands"], &rows)
}

#[test]
fn the_manual_lists_the_limits() -> Result<()> {
    let mut rows = Vec::new();
    for (what, file, constant) in LIMITS {
        let code = read(file)?;
        let line = code.lines().find(|line| line.contains(&format!("const {constant}:"))).context(*constant)?;
        let value = line.split(['=', ';']).nth(1).context("a value")?.trim();
        rows.push([(*what).to_owned(), value.replace('_', "").replace("<< 10", "KiB").replace("<< 20", "MiB")]);
    }
    table("docs/sizing.md", "limits", ["What", "At most"], &rows)
}
