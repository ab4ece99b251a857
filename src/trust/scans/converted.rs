//! One scan, converted by the real Trivy, gives the same tables in each format.

use std::process::Command;

use serde_json::{Value, json};

use super::tables::Vulnerability;
use super::{Report, read};

fn package(name: &str, version: &str, url: &str) -> Value {
    json!({"ID": url, "Name": name, "Version": version, "Identifier": {"PURL": url, "UID": url}})
}

/// `source` is the database in which it was found. In `ratings`, 1 is low and 4 is critical.
fn finding(id: &str, package: &Value, severity: &str, source: &str, ratings: Value) -> Value {
    json!({
        "VulnerabilityID": id, "Severity": severity, "DataSource": {"ID": source}, "VendorSeverity": ratings,
        "PkgID": package["ID"], "PkgName": package["Name"], "PkgIdentifier": package["Identifier"],
        "InstalledVersion": package["Version"], "FixedVersion": "9.1",
    })
}

fn scan() -> Value {
    let mut shell = package("dash", "0.5", "pkg:deb/debian/dash@0.5-2?epoch=1");
    shell["Epoch"] = 1.into();
    shell["Release"] = "2".into();
    let mut library = package("libz1", "1.3", "pkg:deb/debian/libz1@1.3");
    library["SrcName"] = "zlib".into();
    let java = package("org.example:parser", "2.0", "pkg:maven/org.example/parser@2.0");
    let node = package("@example/zip", "7.0.0", "pkg:npm/%40example/zip@7.0.0");

    let mut by_distribution = finding("CVE-2026-1001", &shell, "LOW", "debian", json!({"debian": 1, "nvd": 3}));
    by_distribution["InstalledVersion"] = "1:0.5-2".into();
    by_distribution["FixedVersion"] = "".into();
    let mut by_nvd = finding("CVE-2026-1002", &library, "MEDIUM", "debian", json!({"nvd": 2, "photon": 4}));
    by_nvd["CVSS"] = json!({"nvd": {"V2Score": 9.3, "V2Vector": "AV:N", "V3Score": 5, "V3Vector": "CVSS:3.1/AV:N"}});
    let by_nobody = finding("CVE-2026-1003", &library, "UNKNOWN", "debian", json!({}));
    let by_another = finding("CVE-2026-1004", &library, "HIGH", "debian", json!({"ubuntu": 3}));
    let by_github = finding("GHSA-2222-3333-4444", &java, "MEDIUM", "glad", json!({"ghsa": 2, "nvd": 4}));
    let shared = json!({"debian": 1, "ghsa": 4, "nvd": 2});
    let in_library = finding("CVE-2026-1005", &library, "LOW", "debian", shared.clone());
    let in_node = finding("CVE-2026-1005", &node, "CRITICAL", "ghsa", shared);
    json!({
        "SchemaVersion": 2, "ArtifactName": "app", "ArtifactType": "container_image",
        "Metadata": {
            "OS": {"Family": "debian", "Name": "13"}, "ImageID": format!("sha256:{:064}", 1),
            "RepoDigests": [format!("reg.example/app@sha256:{:064}", 2)],
        },
        "Results": [
            {
                "Target": "app", "Class": "os-pkgs", "Type": "debian", "Packages": [shell, library],
                "Vulnerabilities": [by_distribution, by_nvd, by_nobody, by_another, in_library],
            },
            {"Target": "a/pom.xml", "Class": "lang-pkgs", "Type": "pom", "Packages": [java], "Vulnerabilities": [by_github]},
            {"Target": "Node.js", "Class": "lang-pkgs", "Type": "node-pkg", "Packages": [node], "Vulnerabilities": [in_node]},
        ],
    })
}

fn findings(report: &Report) -> Vec<Vulnerability<'_>> {
    report.tables.findings().collect()
}

#[test]
#[ignore = "needs test tools"]
fn one_scan_gives_the_same_tables_in_each_of_trivys_formats() {
    let [trivy] = chaos_tests::tools::find(["trivy"]).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let scan = scan().to_string();
    std::fs::write(folder.path().join("scan.json"), &scan).unwrap();
    let original = read(scan.as_bytes());
    assert_eq!(original.summary.findings.unwrap().to_string(), "1 critical, 1 high, 2 medium, 2 low, 1 unrated");
    for format in ["json", "cosign-vuln", "sarif", "cyclonedx", "spdx", "spdx-json"] {
        let mut command = Command::new(&trivy);
        command.args(["convert", "--format", format, "scan.json"]).current_dir(folder.path());
        let output = command.env_clear().env("HOME", folder.path()).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let converted = read(&output.stdout);
        assert_eq!(converted.summary.tool, "trivy", "{format}");
        if !format.starts_with("spdx") {
            assert_eq!(findings(&converted), findings(&original), "{format}");
            assert_eq!(converted.summary.image, original.summary.image, "{format}");
        }
        if format != "sarif" {
            let packages = Vec::from_iter(converted.tables.packages());
            assert_eq!(packages, Vec::from_iter(original.tables.packages()), "{format}");
        }
    }
}
