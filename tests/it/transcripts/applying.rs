//! What `apply` finds out beyond the text of a document: missing files, pasted secrets, and the documents of another pipeline.

use anyhow::Result;

use super::transcript::Transcript;

#[test]
fn a_missing_file_is_a_warning_and_a_pasted_secret_is_refused() -> Result<()> {
    Transcript::with_node()
        .file("missing.yaml", "kind: hook\nname: chat\nurl_file: no-such-file\n")
        .file(
            "pasted.yaml",
            "kind: hook\nname: ci\nurl: https://ci.example\nsigning_key_file: whsec_abcdefghijklmnopQRSTUVWXYZabcdef\n",
        )
        .record(&[
            "flotilla apply -f missing.yaml",
            "flotilla apply -f pasted.yaml --dry-run",
            "flotilla apply -f pasted.yaml --diff",
        ])
}

#[test]
fn a_second_pipeline_with_the_same_source_deletes_nothing() -> Result<()> {
    Transcript::with_node()
        .file("platform/settings.yaml", "kind: settings\nhistory: 3d\n")
        .file("platform/cluster.yaml", "kind: cluster\nname: prod-eu\n")
        .file("shop/cluster.yaml", "kind: cluster\nname: shop\n")
        .record(&[
            "flotilla apply -f platform --prune --source git --yes",
            "flotilla apply -f shop --prune --source git --yes",
            "flotilla apply -f shop --prune --source acme/shop --yes",
            "rm platform/settings.yaml; flotilla apply -f platform --prune --source git --yes",
            "flotilla apply -f platform --prune --source git --yes --force-prune",
        ])
}
