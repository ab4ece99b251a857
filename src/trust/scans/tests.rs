use serde_json::{Value, json};

use super::*;

/// Each finding as `SEVERITY ID PACKAGE VERSION FIXED`.
fn findings(report: &Report) -> Vec<String> {
    let line =
        |it: tables::Vulnerability<'_>| format!("{} {} {} {} {}", it.severity, it.id, it.package, it.version, it.fixed);
    report.tables.findings().map(line).collect()
}

fn packages(report: &Report) -> Vec<String> {
    report.tables.packages().map(|it| format!("{} {}", it.name, it.version)).collect()
}

fn of(document: &Value) -> Report {
    read(document.to_string().as_bytes())
}

fn grype() -> Value {
    json!({
        "matches": [{
            "vulnerability": {"id": "GHSA-x84v-xcm2-53pg", "severity": "High", "fix": {"versions": ["2.20.0"], "state": "fixed"}},
            "relatedVulnerabilities": [{"id": "CVE-2018-18074"}],
            "artifact": {"name": "requests", "version": "2.19.0"},
        }, {
            "vulnerability": {"id": "CVE-2026-2000", "severity": "Negligible", "fix": {"versions": null}},
            "artifact": {"name": "busybox", "version": "1.37.0"},
        }],
        "source": {"type": "image", "target": {"os": "linux", "architecture": "arm64"}},
        "descriptor": {"name": "grype", "timestamp": "2026-12-26T10:00:00.5+01:00"},
    })
}

#[test]
fn a_finding_of_grype_is_found_by_each_of_its_ids() {
    let report = of(&grype());
    assert_eq!(
        findings(&report),
        ["high GHSA-x84v-xcm2-53pg requests 2.19.0 2.20.0", "low CVE-2026-2000 busybox 1.37.0 "]
    );
    assert_eq!(
        (report.summary.platform, report.summary.made_ms),
        ("linux/arm64".parse().ok(), Some(1_798_275_600_500))
    );
    assert!(report.tables.findings().any(|finding| finding.aliases.contains("CVE-2018-18074")));
}

#[test]
fn a_finding_that_grype_hides_for_lack_of_a_fix_counts() {
    let ignored = |id: &str, rule: Value| json!({"vulnerability": {"id": id}, "appliedIgnoreRules": [rule]});
    let ignored =
        [ignored("CVE-1", json!({"fix-state": "not-fixed"})), ignored("CVE-2", json!({"vex-status": "fixed"}))];
    let report = of(&json!({"matches": [], "ignoredMatches": ignored, "descriptor": {"name": "grype"}}));
    assert_eq!(findings(&report), ["unrated CVE-1   "]);
}

#[test]
fn a_report_is_read_through_every_wrapper_and_encoding() {
    let text = serde_json::to_string_pretty(&grype()).unwrap();
    let statement = json!({"predicateType": "https://example.com/scan", "predicate": {"scanner": {"result": grype()}}});
    let payload = base64::Engine::encode(&base64::prelude::BASE64_STANDARD, statement.to_string());
    let utf16 = Vec::from_iter(format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes));
    let wrapped = [statement, json!({"dsseEnvelope": {"payload": payload}}), json!({"predicate": {"Data": text}})];
    let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    for bytes in wrapped.iter().map(|it| it.to_string().into_bytes()).chain([utf16, marked.into_bytes()]) {
        assert_eq!(findings(&read(&bytes)), findings(&of(&grype())));
    }
}

#[test]
fn only_a_search_for_vulnerabilities_is_a_clean_scan() {
    let sarif =
        |name: &str, results: Value| json!({"runs": [{"tool": {"driver": {"name": name}}, "results": results}]});
    let bom =
        |tool: &str| json!({"bomFormat": "CycloneDX", "metadata": {"tools": [{"name": tool}]}, "vulnerabilities": []});
    for (document, is_scan) in [
        (json!({"SchemaVersion": 2, "Results": [{"Class": "os-pkgs"}]}), true),
        (json!({"SchemaVersion": 2}), false),
        (json!({"SchemaVersion": 2, "Results": [{"Class": "secret"}]}), false),
        (json!({"matches": [], "descriptor": {"name": "grype"}}), true),
        (json!({"matches": []}), false),
        (sarif("Trivy", json!([])), true),
        (sarif("Trivy", json!([{"message": {"text": "Secret: a key"}}])), false),
        (sarif("CodeQL", json!([])), false),
        (bom("grype"), true),
        (bom("trivy"), false),
        (json!({"scanner": {"result": null}, "metadata": {}}), false),
    ] {
        assert_eq!(of(&document).summary.findings, is_scan.then(SeverityCounts::default), "{document}");
    }
    let text = grype().to_string();
    assert!((0..text.len()).all(|end| read(&text.as_bytes()[..end]).summary == ReportSummary::default()));
}

#[test]
fn a_malformed_entry_makes_a_report_partial() {
    for findings in [json!([7]), json!({"VulnerabilityID": "CVE-2026-1"}), json!([{"VulnerabilityID": {}}])] {
        let report = of(&json!({"SchemaVersion": 2, "Results": [{"Class": "os-pkgs", "Vulnerabilities": findings}]}));
        assert!(report.summary.is_partial, "{findings}");
    }
    let many = format!("SPDXVersion: SPDX-2.3\n{}", "PackageName: a\n".repeat(tables::ROWS_MAX + 1));
    assert!(read(many.as_bytes()).summary.is_partial);
}

