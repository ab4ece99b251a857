//! Exports, imports and the second site.

use anyhow::Result;

use super::transcript::Transcript;

#[test]
fn an_export_is_listed_verified_and_imported() -> Result<()> {
    Transcript::with_node().push("app:v1", "first").push("app:v2", "second").record(&[
        "flotilla export backup",
        "flotilla export list backup",
        "flotilla export verify backup",
        "flotilla import backup --into copy",
        "flotilla tag list copy",
    ])
}

#[test]
fn a_damaged_archive_is_reported() -> Result<()> {
    Transcript::with_node().push("app:v1", "first").record(&[
        "flotilla export backup >/dev/null",
        "echo damage >backup/blobs/sha256/${DIGEST_1#*:}",
        "flotilla export verify backup",
    ])
}

#[test]
fn archives_and_exports_must_exist() -> Result<()> {
    Transcript::with_node().push("app:v1", "first").record(&[
        "flotilla export list",
        "flotilla export list nowhere",
        "flotilla import nowhere",
        "flotilla export backup >/dev/null",
        "flotilla import backup --revision 1",
        "flotilla export prune backup --keep 0",
    ])
}

#[test]
fn a_site_follows_its_source() -> Result<()> {
    Transcript::with_source().push("app:v1", "first").record(&[
        r#"echo "{kind: follow, name: site-a, urls: ['$SOURCE_URL']}" | flotilla apply -f -"#,
        "flotilla follow wait",
        "flotilla tag list app",
        "flotilla tag delete app:v1 --yes",
    ])
}

#[test]
fn a_site_that_follows_nothing_says_so() -> Result<()> {
    Transcript::with_node().record(&[
        "flotilla follow status",
        "flotilla follow wait",
        "flotilla follow hand-over",
        "flotilla follow take-over",
        "flotilla follow resume site-a",
    ])
}
