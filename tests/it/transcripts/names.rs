//! Names with a host never lead a change to another repository, and dry runs promise nothing that would be refused.

use anyhow::Result;

use super::transcript::Transcript;

const SETTINGS: &str = "\
kind: settings
registry_names: [reg.example, 'reg.example:5000']
aliases:
- {images: old.example/acme/**, repositories: prod/**}
- {images: 'old.example:5000/prod/**', repositories: prod/**}
";

#[test]
fn a_change_only_drops_a_host_of_this_registry_with_a_port() -> Result<()> {
    Transcript::with_node()
        .push("prod/app:v1", "first")
        .push("reg.example/prod/app:v1", "first")
        .file("settings.yaml", SETTINGS)
        .record(&[
            "flotilla apply -f settings.yaml",
            "flotilla tag list old.example/acme/app",
            "flotilla repository delete old.example/acme/app -y",
            "flotilla repository delete old.example:5000/prod/app -y",
            "flotilla tag delete old.example/acme/app@$DIGEST_1 -y",
            "flotilla tag move old.example/acme/app:live=v1",
            "flotilla repository delete reg.example/prod/app -y",
            "flotilla tag delete reg.example/prod/app:v1",
            "flotilla tag rollback reg.example/prod/app:v1",
            "flotilla repository restore reg.example/prod/app --dry-run",
            "flotilla repository delete reg.example/prod/app --erase -y",
            "flotilla repository delete reg.example/prod/app --erase -y",
            "flotilla repository delete reg.example/prod/app -y",
            "flotilla tag move reg.example:5000/prod/app:live=v1",
            "flotilla tag delete other.example:5000/prod/app:v1",
            "flotilla tag history prod/app@0123456789ab",
            "flotilla repository list 'reg.example:5000/prod/**'",
            "flotilla repository list 'other.example:5000/prod/**'",
            "flotilla repository list reg.example/prod/app",
            "flotilla audit --repository ${FLOTILLA_URL#http://}/prod/app",
            "flotilla tag list prod/app",
        ])
}

#[test]
fn a_rollback_and_a_restore_can_be_tried() -> Result<()> {
    Transcript::with_node().push("app:v1", "first").push("app:v1", "second").record(&[
        "flotilla tag rollback app:v1 --dry-run",
        "flotilla tag rollback app:v1 --dry-run --to 1",
        "flotilla tag rollback app:v1 --dry-run --to 99999",
        "flotilla tag rollback app:v1 --dry-run --if-match $DIGEST_1",
        "flotilla tag delete app@$DIGEST_1 >/dev/null && flotilla tag rollback app:v1 --dry-run",
        "flotilla tag history app:v1",
        "flotilla repository restore app --dry-run",
        "flotilla repository delete app -y && flotilla repository restore app --dry-run",
        "flotilla repository list",
    ])
}

#[test]
fn a_dry_run_knows_that_a_repository_follows_another_site() -> Result<()> {
    Transcript::with_source().push("app:v1", "first").push("app:v1", "second").record(&[
        r#"echo "{kind: follow, name: site-a, urls: ['$SOURCE_URL']}" | flotilla apply -f -"#,
        "flotilla follow wait",
        "flotilla tag delete app@$DIGEST_1 --dry-run",
        "flotilla repository delete app --erase --dry-run",
        "flotilla repository restore app --dry-run",
    ])
}