#[test]
fn cyclonedx_says_the_same_as_json_and_as_xml() {
    let json = json!({
        "bomFormat": "CycloneDX",
        "components": [{
            "bom-ref": "a&b", "group": "org.apache", "name": "log4j-core", "version": "2.14.1", "purl": "pkg:maven/x",
            "components": [{"name": "inner", "version": 1.2}, {"type": "file", "name": "/etc/passwd"}],
        }],
        "vulnerabilities": [
            {"id": "CVE-2021-44228", "ratings": [{"severity": "low"}, {"severity": "critical"}], "affects": [{"ref": "a&b"}]},
            {"id": "CVE-2026-3000", "analysis": {"state": "not_affected"}},
        ],
    });
    let xml = r#"<?xml version="1.0"?><bom xmlns="http://cyclonedx.org/schema/bom/1.6">
        <metadata><component><name>root</name></component></metadata>
        <components><component bom-ref="a&amp;b"><supplier><name>Apache</name></supplier><group>org.apache</group>
            <name>log4j&#45;core</name><version>2.14.1</version><purl>pkg:maven/x</purl>
            <components><component><name>inner</name><version>1.2</version></component><component type="file"/></components>
        </component></components>
        <vulnerabilities><vulnerability><id>CVE-2021-44228</id>
            <ratings><rating><severity>low</severity></rating><rating><severity>critical</severity></rating></ratings>
            <affects><target><ref>a&amp;b</ref></target></affects>
        </vulnerability></vulnerabilities></bom>"#;
    for report in [of(&json), read(xml.as_bytes())] {
        assert_eq!(packages(&report), ["inner 1.2", "org.apache:log4j-core 2.14.1"]);
        assert_eq!(findings(&report), ["critical CVE-2021-44228 org.apache:log4j-core 2.14.1 "]);
    }
    assert_eq!(read(xml.trim_end_matches("</bom>").as_bytes()).summary, ReportSummary::default());
}

#[test]
fn a_tool_is_named_without_its_version() {
    for (creator, tool) in [
        ("syft-1.44.0", "syft"),
        ("trivy-dev", "trivy"),
        ("Dependency-Check v9.0", "dependency-check"),
        ("dependency-track@4", "dependency-track"),
    ] {
        assert_eq!(read(format!("SPDXVersion: SPDX-2.3\nCreator: Tool: {creator}").as_bytes()).summary.tool, tool);
    }
}

#[test]
fn grypes_sarif_and_spdx_3_are_read() {
    let help = "Vulnerability CVE-2026-1\nSeverity: high\nPackage: zlib\nVersion: 1.2\nFix Version: 1.3\nType: apk";
    let driver = json!({"name": "grype", "rules": [{"help": {"text": help}}]});
    assert_eq!(findings(&of(&json!({"runs": [{"tool": {"driver": driver}}]}))), ["high CVE-2026-1 zlib 1.2 1.3"]);
    let graph = json!({"@graph": [{"type": "software_Package", "name": "zlib", "software_packageVersion": "1.2"}]});
    assert_eq!(packages(&of(&graph)), ["zlib 1.2"]);
}

#[test]
fn a_package_in_tag_value_format_has_its_source() {
    let tags = "SPDXVersion: SPDX-2.3\nPackageName: libssl3\nPackageVersion: 1:3.5.1-r0\n\
                PackageComment: <text>one\nPackageName: quoted\n</text>\n\
                ExternalRef: PACKAGE-MANAGER purl pkg:apk/alpine/libssl3@3.5.1?upstream=openssl\n\
                PackageName: @babel/core\nPackageVersion: 7.0.0\n";
    let report = read(tags.as_bytes());
    let packages = Vec::from_iter(report.tables.packages().map(|package| (package.name, package.source)));
    assert_eq!(packages, [("@babel/core", ""), ("libssl3", "openssl")]);
}

#[test]
fn provenance_names_the_source_the_commit_and_the_workflow() {
    let source = "https://git.example/shop/api";
    let of_github = json!({"buildDefinition": {
        "externalParameters": {"workflow": {"repository": source, "path": "ci.yml"}},
        "resolvedDependencies": [{"uri": format!("git+{source}@refs/heads/main"), "digest": {"gitCommit": "c0ffee"}}],
    }});
    let older = json!({"builder": {"id": "runner"}, "invocation": {"configSource": {
        "uri": format!("git+{source}@refs/tags/v1"), "digest": {"sha1": "c0ffee"}, "entryPoint": "ci.yml",
    }}});
    let of_buildkit = json!({
        "builder": {"id": "ci.yml"}, "invocation": {"configSource": {"entryPoint": "Dockerfile"}},
        "materials": [{"uri": "pkg:docker/alpine@3", "digest": {"sha256": "ba5e"}}],
        "metadata": {"https://mobyproject.org/buildkit@v1#metadata": {
            "vcs": {"source": "https://ci:token@git.example/shop/api", "revision": "c0ffee"},
        }},
    });
    for predicate in [of_github, older, of_buildkit] {
        assert_eq!(of(&json!({"predicate": predicate})).summary.build, Build::new(source, "c0ffee", "ci.yml"));
    }
}

#[test]
fn deep_nesting_uses_no_stack() {
    let lists = ["[", "]"].map(|end| end.repeat(100_000)).concat();
    let predicates = ["{\"predicate\":", "}"].map(|end| end.repeat(10_000)).join("1");
    for text in [lists, predicates, "<bom>".repeat(100_000)] {
        assert_eq!(read(text.as_bytes()).summary, ReportSummary::default());
    }
}
