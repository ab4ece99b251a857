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
            "flotilla apply -f pasted.yaml --diff --dry-run",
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
            "cp -r shop both; cp platform/settings.yaml both; flotilla apply -f both --prune --source git --diff",
            "flotilla apply -f shop --prune --source acme/shop --yes",
            "rm platform/settings.yaml; flotilla apply -f platform --prune --source git --yes",
            "flotilla apply -f platform --prune --source git --yes --force-prune",
        ])
}

#[test]
fn a_source_that_changes_with_the_checkout_names_what_stays() -> Result<()> {
    Transcript::with_node()
        .file("build-101/registry/settings.yaml", "kind: settings\nhistory: 3d\n")
        .file("build-101/registry/old.yaml", "kind: cluster\nname: old\n")
        .file("build-102/registry/settings.yaml", "kind: settings\nhistory: 3d\n")
        .record(&[
            "flotilla apply -f build-101/registry --prune --yes",
            "flotilla apply -f build-102/registry --prune --yes",
            "flotilla apply -f build-102/registry --prune --source acme/registry --yes",
        ])
}

#[test]
fn files_and_changes_that_a_run_leaves_out_are_named() -> Result<()> {
    Transcript::with_node()
        .file("git/settings.yaml", "kind: settings\nhistory: 3d\n")
        .file("git/old.yaml", "kind: cluster\nname: old\n")
        .file("fix.yaml", "kind: settings\nhistory: 9d\n")
        .record(&[
            "flotilla apply -f registry",
            "flotilla apply -f git/*.yaml",
            "flotilla apply -f git",
            "mv git/old.yaml git/old.txt; flotilla apply -f git",
            "rm git/old.txt; flotilla apply -f git --prune --source git --diff --dry-run",
            "flotilla apply -f git --prune --source git --yes",
            "flotilla apply -f fix.yaml",
            "flotilla apply -f git --prune --source git --yes",
        ])
}

#[test]
fn a_pipeline_is_warned_before_it_locks_itself_out() -> Result<()> {
    Transcript::with_logins()
        .file("git/access.yaml", "kind: access\nrules: [{who: ['robot:ci'], may: admin}]\n")
        .record(&[
            "flotilla robot add ci --print 2>&1 >git/ci.yaml | sed 's/.* /ci:/' >login",
            "flotilla apply -f git --prune --source git --yes --user $ADMIN",
            "mv git/ci.yaml .; flotilla apply -f git --prune --source git --diff --user $(cat login)",
            "mv ci.yaml git; echo 'kind: access' >git/access.yaml",
            "flotilla apply -f git --prune --source git --yes --user $(cat login)",
        ])
}
